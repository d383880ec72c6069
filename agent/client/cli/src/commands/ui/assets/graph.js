// Draws a node's CPU or memory over time.

import { h } from "./dom.js";
import { clock, percent } from "./format.js";
import { card } from "./widgets.js";

/** @import { Sample } from "./api.js" */

/** The time axis spans at least this. Milliseconds. */
const SPAN_MIN_MS = 60_000;
/** Samples further apart are not joined: nobody measured in between. Milliseconds. */
const GAP_MS = 90_000;

/**
 * @param {string} title
 * @param {Sample[]} samples
 * @param {"cpu" | "memory"} measure
 * @param {boolean} isCurrent Whether the last sample is the present value.
 */
export function graph(title, samples, measure, isCurrent) {
  const last = samples.at(-1);
  const end = last?.time ?? Date.now();
  const start = Math.min(samples[0]?.time ?? end, end - SPAN_MIN_MS);
  /** Stretches without a gap, as points in a box of 100 by 100. @type {string[][]} */
  const runs = [];
  samples.forEach((sample, at) => {
    if (sample.time - (samples[at - 1]?.time ?? -Infinity) > GAP_MS) runs.push([]);
    const x = ((sample.time - start) / (end - start)) * 100;
    runs.at(-1)?.push(`${x.toFixed(2)},${(100 - Math.min(sample[measure], 1) * 100).toFixed(1)}`);
  });
  const line = runs.map((run) => `M${run.join(" ")}h0`).join("");
  const area = runs.map((run) => `M${run.join(" ")}V100H${run[0]?.split(",")[0]}z`).join("");
  const peak = samples.reduce((most, sample) => Math.max(most, sample[measure]), 0);
  const now = last && isCurrent && percent(last[measure]);
  const label = `${title}: ${now ? `${now} now, ` : ""}${last ? `${percent(peak)} at most` : "no measurements"}`;
  return card(title, now && h("b.reading", {}, now),
    h("div.graph", { role: "img", "aria-label": label },
      h("div.scale", {}, ["100%", "50%", "0%"].map((text) => h("span", {}, text))),
      h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" },
        h("path.grid", { d: "M0 0H100M0 50H100M0 100H100" }), h("path.area", { d: area }), h("path.curve", { d: line })),
      h("div.times", {}, last ? [start, end].map((time) => h("span", {}, clock(time))) : "No measurements yet")));
}
