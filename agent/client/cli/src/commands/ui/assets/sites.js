// The page of `skep ui --sites`: the rollout, and every site, with the worst first.

import { h, mount } from "./dom.js";
import { UNKNOWN, capitalized, count, duration, errorText } from "./format.js";
import { icon } from "./icons.js";
import { onRedraw, redraw } from "./model.js";
import { badge, bar, card, cardNote, createFilter, emptyState, heading, prose, table } from "./widgets.js";

/** @import { Site, SiteRollout, Sites } from "./api.js" */
/** @import { Tone } from "./status.js" */

/** How often the page reads the reports while it is visible. Milliseconds. */
const REFRESH_MS = 30_000;
/** The most rows of the table. The filter finds the other sites. */
const ROWS_MAX = 1000;

const show = mount(document.getElementById("app") ?? document.body);
const filter = createFilter("Filter sites");
/** @type {Sites | null} */
let overview = null;
let failure = "";

async function refresh() {
  if (document.hidden) return;
  try {
    const response = await fetch("api/sites");
    const body = /** @type {unknown} */ (await response.json());
    if (!response.ok) throw new Error(/** @type {{message: string}} */ (body).message);
    overview = /** @type {Sites} */ (body);
    failure = "";
  } catch (error) {
    failure = errorText(error);
  }
  redraw();
}

/**
 * @param {Site} site
 * @returns {Tone}
 */
function toneOf({ hasTrouble, state }) {
  if (hasTrouble) return "problem";
  if (state === "running") return "ok";
  return state === "idle" || state === "held" ? "idle" : "busy";
}

/** @param {SiteRollout} rollout */
function rolloutCard({ text, isHalted, isComplete, waves }) {
  const tone = isHalted ? "problem" : isComplete ? "ok" : "busy";
  const state = isHalted ? "Halted" : isComplete ? "Complete" : "Under way";
  return card("Rollout", badge({ tone, text: state }),
    cardNote(text),
    h("div.meters.waves", {}, waves.map(({ isOpen, sites, running }, index) =>
      h("div.meter", {},
        h("span", {}, `Wave ${index + 1}`), " ",
        h("b", {}, isOpen ? `${running} of ${sites} running` : `${count(sites, "site")} to come`),
        bar(sites > 0 ? running / sites : 0, "ok")))));
}

/**
 * @param {Site} site
 * @param {number} time When the reports were read.
 */
function row(site, time) {
  return h("tr", { key: site.name },
    h("th", { scope: "row" }, site.name),
    h("td", {}, badge({ tone: toneOf(site), text: capitalized(site.state) })),
    h("td", {}, (site.release || UNKNOWN) + (site.isPinned ? " (pinned)" : "")),
    h("td", {}, site.reportedAt === null ? "never" : `${duration(Math.max(time - site.reportedAt, 0))} ago`),
    h("td", {},
      site.message && h("p", {}, prose(capitalized(site.message))),
      site.conditions.map(({ summary, remedy }) => h("p", {}, prose(`${capitalized(summary)}: ${remedy}`)))));
}

/** @param {Sites} overview */
function content({ name, time, rollout, sites }) {
  const troubled = sites.filter((site) => site.hasTrouble).length;
  const shown = sites.filter((site) => filter.matches(() => [site.name, site.state, site.release, ...site.labels]));
  /** @type {Tone} */
  const tone = troubled > 0 ? "problem" : "ok";
  const status = { tone, text: troubled > 0 ? `${count(troubled, "site")} in trouble` : "No trouble" };
  const rows = shown.slice(0, ROWS_MAX).map((site) => row(site, time));
  return [
    heading(name, { status, tools: filter.field }),
    rollout && rolloutCard(rollout),
    card("Sites", rows.length < sites.length ? `${rows.length} of ${sites.length}` : String(sites.length),
      rows.length > 0
        ? table(["Site", "State", "Release", "Last report", "Details"], rows)
        : cardNote(filter.isEmpty() ? "There is no site yet: `skep sites add` adds one." : "No site matches.")),
  ];
}

function draw() {
  const problem = failure || overview?.problem;
  show([
    h("header.top", {},
      h("div", {}, h("span.brand", {}, h("img", { src: "icon.svg", alt: "", width: 26, height: 26 }), "skep"))),
    h("div.banners", { role: "status" },
      problem && h("div.banner", { "data-tone": "warning" }, icon("warning"),
        h("p", {}, h("strong", {}, "This may be out of date. "), prose(capitalized(problem))))),
    h("main", {}, overview ? content(overview) : !failure && emptyState("busy", "h1", "Reading the reports")),
  ]);
}

onRedraw(draw);
document.addEventListener("visibilitychange", () => void refresh());
setInterval(() => void refresh(), REFRESH_MS);
draw();
void refresh();
