// The volumes that services use, with their copies and restore points, trouble first.

import { Query } from "./connection.js";
import { h } from "./dom.js";
import { UNKNOWN, capitalized, duration } from "./format.js";
import { model } from "./model.js";
import { createPointList } from "./points.js";
import { troubleCard } from "./trouble.js";
import { card, createFilter, emptyState, heading, prose, queryNote, statusLine, table, urlOf } from "./widgets.js";

/** @import { Copy, Volume } from "./api.js" */
/** @import { View } from "./widgets.js" */

const REFRESH_MS = 3000;
const TONES = /** @type {const} */ ({ Preparing: "busy", Ready: "ok", Lagging: "warning", Down: "idle", Lost: "problem" });

/** @returns {View} */
export function volumesView() {
  const filter = createFilter("Filter volumes");
  /** @type {Query<Volume[]>} */
  const query = new Query();
  /** By the volume's name. @type {Map<string, ReturnType<typeof createPointList>>} */
  const pointLists = new Map();
  const pointsOf = (/** @type {string} */ name) => {
    const list = pointLists.get(name) ?? createPointList(name);
    pointLists.set(name, list);
    return list.render();
  };
  const close = () => {
    query.close();
    for (const list of pointLists.values()) list.close();
  };
  const render = () => {
    const conditions = (model.health.conditions ?? []).filter((one) => one.ObjectType === "volume");
    const rank = (/** @type {Volume} */ { name }) => Number(!conditions.some((one) => one.ObjectName === name));
    const volumes = query.ask("api/volumes", REFRESH_MS)?.filter(({ name, services, copies }) =>
      filter.matches(() => [name, ...services, ...copies.map(nodeName)]));
    return [
      heading("Volumes", { tools: filter.field }),
      queryNote(query),
      troubleCard(conditions),
      volumes?.sort((a, b) => rank(a) - rank(b)).map(({ name, services, notes, copies }) =>
        h("div.volume", { key: name },
          card(name, services.length > 0 && `Used by ${services.join(", ")}`,
            table(["Node", "State", "Copy", "Lag", "Details"], copies.map(row)),
            notes.map((note) => h("p.note", {}, prose(capitalized(note)))),
            copies.some((copy) => copy.role !== "local") && pointsOf(name)))),
      volumes?.length === 0 && emptyState("volume", "h2", "No volumes",
        h("p", {}, "This view lists replicated volumes, and the local volumes of services.")),
    ];
  };
  return { title: () => "Volumes", render, close };
}

/** @param {Copy} copy */
function nodeName({ node }) {
  return model.nodes.get(node)?.name ?? node;
}

/** @param {Copy} copy */
function row(copy) {
  const { node, role, lag, error } = copy;
  const state = copy.state ?? (model.nodes.get(node)?.state === "ready" ? "Ready" : "Down");
  return h("tr", { key: node },
    h("th", { scope: "row" }, h("a", { href: urlOf("nodes", node) }, nodeName(copy))),
    h("td", {}, statusLine({ tone: TONES[state], text: state })),
    h("td", {}, capitalized(role)),
    h("td", {}, role === "replica" && (lag === null ? UNKNOWN : `${duration(lag)} behind`)),
    h("td", { "data-reason": true }, capitalized(error)));
}
