// The images of a project that the fleet watches for newer ones.

import { h } from "./dom.js";
import { capitalized, count } from "./format.js";
import { badge, card, cardNote, prose } from "./widgets.js";

/** @import { StackHistory, WatchedImage } from "./api.js" */
/** @import { Status } from "./status.js" */

/** @type {Status} */
export const NEWER = { tone: "busy", text: "Newer image" };

/** @param {StackHistory} history */
export function imagesCard({ images, isProject }) {
  if (!images.length) {
    return isProject && h("div.card.remarks", {},
      cardNote("The fleet does not watch this project's images. `skep compose pull --dry-run` names those that have a newer one."));
  }
  const sorted = images.toSorted((a, b) => Number(!a.newer) - Number(!b.newer));
  return card("Images", `${count(images.length, "image")} watched`, h("ul.rows", {}, sorted.map(row)));
}

/** @param {WatchedImage} watched */
function row({ image, services, mode, running, newer, note }) {
  const digests = newer ? `${running} → ${newer}` : running;
  // With a note, the registry has not been asked or has not answered.
  const status = newer ? badge(NEWER) : !note && badge({ tone: "ok", text: "Up to date" });
  return h("li.entry", { key: image },
    h("div", {},
      h("div.title", {}, h("h3", {}, image), status),
      h("p.detail", {}, [services.join(", "), digests, `x-skep-update: ${mode}`].filter(Boolean).join(" · ")),
      note && h("p", {}, prose(capitalized(note)))));
}
