// The view of one service: its rollout, tasks and logs, and the actions on it.

import { serviceActions } from "./actions.js";
import { h } from "./dom.js";
import { capitalized, count, imageName, number } from "./format.js";
import { createLogs } from "./logs.js";
import { model } from "./model.js";
import { taskCount } from "./services.js";
import { rolloutStatus, serviceStatus } from "./status.js";
import { createTaskTable } from "./tasks.js";
import { backLink, bar, card, emptyState, facts, heading } from "./widgets.js";

/** @import { Service } from "./api.js" */
/** @import { View } from "./widgets.js" */

/**
 * @param {string} id
 * @returns {View}
 */
export function serviceView(id) {
  const logs = createLogs(id);
  const taskTable = createTaskTable("service");
  const render = () => {
    const service = model.services.get(id);
    if (!service) {
      return emptyState("search", "h1", "This service does not exist",
        h("p", {}, "It may have been removed."), h("a.button", { href: "#/services" }, "Show all services"));
    }
    const tasks = [...model.tasks.values()].filter((task) => task.service === id);
    const status = serviceStatus(service, tasks);
    return [
      heading(service.name, { back: backLink("#/services", "Services"), status, tools: serviceActions(service) }),
      h("div.card", {}, facts([
        ["Image", imageName(service.image)],
        ["Stack", service.stack],
        ["Mode", capitalized(service.mode.replace("-", " "))],
        ["Ports", service.ports.join(", ")],
        ["Last rollout", service.rollout && (rolloutStatus(service)?.text ?? outcome(service))],
      ])),
      rollout(service),
      taskTable(tasks, taskCount(service)),
      logs.render(),
    ];
  };
  const rendered = () => (model.services.has(id) ? logs.rendered() : logs.close());
  return { title: () => model.services.get(id)?.name ?? "Service", render, rendered, close: logs.close };
}

/** @param {Service} service */
function outcome(service) {
  return service.rollout?.state === "rollback_completed" ? "Rolled back" : "Completed";
}

/** @param {Service} service */
function rollout(service) {
  const status = rolloutStatus(service);
  if (!status || !service.rollout) return null;
  const { done, message } = service.rollout;
  return card("Rollout", `${number(done)} of ${count(service.desired, "task")} replaced`,
    h("div.rollout", {}, bar(done / Math.max(service.desired, 1), status.tone), h("p", {}, capitalized(message))));
}
