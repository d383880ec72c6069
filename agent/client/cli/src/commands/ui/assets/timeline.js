// The swarm's history by day, newest first, in sentences.

import { Query } from "./connection.js";
import { h } from "./dom.js";
import { capitalized, clock, count, day, imageName } from "./format.js";
import { icon } from "./icons.js";
import { groupBy, redraw } from "./model.js";
import { RANK, kindName } from "./status.js";
import { card, createFilter, emptyState, heading, prose, queryNote } from "./widgets.js";

/** @import { Happening, Timeline } from "./api.js" */
/** @import { Tone } from "./status.js" */
/** @import { View } from "./widgets.js" */

/** Each request reaches every node. Milliseconds. */
const REFRESH_MS = 30_000;
/** The rows shown at first, and added by each click. */
const ROWS = 200;
const PERIODS = [["24", "Last 24 hours"], ["1", "Last hour"], ["168", "Last 7 days"], ["", "All that is kept"]];

/**
 * What follows an object's name. The key is a changed attribute with its new value, or else the
 * type with the action, or else the action.
 * @type {Partial<Record<string, [Tone, string]>>}
 */
const PHRASES = {
  "state down": ["problem", "went down"],
  "state ready": ["ok", "is up"],
  "leader true": ["busy", "became the leader"],
  "updatestate updating": ["busy", "began an update"],
  "updatestate completed": ["ok", "finished its update"],
  "updatestate paused": ["problem", "paused its update"],
  "updatestate rollback_started": ["warning", "began a rollback"],
  "updatestate rollback_paused": ["problem", "paused its rollback"],
  "updatestate rollback_completed": ["ok", "finished its rollback"],
  "agent boot": ["busy", "booted"],
  "agent start": ["busy", "started its agent"],
  "agent stop": ["idle", "stopped its agent"],
  "node create": ["ok", "joined"],
  "task fail": ["problem", "had a container fail"],
  "stack deploy": ["busy", "began a deploy"],
  "stack rollback": ["warning", "began a rollback"],
  begin: ["problem", "is in trouble"],
  end: ["ok", "has recovered"],
  deploy: ["ok", "was deployed"],
  deployed: ["ok", "was deployed"],
  fail: ["problem", "failed"],
  failed: ["problem", "failed to deploy"],
  interrupted: ["idle", "had its rollout interrupted"],
  reboot: ["busy", "was told to reboot"],
  run: ["busy", "started a run"],
  move: ["busy", "moved"],
  promote: ["warning", "failed over"],
  diverge: ["warning", "diverged"],
  create: ["idle", "was created"],
  update: ["idle", "was changed"],
  remove: ["idle", "was removed"],
};
/** @type {Partial<Record<string, string>>} */
const SUBJECTS = { agent: "board", node: "board", stack: "project", swarm: "fleet", task: "service" };

/** @param {Happening} event */
function describe({ time, kind, action, attributes: all }) {
  const { name = "", node, by, error, message, reason, source, condition, laststop, repeats, clock } = all;
  const keys = ["state", "leader", "updatestate"].map((key) => `${key} ${all[`${key}.new`]}`);
  const [tone, verb] = [...keys, `${kind} ${action}`, action].map((key) => PHRASES[key]).find(Boolean) ?? ["idle", action];
  const changes = ["image", "replicas", "availability", "role"].map((key) =>
    all[`${key}.new`] && `${key} ${imageName(all[`${key}.old`] ?? "")} → ${imageName(all[`${key}.new`] ?? "")}`);
  const isUnclean = laststop === "unclean";
  const details = [
    isUnclean && !reason && (action === "boot" ? "after a power cut or a crash" : "after it crashed or was killed"),
    ...["revision", "version", "from", "to"].map((key) => all[key] && `${key} ${all[key]}`),
    ...changes, source, error, (condition || RANK[tone] < RANK.busy) && message, reason,
    (kind === "task" || kind === "bundle") && `on ${node}`,
    repeats && `repeated ${count(Number(repeats), "time")}`,
    by && `by ${by}`,
    clock && "the time is an estimate",
  ].filter(Boolean).join(" · ");
  const subject = condition ? `${kindName(condition)}:` : (SUBJECTS[kind] ?? kind).replace("-", " ");
  // A node also changes when it describes itself, or when another one takes over as the leader.
  if (kind === "node" && verb === "was changed" && !details) return [];
  return [{ time, day: day(time), tone: isUnclean ? "warning" : tone, subject: capitalized(subject), name, verb, details }];
}

/** @returns {View} */
export function timelineView() {
  const filter = createFilter("Filter events");
  /** @type {Query<Timeline>} */
  const query = new Query();
  /** @type {{of: Timeline | null, rows: ReturnType<typeof describe>}} */
  let described = { of: null, rows: [] };
  let [hours, limit] = ["24", ROWS];
  const onchange = (/** @type {{target: HTMLSelectElement}} */ { target }) => {
    hours = target.value;
    redraw();
  };
  const showMore = () => {
    limit += ROWS;
    redraw();
  };
  const period = h("select", { "aria-label": "Period", onchange },
    PERIODS.map(([value, text]) => h("option", { value, selected: value === hours }, text)));
  const render = () => {
    const timeline = query.ask(`api/timeline?hours=${hours}`, REFRESH_MS);
    if (described.of !== timeline) described = { of: timeline, rows: timeline?.events.flatMap(describe).reverse() ?? [] };
    const rows = described.rows.filter(({ tone, subject, name, verb, details }) =>
      filter.matches(() => [subject, name, verb, details, RANK[tone] < RANK.busy ? "trouble" : ""]));
    return [
      heading("Timeline", { tools: [period, filter.field] }),
      queryNote(query),
      Array.from(groupBy(timeline?.gaps ?? [], ([, reason]) => reason), ([reason, gaps]) =>
        queryNote({ value: null, error: `Events of ${gaps.map(([node]) => node).join(", ")} are missing: ${reason}.` })),
      Array.from(groupBy(rows.slice(0, limit), (one) => one.day), ([title, members]) =>
        card(title, title === day(Date.now()) && "Today", h("ul.entries.timeline", {}, members.map(row)))),
      rows.length > limit && h("button.button", { onclick: showMore }, "Show earlier events"),
      timeline && rows.length === 0 && emptyState("busy", "h2", "No events", h("p", {}, "Try a longer period or another filter.")),
    ];
  };
  return { title: () => "Timeline", render, close: query.close };
}

/** @param {ReturnType<typeof describe>[number]} event */
function row({ time, tone, subject, name, verb, details }) {
  return h("li", { "data-tone": tone },
    h("time", {}, clock(time)),
    icon(tone),
    h("p", {}, `${subject} `, h("strong", {}, name), ` ${verb} `, h("span.detail", {}, prose(details))));
}
