// The view of one stack: its services with their links, its images, its timeline, and its usage and data.

import { Query } from "./connection.js";
import { createDataCard } from "./data.js";
import { count } from "./format.js";
import { createHistoryCard } from "./history.js";
import { imagesCard } from "./images.js";
import { allConditions, model } from "./model.js";
import { serviceRows } from "./services.js";
import { conditionsOf } from "./status.js";
import { createTroubleCard } from "./trouble.js";
import { createUsageCard } from "./usage.js";
import { backLink, card, emptyState, heading, queryNote } from "./widgets.js";

/** @import { StackHistory } from "./api.js" */
/** @import { View } from "./widgets.js" */

const REFRESH_MS = 2000;

/**
 * @param {string} encoded The stack's name as it is in the URL.
 * @returns {View}
 */
export function stackView(encoded) {
  const name = new URLSearchParams(`name=${encoded}`).get("name") ?? "";
  /** @type {Query<StackHistory>} */
  const query = new Query();
  const usage = createUsageCard("stacks", name);
  const data = createDataCard();
  const trouble = createTroubleCard();
  const timeline = createHistoryCard(name);
  const close = () => {
    for (const part of [query, usage, data, trouble, timeline]) part.close();
  };
  const render = () => {
    const services = [...model.services.values()].filter((service) => service.stack === name);
    if (services.length === 0) return emptyState("search", "h1", "This project does not exist");
    const history = query.ask(`api/stacks/${encodeURIComponent(name)}`, REFRESH_MS);
    const own = new Set([...conditionsOf("stack", { id: name }), ...services.flatMap((one) => conditionsOf("service", one))]);
    return [
      heading(name, { back: backLink("#/services", "Services") }),
      trouble.render(allConditions().filter((condition) => own.has(condition))),
      card("Services", count(services.length, "service"), serviceRows(services)),
      queryNote(query),
      history && [imagesCard(history), timeline.render(history)],
      usage.render(services),
      data.render(services),
    ];
  };
  return { title: () => name, render, close };
}
