// The view of one stack: its revisions, the return to one, and its services.

import { stackAction } from "./actions.js";
import { Query } from "./connection.js";
import { h } from "./dom.js";
import { capitalized, count, dated } from "./format.js";
import { model } from "./model.js";
import { serviceRows } from "./services.js";
import { conditionsOf } from "./status.js";
import { troubleCard } from "./trouble.js";
import { backLink, badge, card, emptyState, heading, queryNote, timelineLink } from "./widgets.js";

/** @import { Revision } from "./api.js" */
/** @import { View } from "./widgets.js" */

const REFRESH_MS = 2000;
const TONES = /** @type {const} */ ({ deploying: "busy", deployed: "ok", failed: "problem", interrupted: "idle" });

/**
 * @param {string} encoded The stack's name as it is in the URL.
 * @returns {View}
 */
export function stackView(encoded) {
  const name = new URLSearchParams(`name=${encoded}`).get("name") ?? "";
  /** @type {Query<Revision[]>} */
  const query = new Query();
  const row = (/** @type {Revision} */ { number, time, source, status, message, current }) =>
    h("li.revision", { key: number },
      h("div", {},
        h("div.title", {}, h("h3", {}, `Revision ${number}`), badge({ tone: TONES[status], text: capitalized(status) })),
        h("p.detail", {}, [dated(time), source].filter(Boolean).join(" · ")),
        message && h("p", {}, message)),
      current ? h("b", {}, "Current") : stackAction(name, number));
  const render = () => {
    const services = [...model.services.values()].filter((service) => service.stack === name);
    if (services.length === 0) return emptyState("search", "h1", "This stack does not exist");
    const revisions = query.ask(`api/stacks/${encodeURIComponent(name)}`, REFRESH_MS);
    return [
      heading(name, { back: backLink("#/services", "Services") }),
      queryNote(query),
      troubleCard(conditionsOf("stack", { id: name })),
      revisions && card("History", timelineLink(name),
        h("ul.rows", {}, revisions.toReversed().map(row)),
        revisions.length === 0 && h("p.note", {}, "The history starts with the next deploy by skep.")),
      card("Services", count(services.length, "service"), serviceRows(services)),
    ];
  };
  return { title: () => name, render, close: query.close };
}
