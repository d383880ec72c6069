// Judges nodes, services and tasks: what is trouble, and how the page words it.

import { capitalized, celsius, percent } from "./format.js";

/** @import { Node, Service, Task } from "./api.js" */
/** @typedef {"problem" | "warning" | "busy" | "idle" | "ok"} Tone */
/** @typedef {{tone: Tone, text: string}} Status */

/** Trouble sorts first. @type {Record<Tone, number>} */
export const RANK = { problem: 0, warning: 1, busy: 2, idle: 3, ok: 4 };

/** From which value a measurement is a warning, and from which a problem. */
const LIMITS = {
  load: { warning: 2, problem: Infinity },
  memory: { warning: 0.9, problem: 0.97 },
  disk: { warning: 0.9, problem: 0.97 },
  // A Raspberry Pi slows down from 80 °C.
  temperature: { warning: 75, problem: 80 },
};

/**
 * @param {keyof typeof LIMITS} measure
 * @param {number | null} value
 * @returns {Tone}
 */
export function level(measure, value) {
  if (value === null || value < LIMITS[measure].warning) return "ok";
  return value < LIMITS[measure].problem ? "warning" : "problem";
}

/** @param {Tone} tone */
export function isTrouble(tone) {
  return tone === "problem" || tone === "warning";
}

/** @param {Node} node */
export function diskPart(node) {
  return node.diskUsed !== null && node.diskTotal ? node.diskUsed / node.diskTotal : null;
}

/** @param {Node} node */
export function roleName(node) {
  return node.leader ? "Leader" : node.role === "unknown" ? "Node" : capitalized(node.role);
}

/**
 * @param {Node} node
 * @returns {Status}
 */
export function nodeStatus(node) {
  if (node.state === "down") return { tone: "problem", text: "Down" };
  if (node.state !== "ready") return { tone: "warning", text: capitalized(node.state) };
  if (node.availability === "drain") return { tone: "idle", text: "Drained" };
  if (node.availability === "pause") return { tone: "idle", text: "Paused" };
  return { tone: "ok", text: "Ready" };
}

/**
 * What is wrong with a node, worst first.
 * @param {Node} node
 * @returns {Status[]}
 */
export function nodeTroubles(node) {
  if (node.state !== "ready") {
    return [{ tone: nodeStatus(node).tone, text: capitalized(node.message || "not in contact") }];
  }
  const disk = diskPart(node);
  /** @type {Status[]} */
  const checks = [
    { tone: node.undervoltage ? "problem" : "ok", text: "Undervoltage" },
    { tone: level("temperature", node.temperature), text: `Hot: ${celsius(node.temperature)}` },
    { tone: level("disk", disk), text: `Disk ${percent(disk)} full` },
    { tone: level("memory", node.memory), text: "Low on memory" },
    { tone: level("load", node.load), text: "Overloaded" },
  ];
  return checks.filter((check) => isTrouble(check.tone)).sort((a, b) => RANK[a.tone] - RANK[b.tone]);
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
  paused: { tone: "problem", text: "Update paused" },
  rollback_started: { tone: "busy", text: "Rolling back" },
  rollback_paused: { tone: "problem", text: "Rollback paused" },
};

/**
 * The status of a rollout that has not finished.
 * @param {Service} service
 */
export function rolloutStatus(service) {
  return ROLLOUTS[service.rollout?.state ?? ""];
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
  const reason = tasks.filter(isCurrent).map(explainer(tasks)).find(Boolean) ?? "";
  /** @type {(tone: Tone, text: string) => Status & {reason: string}} */
  const status = (tone, text) => ({ tone, text, reason });
  const rollout = rolloutStatus(service);
  if (rollout) return status(rollout.tone, rollout.text);
  if (isJob(service)) {
    if (service.running > 0) return status("busy", "Running");
    if (reason) return status("warning", "Incomplete");
    if (tasks.some((task) => taskStatus(task).tone === "busy")) return status("busy", "Starting");
    return service.completed > 0 ? status("ok", "Completed") : status("idle", "Idle");
  }
  if (service.desired === 0) return status("idle", service.replicas === 0 ? "Stopped" : "No tasks");
  if (!reason) return service.running >= service.desired ? status("ok", "Running") : status("busy", "Starting");
  return service.running > 0 ? status("warning", "Degraded") : status("problem", "Not running");
}
