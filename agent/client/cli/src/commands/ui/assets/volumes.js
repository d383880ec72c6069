// The swarm's data: its last backup, its volumes with their copies and restore points, trouble
// first, and the paths that services bind.

import { createBackupNote } from "./backup.js";
import { Query } from "./connection.js";
import { h } from "./dom.js";
import { UNKNOWN, capitalized, duration } from "./format.js";
import { allConditions, model } from "./model.js";
import { createPointList } from "./points.js";
import { createSizes } from "./sizes.js";
import { troubleCard } from "./trouble.js";
import { card, cardNote, createFilter, emptyState, heading, nodeLink, queryNote, statusLine, table } from "./widgets.js";

/** @import { Copy, DataPath, Volume } from "./api.js" */
/** @import { View } from "./widgets.js" */

const REFRESH_MS = 3000;
const PATHS_REFRESH_MS = 15_000;
const TONES = /** @type {const} */ ({ Preparing: "busy", Ready: "ok", Lagging: "warning", Down: "idle", Lost: "problem" });

/** @returns {View} */
export function volumesView() {
  const filter = createFilter("Filter volumes");
  /** @type {Query<Volume[]>} */
  const query = new Query();
  /** @type {Query<DataPath[]>} */
  const pathQuery = new Query();
  const sizes = createSizes();
  const backup = createBackupNote();
  /** By the volume's name. @type {Map<string, ReturnType<typeof createPointList>>} */
  const pointLists = new Map();
  const pointsOf = (/** @type {string} */ name) => {
    const list = pointLists.get(name) ?? createPointList(name);
    pointLists.set(name, list);
    return list.render();
  };
  const close = () => {
    for (const part of [query, pathQuery, sizes, backup]) part.close();
    for (const list of pointLists.values()) list.close();
  };
  const render = () => {
    const conditions = allConditions().filter((one) => one.ObjectType === "volume");
    const rank = (/** @type {Volume} */ { name }) => Number(!conditions.some((one) => one.ObjectName === name));
    const volumes = query.ask("api/volumes", REFRESH_MS)?.filter(({ name, services, copies }) =>
      filter.matches(() => [name, ...services, ...copies.map(nodeName)]));
    const paths = (pathQuery.askWhileLive("api/paths", PATHS_REFRESH_MS) ?? []).filter((place) =>
      filter.matches(() => [place.path, place.service, nodeName(place)]));
    return [
      heading("Volumes", { tools: filter.field }),
      queryNote(query),
      troubleCard(conditions),
      h("div.card.remarks", {}, backup.render(), sizes.measure(volumes ?? [], query.value ?? []), cardNote(pathQuery.error)),
      volumes?.sort((a, b) => rank(a) - rank(b)).map(({ name, services, notes, copies }) =>
        h("div.volume", { key: name },
          card(name, services.length > 0 && `Used by ${services.join(", ")}`,
            table(["Board", "State", "Copy", "Lag", "Details"], copies.map((copy) => row(copy, sizes.textOf(name, copy)))),
            notes.map(cardNote),
            copies.some((copy) => copy.role !== "local") && pointsOf(name)))),
      paths.length > 0 && h("div.listing", {},
        card("Paths of boards", null, table(["Path", "Board", "Service", "Details"], paths.map(pathRow)))),
      volumes?.length === 0 && paths.length === 0 && emptyState("volume", "h2", "No volumes",
        h("p", {}, "This view lists replicated volumes, and the local volumes and paths of services.")),
    ];
  };
  return { title: () => "Volumes", render, close };
}

/** @param {Copy | DataPath} place */
function nodeName({ node }) {
  return model.nodes.get(node)?.name ?? node;
}

/** @param {DataPath} place */
function pathRow({ path, node, service, inUse, excluded }) {
  return h("tr", { key: `${node} ${service} ${path}` },
    h("th", { scope: "row" }, path),
    h("td", {}, nodeLink(node)),
    h("td", {}, service),
    h("td", {}, !inUse && "The service has been removed. ", excluded && "Excluded from backups."));
}

/**
 * @param {Copy} copy
 * @param {string} size May be empty.
 */
function row(copy, size) {
  const { node, role, lag, error } = copy;
  const state = copy.state ?? (model.nodes.get(node)?.state === "ready" ? "Ready" : "Down");
  return h("tr", { key: node },
    h("th", { scope: "row" }, nodeLink(node)),
    h("td", {}, statusLine({ tone: TONES[state], text: state })),
    h("td", {}, capitalized(role), size && ` · ${size}`),
    h("td", {}, role === "replica" && (lag === null ? UNKNOWN : `${duration(lag)} behind`)),
    h("td", { "data-reason": true }, capitalized(error)));
}
