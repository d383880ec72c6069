// Asks before an action, in a modal dialog.

import { h, mount } from "./dom.js";

/** @import { Props } from "./dom.js" */
/**
 * @typedef {object} Question
 * @property {string} title Names the action and its object.
 * @property {string} text Says what will happen.
 * @property {string} confirm The label of the button that goes ahead.
 * @property {boolean} [isDestructive]
 * @property {{label: string, input: Props}} [field]
 */

/**
 * Resolves to null if the user declines, and else to the field's value, if there is a field.
 * Without a field the focus starts on Cancel, so that a repeated Enter does no harm.
 * @param {Question} question
 * @returns {Promise<string | null>}
 */
export function ask({ title, text, confirm, isDestructive, field }) {
  if (document.querySelector("dialog")) return Promise.resolve(null);
  const dialog = document.createElement("dialog");
  dialog.setAttribute("aria-labelledby", "dialog-title");
  dialog.setAttribute("aria-describedby", "dialog-text");
  const onsubmit = (/** @type {Event} */ event) => {
    event.preventDefault();
    dialog.close("yes");
  };
  mount(dialog)(
    h("form", { onsubmit },
      h("h2", { id: "dialog-title" }, title),
      h("p", { id: "dialog-text" }, text),
      field && h("label.field", {}, field.label, h("input", { required: true, autocomplete: "off", ...field.input })),
      h("div.buttons", {},
        h("button.button", { type: "button", onclick: () => dialog.close() }, "Cancel"),
        h(isDestructive ? "button.button.danger" : "button.button.primary", { type: "submit" }, confirm))),
  );
  document.body.append(dialog);
  dialog.showModal();
  const input = dialog.querySelector("input");
  input?.select();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      dialog.remove();
      resolve(dialog.returnValue === "yes" ? (input?.value ?? "") : null);
    });
  });
}
