// Lists conditions, each with its reason and its remedy.

import { h } from "./dom.js";
import { capitalized, count } from "./format.js";
import { conditionStatus } from "./status.js";
import { badge, card, prose, urlOf } from "./widgets.js";

/** @import { Condition } from "./api.js" */

/** @param {Condition} condition */
function summary({ ObjectType: type, ObjectID: id, Summary: text }) {
  const href = type === "node" || type === "service" || type === "stack"
    ? urlOf(`${type}s`, id)
    : type === "volume" && "#/volumes";
  return href && href !== location.hash ? h("a", { href }, prose(text)) : prose(text);
}

/** @param {Condition[]} conditions */
export function troubleCard(conditions) {
  const rows = conditions.map((one) =>
    h("li", { key: `${one.Kind} ${one.ObjectID} ${one.ObjectName}` },
      h("span", {}, badge(conditionStatus(one))),
      h("div", {},
        h("p", {}, summary(one)),
        h("p.detail", {}, prose(capitalized(one.Remedy))))));
  return rows.length > 0 &&
    card("Trouble", count(rows.length, "condition"), h("ul.entries.conditions", { tabindex: 0 }, rows));
}
