// Deploys a bundle that the user drops on the page or picks with a button.

import { NO_ANSWER, refusal } from "./connection.js";
import { ask } from "./dialog.js";
import { h } from "./dom.js";
import { bytes } from "./format.js";
import { icon } from "./icons.js";
import { hasRole, isLive, isWritable, model, redraw } from "./model.js";
import { notify } from "./notices.js";
import { NOT_LIVE, actionButton } from "./widgets.js";

/** @import { DeployMessage } from "./api.js" */

/** The number of nested elements that a dragged file has entered and not left. */
let dragDepth = 0;
let isDeploying = false;

/** Why no bundle can be deployed now, or an empty string. */
function obstacle() {
  if (model.swarm.readOnly !== null) return model.swarm.readOnly;
  if (!hasRole("admin")) return "Deploying needs a key with the role admin.";
  if (!isLive()) return NOT_LIVE;
  return isDeploying ? "Another bundle is being deployed. Wait for it to finish." : "";
}

/** @param {FileList | null | undefined} files */
async function deploy(files) {
  const file = files?.[0];
  if (!file) return;
  const text = files.length > 1 ? "Drop one bundle at a time." : obstacle();
  if (text) return void notify({ tone: "problem", title: `Could not deploy ${file.name}`, text });
  const stack = await ask({
    title: `Deploy ${file.name}?`,
    text: `The fleet will load the bundle (${bytes(file.size)}) and run it. If the project exists, its services will be updated.`,
    confirm: "Deploy",
    field: { label: "Project name", input: { required: false, placeholder: "As the bundle says", autocapitalize: "none", spellcheck: "false" } },
  });
  if (stack !== null) upload(file, stack.trim());
}

/**
 * Returns the last complete line of a response that may still be arriving.
 * @param {string} response
 * @returns {DeployMessage | null}
 */
function lastMessage(response) {
  try {
    return JSON.parse(response.split("\n").at(-2) ?? "null");
  } catch {
    return null;
  }
}

/**
 * Uses XMLHttpRequest, because `fetch` does not report how much it has sent.
 * @param {File} file
 * @param {string} stack Empty if the bundle or its file names the stack.
 */
function upload(file, stack) {
  const title = `Deploying ${stack || file.name}`;
  const show = notify({ tone: "busy", title, text: "Sending the bundle", part: 0 });
  const request = new XMLHttpRequest();
  request.upload.onprogress = ({ loaded }) =>
    show({ tone: "busy", title, text: "Sending the bundle", part: loaded / Math.max(file.size, 1) });
  request.onprogress = () => {
    const message = request.status === 200 && lastMessage(request.responseText);
    if (message && "progress" in message) show({ tone: "busy", title, text: message.progress });
  };
  request.onloadend = () => {
    isDeploying = false;
    const { status, responseText } = request;
    const last = (status >= 400 ? { error: refusal(status, responseText) } : lastMessage(responseText)) ?? {
      error: `The file could not be read or sent, or ${NO_ANSWER}`,
    };
    if ("stack" in last) return show({ tone: "ok", title: `Deployed ${last.stack}`, text: last.warnings });
    const text = "error" in last ? last.error : "The connection ended early. Check the project's services.";
    show({ tone: "problem", title: `Could not deploy ${file.name}`, text });
  };
  const chosen = stack && `&stack=${encodeURIComponent(stack)}`;
  request.open("POST", `api/bundles?file=${encodeURIComponent(file.name)}${chosen}`);
  request.setRequestHeader("Content-Type", "application/octet-stream");
  request.send(file);
  isDeploying = true;
}

function pickFile() {
  const input = document.createElement("input");
  input.type = "file";
  input.addEventListener("change", () => deploy(input.files));
  input.click();
}

export function deployButton() {
  return isWritable("admin") && actionButton("upload", "Deploy bundle", pickFile, obstacle());
}

/** Covers the page while a file is dragged over it. */
export function dropTarget() {
  return dragDepth > 0 && h("div.drop", {}, h("div", {}, icon("upload"), obstacle() || "Drop a bundle to deploy it"));
}

export function acceptDrops() {
  /** @type {(type: "dragenter" | "dragover" | "dragleave" | "drop", then: (event: DragEvent) => void) => void} */
  const on = (type, then) =>
    window.addEventListener(type, (event) => {
      if (!event.dataTransfer?.types.includes("Files")) return;
      // Otherwise the browser leaves the page and opens the file.
      event.preventDefault();
      then(event);
    });
  const setDepth = (/** @type {number} */ depth) => {
    dragDepth = Math.max(depth, 0);
    redraw();
  };
  on("dragenter", () => setDepth(dragDepth + 1));
  on("dragleave", () => setDepth(dragDepth - 1));
  on("dragover", () => {});
  on("drop", (event) => {
    setDepth(0);
    void deploy(event.dataTransfer?.files);
  });
  // An element that is removed during a drag gets no `dragleave`. The pointer moves only after it.
  window.addEventListener("pointermove", () => dragDepth > 0 && setDepth(0));
  window.addEventListener("beforeunload", (event) => {
    if (isDeploying) event.preventDefault();
  });
}
