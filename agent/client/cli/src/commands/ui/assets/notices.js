// Reports the progress and outcome of actions, in a corner of the page.

import { h } from "./dom.js";
import { icon } from "./icons.js";
import { redraw } from "./model.js";
import { bar, prose } from "./widgets.js";

/** @typedef {{tone: "busy" | "ok" | "problem", title: string, text?: string, part?: number}} Notice */

/** Beyond this many, the oldest finished notice gives way. */
const NOTICES_MAX = 4;
/** How long a plain success is shown. A notice with details stays until it is dismissed. Milliseconds. */
const SUCCESS_MS = 6000;

/** @type {Map<number, Notice>} */
const shown = new Map();
let lastId = 0;

/** @param {number} id */
function dismiss(id) {
  shown.delete(id);
  redraw();
}

/**
 * Shows a notice, and returns a function that replaces it.
 * @param {Notice} first
 */
export function notify(first) {
  const id = ++lastId;
  const oldest = [...shown].find(([, notice]) => notice.tone !== "busy");
  if (oldest && shown.size >= NOTICES_MAX) dismiss(oldest[0]);
  const show = (/** @type {Notice} */ notice) => {
    shown.set(id, notice);
    if (notice.tone === "ok" && !notice.text) setTimeout(dismiss, SUCCESS_MS, id);
    redraw();
  };
  show(first);
  return show;
}

export function notices() {
  const cards = Array.from(shown, ([id, { tone, title, text, part }]) =>
    h("div.notice", { key: id, "data-tone": tone, role: tone === "problem" && "alert" },
      icon(tone),
      h("div", {}, h("strong", {}, title), text && h("p", {}, prose(text)), part !== undefined && bar(part, "busy")),
      tone !== "busy" && h("button.plain", { "aria-label": "Dismiss", onclick: () => dismiss(id) }, icon("close"))));
  return h("div.notices", { "aria-live": "polite" }, cards);
}
