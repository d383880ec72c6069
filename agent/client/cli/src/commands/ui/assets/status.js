// Words the states of nodes, services and tasks.
//
// Invariant: a node or a service counts as in trouble only if the swarm has a condition for it.

import { capitalized } from "./format.js";
import { model } from "./model.js";

/** @import { Condition, Node, Service, Task } from "./api.js" */
/** @typedef {"problem" | "warning" | "busy" | "idle" | "ok"} Tone */
/** @typedef {{tone: Tone, text: string}} Status */

/** Trouble sorts first. @type {Record<Tone, number>} */
export const RANK = { problem: 0, warning: 1, busy: 2, idle: 3, ok: 4 };

/**
 * Turns `CrashLoop` into "Crash loop", and `NodeDown` into "Board down".
 * @param {string} kind
 */
export function kindName(kind) {
  return kind.replace("Node", "Board").replace(/\B[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`);
}

/**
 * @param {Condition} condition
 * @returns {Status & {reason: string}}
 */
export function conditionStatus({ Kind, Severity, Summary }) {
  return { tone: Severity === "critical" ? "problem" : "warning", text: kindName(Kind), reason: Summary };
}

/**
 * What is wrong with an object, worst first.
 * @param {"node" | "service" | "stack"} type
 * @param {{id: string}} object
 */
export function conditionsOf(type, { id }) {
  return model.troubles.get(`${type} ${id}`) ?? [];
}

/** @param {Condition} condition */
export function isCrashLoop(condition) {
  return condition.Kind === "CrashLoop";
}

/** @param {Node} node */
export function diskPart(node) {
  return node.diskUsed !== null && node.diskTotal ? node.diskUsed / node.diskTotal : null;
}

/** @param {Node} node */
export function roleName(node) {
  return node.leader ? "Leader" : node.role === "unknown" ? "Board" : capitalized(node.role);
}

/**
 * @param {Node} node
 * @returns {Status}
 */
export function nodeStatus(node) {
  const [worst] = conditionsOf("node", node).map(conditionStatus);
  if (node.state !== "ready") return { tone: worst?.tone ?? (node.state === "down" ? "problem" : "idle"), text: capitalized(node.state) };
  if (worst) return worst;
  if (node.availability === "drain") return { tone: "idle", text: "Drained" };
  if (node.availability === "pause") return { tone: "idle", text: "Paused" };
  return { tone: "ok", text: "Ready" };
}

/**
 * Whether the swarm still wants this task. The others are history.
 * @param {Task} task
 */
export function isCurrent(task) {
  return task.desired === "running" || task.desired === "ready" || task.desired === "complete";
}

/** @param {Task} task */
function hasFailed(task) {
  return task.state === "failed" || task.state === "rejected";
}

/**
 * @param {Task} task
 * @returns {Status}
 */
export function taskStatus(task) {
  const text = capitalized(task.state);
  if (hasFailed(task)) return { tone: "problem", text };
  if (!isCurrent(task)) return { tone: "idle", text: task.state === "running" ? "Retired" : text };
  if (task.error) return { tone: "warning", text };
  return { tone: task.state === "running" || task.state === "complete" ? "ok" : "busy", text };
}

/**
 * Returns a function that says why one of `tasks` is in trouble: its own error or, while it does
 * not run, that of the task that it replaces.
 * @param {Task[]} tasks
 * @returns {(task: Task) => string}
 */
export function explainer(tasks) {
  const placeOf = (/** @type {Task} */ task) => `${task.service} ${task.slot || task.node}`;
  /** @type {Map<string, Task>} */
  const previous = new Map();
  for (const task of tasks) {
    if (isCurrent(task)) continue;
    if (task.since >= (previous.get(placeOf(task))?.since ?? 0)) previous.set(placeOf(task), task);
  }
  return (task) => {
    if (task.error || taskStatus(task).tone !== "busy") return task.error;
    const last = previous.get(placeOf(task));
    return last?.error && hasFailed(last) ? `Last attempt: ${last.error}` : "";
  };
}

/** @type {Partial<Record<string, Status>>} */
const ROLLOUTS = {
  updating: { tone: "busy", text: "Updating" },
  paused: { tone: "idle", text: "Update paused" },
  rollback_started: { tone: "busy", text: "Rolling back" },
  rollback_paused: { tone: "idle", text: "Rollback paused" },
};

/**
 * The status of a rollout that has not finished. A stopped service has none.
 * @param {Service} service
 */
export function rolloutStatus(service) {
  return service.stoppedReplicas === null ? ROLLOUTS[service.rollout?.state ?? ""] : undefined;
}

/** @param {Service} service */
export function isJob(service) {
  return service.mode.endsWith("-job");
}

/**
 * @param {Service} service
 * @param {Task[]} tasks The service's tasks.
 * @returns {Status & {reason: string}}
 */
export function serviceStatus(service, tasks) {
  const [worst] = conditionsOf("service", service);
  if (worst) return conditionStatus(worst);
  // The owner has stopped it, so the errors of its earlier tasks are not shown.
  if (service.stoppedReplicas !== null) {
    const isStopping = tasks.some((task) => task.state === "running" && model.nodes.get(task.node)?.state === "ready");
    return isStopping ? { tone: "busy", text: "Stopping", reason: "" } : { tone: "idle", text: "Stopped", reason: "" };
  }
  const current = tasks.filter(isCurrent);
  const lastError = () => tasks.toSorted((a, b) => b.since - a.since)[0]?.error;
  const reason = (current.length > 0 ? current.map(explainer(tasks)).find(Boolean) : lastError()) ?? "";
  /** @type {(tone: Tone, text: string) => Status & {reason: string}} */
  const status = (tone, text) => ({ tone, text, reason });
  const rollout = rolloutStatus(service);
  if (rollout) return status(rollout.tone, rollout.text);
  if (isJob(service)) {
    if (service.running > 0) return status("busy", "Running");
    if (reason) return status("idle", "Incomplete");
    if (tasks.some((task) => taskStatus(task).tone === "busy")) return status("busy", "Starting");
    return service.completed > 0 ? status("ok", "Completed") : status("idle", "Idle");
  }
  if (service.desired === 0 && service.completed > 0) return status("ok", "Completed");
  if (service.desired === 0) return status("idle", service.replicas === 0 ? "Stopped" : "No containers");
  if (service.running >= service.desired) return status("ok", "Running");
  const isPending = current.some((task) => task.state !== "running");
  return isPending ? status("busy", reason ? "Waiting" : "Starting") : status("idle", "Incomplete");
}
