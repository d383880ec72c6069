// What the page knows about the swarm, and the request to draw it again.

/** @import { Condition, Health, Node, NodeDetail, Role, Service, Swarm, Task, Update } from "./api.js" */

export const model = {
  /** The state of the stream from `skep ui`. @type {"connecting" | "open" | "lost" | "ended"} */
  link: "connecting",
  /** @type {Swarm} */
  swarm: { state: "connecting", message: "", host: "", readOnly: null },
  /** @type {Health} */
  health: { conditions: null, effects: [], partial: false, note: "", role: null },
  /** The conditions by the type and ID of their owner. @type {Map<string, Condition[]>} */
  troubles: new Map(),
  /** When the objects stopped being current, if this page saw it. @type {number | null} */
  staleSince: null,
  /** An object is replaced and never changed, so `===` detects a change. @type {Map<string, Node>} */
  nodes: new Map(),
  /** @type {Map<string, Service>} */
  services: new Map(),
  /** @type {Map<string, Task>} */
  tasks: new Map(),
  /** @type {NodeDetail | null} */
  detail: null,
};

/** The conditions of an image whose ID starts with its project. */
const UPDATE_KINDS = new Set(["ImageOutdated", "UpdateStalled", "UpdateFailed"]);

let draw = () => {};
let isDrawDue = false;

/** The causes, and then their effects. */
export function allConditions() {
  return [...model.health.conditions ?? [], ...model.health.effects];
}

/** @param {() => void} listener */
export function onRedraw(listener) {
  draw = listener;
}

/** Draws the page in the next animation frame, once for any number of calls. */
export function redraw() {
  if (isDrawDue) return;
  isDrawDue = true;
  requestAnimationFrame(() => {
    isDrawDue = false;
    draw();
  });
}

/** Whether the objects are the swarm's present ones. */
export function isLive() {
  return model.link === "open" && model.swarm.state === "ok";
}

/**
 * Whether the key's role suffices. If the role is unknown, the swarm decides about each request.
 * @param {Exclude<Role, "reader">} needed
 */
export function hasRole(needed) {
  const { role } = model.health;
  return !role || role === "admin" || role === needed;
}

/**
 * Whether the page offers the actions that need a role.
 * @param {Exclude<Role, "reader">} needed
 */
export function isWritable(needed) {
  // The role arrives with the conditions, and a reader must not get buttons until then.
  const isRoleDue = model.health.conditions === null && model.health.note === "";
  if (isRoleDue || !hasRole(needed)) return false;
  return model.swarm.readOnly === null && model.link !== "ended" && model.nodes.size > 0;
}

/**
 * The type and the ID of the object with which a condition is shown.
 * @param {Condition} condition
 * @returns {[Condition["ObjectType"], string]}
 */
export function ownerOf({ Kind: kind, ObjectType: type, ObjectID: id }) {
  return type === "image" && UPDATE_KINDS.has(kind) ? ["stack", id.split("/")[0] ?? ""] : [type, id];
}

/** @param {Update} update */
export function apply(update) {
  const wasLive = isLive();
  if (update.reset) {
    for (const objects of [model.nodes, model.services, model.tasks]) objects.clear();
  }
  merge(model.nodes, update.nodes, update.removedNodes);
  merge(model.services, update.services, update.removedServices);
  merge(model.tasks, update.tasks, update.removedTasks);
  model.swarm = update.swarm ?? model.swarm;
  if (update.health) {
    model.health = update.health;
    model.troubles = groupBy(allConditions(), (one) => ownerOf(one).join(" "));
  }
  model.detail = update.detail ?? model.detail;
  model.link = "open";
  changed(wasLive);
}

/** @param {"lost" | "ended"} link */
export function disconnect(link) {
  const wasLive = isLive();
  model.link = link;
  changed(wasLive);
}

/** @param {boolean} wasLive */
function changed(wasLive) {
  if (isLive()) model.staleSince = null;
  else if (wasLive) model.staleSince = Date.now();
  redraw();
}

/**
 * @template {{id: string}} T
 * @param {Map<string, T>} objects
 * @param {T[]} changes
 * @param {string[]} removed
 */
function merge(objects, changes = [], removed = []) {
  for (const id of removed) objects.delete(id);
  for (const object of changes) objects.set(object.id, object);
}

/**
 * @template T
 * @param {Iterable<T>} items
 * @param {(item: T) => string} keyOf
 */
export function groupBy(items, keyOf) {
  /** @type {Map<string, T[]>} */
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    const group = groups.get(key);
    if (group) group.push(item);
    else groups.set(key, [item]);
  }
  return groups;
}
