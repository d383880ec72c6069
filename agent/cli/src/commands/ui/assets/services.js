// The list of services, grouped by stack.

import { h, memo } from "./dom.js";
import { byName, capitalized, count, imageName, number } from "./format.js";
import { groupBy, model } from "./model.js";
import { isJob, rolloutStatus, serviceStatus } from "./status.js";
import { badge, bar, card, createFilter, emptyState, heading, noServices, urlOf } from "./widgets.js";

/** @import { Service } from "./api.js" */
/** @import { View } from "./widgets.js" */
/** @typedef {{service: Service, status: ReturnType<typeof serviceStatus>}} Entry */

/** @returns {View} */
export function servicesView() {
  const filter = createFilter("Filter services");
  const render = () => {
    const tasks = groupBy(model.tasks.values(), (task) => task.service);
    const entries = [...model.services.values()]
      .sort(byName)
      .map((service) => ({ service, status: serviceStatus(service, tasks.get(service.id) ?? []) }))
      .filter(({ service, status }) =>
        filter.matches(() => [service.name, service.stack, imageName(service.image), status.text, ...service.ports]));
    const stacks = [...groupBy(entries, ({ service }) => service.stack)];
    stacks.sort(([a], [b]) => Number(a === "") - Number(b === "") || a.localeCompare(b));
    return [
      heading("Services", { tools: filter.field }),
      stacks.map(([stack, members]) =>
        h("div", { key: `stack ${stack}` },
          card(stack || "Outside any stack", count(members.length, "service"), h("ul.rows", {}, members.map(row))))),
      model.services.size === 0
        ? noServices()
        : entries.length === 0 && emptyState("search", "h2", "No service matches",
          h("p", {}, "The filter searches names, stacks, images, states and ports.")),
    ];
  };
  return { title: () => "Services", render };
}

/**
 * Says how many of a service's tasks run.
 * @param {Service} service
 */
export function taskCount(service) {
  if (isJob(service)) return `${number(service.completed)} completed`;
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
        h("p.reason", {}, capitalized(status.reason)),
        h("div.progress", {}, progress,
          !isJob(service) && bar((done ?? service.running) / Math.max(service.desired, 1), status.tone)),
        badge(status))));
}
