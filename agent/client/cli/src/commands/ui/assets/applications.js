// The applications as `skep status` lists them: each stack, and each service that is in none.

import { Query } from "./connection.js";
import { h } from "./dom.js";
import { UNKNOWN, count, number } from "./format.js";
import { NEWER } from "./images.js";
import { linkList } from "./links.js";
import { groupBy, model, redraw } from "./model.js";
import { isCurrent, isJob } from "./status.js";
import { badge, card, cardNote, table, urlOf } from "./widgets.js";

/** @import { Service, Task } from "./api.js" */
/** @import { Content } from "./dom.js" */
/** @typedef {ReturnType<typeof describe>} Application */

/** The rows shown at first. The nodes are below them, so they are few. */
const ROWS_FIRST = 10;
/** The nodes and the links in a row. */
const ITEMS_MAX = 3;
const OUTDATED_REFRESH_MS = 30_000;

export function createApplicationList() {
  /** @type {Query<string[]>} */
  const outdated = new Query();
  let limit = ROWS_FIRST;
  const showAll = () => {
    limit = Infinity;
    redraw();
  };
  const render = (/** @type {Content} */ footer) => {
    const marked = new Set(outdated.askWhileLive("api/outdated", OUTDATED_REFRESH_MS)?.map((name) => urlOf("stacks", name)));
    const tasks = groupBy([...model.tasks.values()].filter(isCurrent), (task) => task.service);
    const groups = groupBy(model.services.values(), (service) =>
      service.stack ? urlOf("stacks", service.stack) : urlOf("services", service.id));
    const applications = Array.from(groups, ([href, services]) => describe(href, services, tasks));
    const isComplete = (/** @type {Application} */ { running, desired }) => Number(running >= desired);
    applications.sort((a, b) => isComplete(a) - isComplete(b) || a.name.localeCompare(b.name));
    return h("div.listing.applications", {},
      card("Projects", count(applications.length, "project"),
        table(["Project", "Containers", "Boards", "Links"],
          applications.slice(0, limit).map((one) => row(one, marked.has(one.href)))),
        h("footer", {}, applications.length > limit && h("button.plain", { onclick: showAll }, "Show all projects")),
        cardNote(outdated.error),
        footer));
  };
  return { render, close: outdated.close };
}

/**
 * @param {string} href
 * @param {Service[]} services
 * @param {Map<string, Task[]>} tasks The current ones, by their service's ID.
 */
function describe(href, services, tasks) {
  let running = 0;
  let desired = 0;
  /** @type {Set<string>} */
  const nodes = new Set();
  for (const service of services) {
    const own = tasks.get(service.id) ?? [];
    for (const task of own.filter(({ state }) => state === "running")) {
      nodes.add(model.nodes.get(task.node)?.name ?? task.node);
    }
    if (isJob(service)) continue;
    running += service.running;
    desired += service.desired;
  }
  return {
    href,
    name: services[0]?.stack || services[0]?.name || "",
    running,
    desired,
    stopped: services.filter((service) => service.stoppedReplicas !== null).length,
    nodes: [...nodes].sort(),
    links: services.toSorted((a, b) => a.name.localeCompare(b.name)).flatMap((service) => service.links),
  };
}

/** @param {Application} application */
function taskSummary({ running, desired, stopped }) {
  if (stopped > 0 && desired === 0) return "Stopped";
  const counts = `${number(running)} of ${number(desired)}`;
  return stopped > 0 ? `${counts}, ${count(stopped, "service")} stopped` : counts;
}

/**
 * @param {Application} application
 * @param {boolean} isOutdated
 */
function row(application, isOutdated) {
  const { href, name, nodes, links } = application;
  const more = nodes.length > ITEMS_MAX && ` and ${number(nodes.length - ITEMS_MAX)} more`;
  return h("tr", { key: href },
    h("th", { scope: "row" }, h("div.title", {}, h("a", { href }, name), isOutdated && badge(NEWER))),
    h("td", {}, taskSummary(application)),
    h("td", {}, nodes.slice(0, ITEMS_MAX).join(", ") || UNKNOWN, more),
    h("td", {}, linkList(links, ITEMS_MAX)));
}
