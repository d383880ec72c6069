// A stack's timeline, newest first: its revisions, each with its result, its changes and the return
// to it, and between them its restore points, backups, failovers and kept files.

import { stackAction } from "./actions.js";
import { Query } from "./connection.js";
import { h } from "./dom.js";
import { capitalized, dated, number } from "./format.js";
import { redraw } from "./model.js";
import { badge, card, cardNote, prose, queryNote, timelineLink } from "./widgets.js";

/** @import { Changes, Revision, StackHistory, StackTimeline, TimelineEntry } from "./api.js" */

/** Each request reaches every board that has the stack's data. Milliseconds. */
const REFRESH_MS = 60_000;
/** The restore points and backups shown at first. A schedule makes many, which would bury the rest. */
const ROUTINE_FIRST = 4;
const TONES = /** @type {const} */ ({ deploying: "busy", deployed: "ok", failed: "problem", interrupted: "idle" });
const TITLES = { release: "Earlier release", change: "Change", point: "Restore point", backup: "Backup", failover: "Failover", kept: "Kept files", other: "Entry" };

/** @param {string} stack */
export function createHistoryCard(stack) {
  /** @type {Query<StackTimeline>} */
  const query = new Query();
  let knownStates = "";
  let limit = ROUTINE_FIRST;
  const showAll = () => {
    limit = Infinity;
    redraw();
  };
  const render = (/** @type {StackHistory} */ { revisions, isProject }) => {
    // The revisions are cheap to read and so more recent. A release may bring points and kept files.
    const states = revisions.map((one) => `${one.number} ${one.status} ${one.current}`).join();
    if (states !== knownStates) query.expire();
    knownStates = states;
    const timeline = query.askWhileLive(`api/stacks/${encodeURIComponent(stack)}/timeline`, REFRESH_MS);
    const entries = timeline?.entries.toReversed() ?? [];
    const hidden = new Set(entries.filter(({ kind }) => kind === "point" || kind === "backup").slice(limit));
    const releases = revisions.toReversed().map((revision) => {
      // The timeline puts a release after the point that was made for it.
      const { time } = entries.find(({ kind, name }) => kind === "release" && name === String(revision.number)) ?? revision;
      return { time, row: revisionRow(stack, { ...revision, time }) };
    });
    const isListed = (/** @type {TimelineEntry} */ { kind, name }) => kind === "release" && !name.startsWith("change-");
    const others = entries.filter((entry) => !isListed(entry) && !hidden.has(entry));
    const rows = [...releases, ...others.map((entry) => ({ time: entry.time, row: entryRow(entry) }))];
    rows.sort((a, b) => b.time - a.time);
    return h("div.history", {}, card("History", timelineLink(stack),
      timeline?.warnings.map((warning) => queryNote({ value: timeline, error: `Entries may be missing: ${warning}` })),
      h("ul.rows", {}, rows.map(({ row }) => row)),
      h("footer", {}, hidden.size > 0 &&
        h("button.plain", { onclick: showAll }, `Show earlier points and backups (${number(hidden.size)})`)),
      isProject && entries.some(({ kind }) => kind === "point") &&
        cardNote(`To return to a restore point with its data, run \`skep compose rollback -p ${stack} POINT\`.`),
      revisions.length === 0 && cardNote("The history starts with the next deploy by skep."),
      cardNote(query.error)));
  };
  return { render, close: query.close };
}

/** @param {TimelineEntry} entry */
function entryRow({ name, kind, time, description, advice }) {
  return h("li.entry", { key: `${kind} ${name}` },
    h("div", {},
      h("h3", {}, TITLES[kind], kind === "point" && ` ${name}`),
      h("p.detail", {}, `${dated(time)} · `, prose(description)),
      advice && h("p.detail", {}, prose(capitalized(advice)))));
}

/**
 * @param {string} stack
 * @param {Revision} revision
 */
function revisionRow(stack, { number, time, source, status, message, current, changes }) {
  return h("li.entry.revision", { key: number },
    h("div", {},
      h("div.title", {}, h("h3", {}, `Revision ${number}`), badge({ tone: TONES[status], text: capitalized(status) })),
      h("p.detail", {}, [dated(time), source].filter(Boolean).join(" · ")),
      message && h("p", {}, message),
      h("div.changes", {}, changeList(changes))),
    // A revision that has failed is no way back.
    current ? h("b", {}, "Current") : status !== "failed" && stackAction(stack, number));
}

/** @param {Changes | null} changes */
function changeList(changes) {
  if (!changes) return h("p.detail", {}, "No earlier revision is kept to compare it with.");
  const { base, services } = changes;
  if (services.length === 0) return h("p.detail", {}, `No difference to revision ${base} is known.`);
  return [
    base !== null && h("p.detail", {}, `Compared with revision ${base}:`),
    h("ul", {}, services.map(({ name, action, details }) =>
      h("li", {}, h("b", {}, name), ` ${action}`, details.length > 0 && `: ${details.join(", ")}`))),
  ];
}
