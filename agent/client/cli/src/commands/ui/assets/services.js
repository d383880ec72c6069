// The list of services, grouped by stack, trouble first.

import { h, memo } from "./dom.js";
import { byName, count, imageName, number } from "./format.js";
import { linkList } from "./links.js";
import { groupBy, model } from "./model.js";
import { RANK, conditionsOf, isJob, rolloutStatus, serviceStatus } from "./status.js";
import { badge, bar, card, createFilter, emptyState, heading, noServices, urlOf } from "./widgets.js";

/** @import { Service } from "./api.js" */
/** @import { View } from "./widgets.js" */
/** @typedef {{service: Service, status: ReturnType<typeof serviceStatus>}} Entry */

/** The links in a row. The service's own view has the others. */
const LINKS_MAX = 3;

/** @returns {View} */
export function servicesView() {
  const filter = createFilter("Filter services");
  const render = () => {
    const entries = describe([...model.services.values()]).filter(({ service, status }) =>
      filter.matches(() => [service.name, service.stack, imageName(service.image), status.text, ...service.ports,
        ...service.links, conditionsOf("service", service).length > 0 ? "trouble" : ""]));
    const stacks = [...groupBy(entries, ({ service }) => service.stack)];
    stacks.sort(([a, [worstOfA]], [b, [worstOfB]]) =>
      rank(worstOfA) - rank(worstOfB) || Number(a === "") - Number(b === "") || a.localeCompare(b));
    return [
      heading("Services", { tools: filter.field }),
      stacks.map(([stack, members]) =>
        h("div", { key: `stack ${stack}` },
          card(stack || "Outside any project",
            [count(members.length, "service"), stack && [" · ", h("a", { href: urlOf("stacks", stack) }, "History")]],
            h("ul.rows", {}, members.map(row))))),
      model.services.size === 0
        ? noServices()
        : entries.length === 0 && emptyState("search", "h2", "No service matches",
          h("p", {}, "The filter searches names, projects, images, states, ports and links.")),
    ];
  };
  return { title: () => "Services", render };
}

/**
 * Only trouble moves a service, so that the list is still during a rollout.
 * @param {Entry | undefined} entry
 */
function rank(entry) {
  return Math.min(RANK[entry?.status.tone ?? "ok"], RANK.busy);
}

/** @param {Service[]} services */
function describe(services) {
  const tasks = groupBy(model.tasks.values(), (task) => task.service);
  const entries = services.map((service) => ({ service, status: serviceStatus(service, tasks.get(service.id) ?? []) }));
  return entries.sort((a, b) => rank(a) - rank(b) || byName(a.service, b.service));
}

/** @param {Service[]} services */
export function serviceRows(services) {
  return h("ul.rows", {}, describe(services).map(row));
}

/**
 * Says how many of a service's tasks run.
 * @param {Service} service
 */
export function taskCount(service) {
  if (service.stoppedReplicas !== null && service.mode === "replicated") return `Starts with ${count(service.stoppedReplicas, "replica")}`;
  if (isJob(service) || service.desired === 0 && service.completed > 0) return `${number(service.completed)} completed`;
  return `${number(service.running)} of ${number(service.desired)} running`;
}

/** @param {Entry} entry */
function row({ service, status }) {
  const done = rolloutStatus(service) && service.rollout?.done;
  const progress = done === undefined ? taskCount(service) : `${number(done)} of ${number(service.desired)} replaced`;
  return memo(service.id, [service, status.tone, status.text, status.reason], () =>
    h("li", {},
      h("a.service", { href: urlOf("services", service.id) },
        h("div.name", {},
          h("h3.line", {}, service.name),
          h("p.line", {}, [imageName(service.image), ...service.ports].join(" · "))),
        h("p.reason", {}, status.reason),
        h("div.progress", {}, progress,
          !isJob(service) && bar((done ?? service.running) / Math.max(service.desired, 1), status.tone)),
        badge(status)),
      linkList(service.links, LINKS_MAX)));
}
