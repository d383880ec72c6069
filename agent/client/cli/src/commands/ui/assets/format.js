// Turns values into text for people.

/* eslint-disable no-control-regex -- these expressions exist to find control characters */
/** A terminal's control sequences (CSI) and commands (OSC), such as colours and titles. */
const ESCAPES = /\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)/g;
/** Controls other than tab and newline, and the marks that override the direction of text. */
const CONTROLS = /[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]/g;
/* eslint-enable no-control-regex */

/** An earlier time comes from a board whose clock was never set. */
const CLOCK_SET_AFTER = Date.UTC(2020, 0);
const COLLATOR = new Intl.Collator("en", { numeric: true });
const CLOCK = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
/** Swedish dates are those of ISO 8601. */
const DAY = new Intl.DateTimeFormat("sv-SE", { dateStyle: "short" });

/** Stands for a value that is not known. */
export const UNKNOWN = "–";

/**
 * Drops terminal escapes, and replaces characters that would disturb the text around them.
 * @param {string} text
 */
export function printable(text) {
  return text.replace(ESCAPES, "").replace(CONTROLS, "\ufffd");
}

/**
 * Orders objects by name, with `pi2` before `pi10`.
 * @param {{name: string, id: string}} a
 * @param {{name: string, id: string}} b
 */
export function byName(a, b) {
  return COLLATOR.compare(a.name, b.name) || COLLATOR.compare(a.id, b.id);
}

/** @param {number} value */
export function number(value) {
  return value.toLocaleString("en");
}

/**
 * @param {number} amount
 * @param {string} noun In the singular.
 */
export function count(amount, noun) {
  return `${number(amount)} ${noun}${amount === 1 ? "" : "s"}`;
}

/** @param {number | null} part */
export function percent(part) {
  return part === null ? UNKNOWN : `${Math.round(part * 100)}%`;
}

/** @param {number | null} degrees */
export function celsius(degrees) {
  return degrees === null ? UNKNOWN : `${Math.round(degrees)} °C`;
}

/** @param {number} size */
export function bytes(size) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(size, 1)) / 10), units.length - 1);
  const scaled = size / 1024 ** power;
  return `${scaled.toFixed(power > 0 && scaled < 10 ? 1 : 0)} ${units[power]}`;
}

/** @param {number} milliseconds */
export function duration(milliseconds) {
  const seconds = Math.max(0, Math.floor(milliseconds / 1000));
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 2 * 86400) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} days`;
}

/** @param {number | null} time */
export function ago(time) {
  if (time === null || time < CLOCK_SET_AFTER) return UNKNOWN;
  return `${duration(Date.now() - time)} ago`;
}

/**
 * The time of day, in the viewer's zone.
 * @param {number} time
 */
export function clock(time) {
  return Number.isNaN(new Date(time).getTime()) ? UNKNOWN : CLOCK.format(time);
}

/** @param {number} time */
export function day(time) {
  return Number.isNaN(new Date(time).getTime()) ? UNKNOWN : DAY.format(time);
}

/** @param {number} time */
export function dated(time) {
  return `${day(time)} ${clock(time)}`;
}

/** @param {string} text */
export function capitalized(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/**
 * An image's name without the digest that pins it.
 * @param {string} image
 */
export function imageName(image) {
  return image.replace(/@sha256:\w+$/, "");
}

/** @param {unknown} error */
export function errorText(error) {
  return error instanceof Error ? error.message : String(error);
}
