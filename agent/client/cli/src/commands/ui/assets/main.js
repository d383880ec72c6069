// Starts the page, and shows the view that the URL's fragment names.

import { acceptDrops } from "./bundle.js";
import { watch } from "./connection.js";
import { mount } from "./dom.js";
import { fleetView } from "./fleet.js";
import { printable } from "./format.js";
import { onRedraw, redraw } from "./model.js";
import { nodeView } from "./node.js";
import { serviceView } from "./service.js";
import { servicesView } from "./services.js";
import { hasObjects, shell } from "./shell.js";
import { stackView } from "./stack.js";
import { timelineView } from "./timeline.js";
import { volumesView } from "./volumes.js";

/** @import { View } from "./widgets.js" */

/** How often texts such as "5 s ago" are refreshed. Milliseconds. */
const TICK_MS = 1000;

/** @typedef {{section: string, list: () => View, single?: (id: string) => View}} Place */
/** @type {Place} */
const FLEET = { section: "fleet", list: fleetView, single: nodeView };
/** By the first part of the fragment. @type {Map<string, Place>} */
const PLACES = new Map([
  ["nodes", FLEET],
  ["services", { section: "services", list: servicesView, single: serviceView }],
  ["stacks", { section: "services", list: servicesView, single: stackView }],
  ["volumes", { section: "volumes", list: volumesView }],
  ["timeline", { section: "timeline", list: timelineView }],
]);

const show = mount(document.getElementById("app") ?? document.body);
/** The scroll position that Back restores in each list. @type {Map<string, number>} */
const scrolled = new Map();
let route = openRoute();

function openRoute() {
  const [, kind = "", id] = /^#\/(\w+)(?:\/([^/?]+))?/.exec(location.hash) ?? [];
  watch(kind === "nodes" ? id : undefined);
  const { section, list, single } = PLACES.get(kind) ?? FLEET;
  return { view: id && single ? single(id) : list(), section, list: id ? null : section, key: `view ${performance.now()}` };
}

function draw() {
  const { view, section, key } = route;
  show(shell(view, section, key));
  const title = hasObjects() ? `${printable(view.title())} · skep` : "skep";
  if (document.title !== title) document.title = title;
  if (hasObjects()) view.rendered?.();
  else view.close?.();
}

function navigate() {
  if (route.list) scrolled.set(route.list, scrollY);
  route.view.close?.();
  document.querySelector("dialog")?.close();
  route = openRoute();
  draw();
  document.querySelector("h1")?.focus({ preventScroll: true });
  // Only an entry of the history that was shown before has a state.
  scrollTo(0, history.state && route.list ? (scrolled.get(route.list) ?? 0) : 0);
  history.replaceState("shown", "");
}

history.scrollRestoration = "manual";
history.replaceState("shown", "");
window.addEventListener("hashchange", navigate);
onRedraw(draw);
acceptDrops();
setInterval(redraw, TICK_MS);
draw();
