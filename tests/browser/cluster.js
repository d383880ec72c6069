// Uses the page of a real swarm: the manager n0 and the workers n1 and n2. main.rs sets it up.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { MARKUP, assertFitsPhone, assertMarkupIsText, button, drive, drop, see, setting, tile } from "./browser.js";

function skep(...args) {
  return execFileSync(setting("SKEP_BIN"), args, { encoding: "utf8" }).trim();
}

const replicas = () => skep("service", "inspect", "-f", "{{.Spec.Mode.Replicated.Replicas}}", "shop_web");
const availability = () => skep("node", "inspect", "-f", "{{.Spec.Availability}}", "n1");

async function open(page, tab, name) {
  await page.getByRole("navigation").getByRole("link", { name: tab }).click();
  await page.getByRole("heading", { name, exact: true }).click();
  await see(page, "h1", name);
}

async function anEmptySwarmNamesTheNextCommand(page) {
  for (const name of ["n0", "n1", "n2"]) await tile(page, name).getByText("Ready").waitFor();
  await see(page, ".command", "skep service create");
  assert.doesNotMatch(page.url(), /token/);
}

async function aFileThatIsNoBundleIsRefused(page) {
  const [chooser] = await Promise.all([page.waitForEvent("filechooser"), button(page, "Deploy bundle").click()]);
  await chooser.setFiles({ name: "notes.txt", mimeType: "text/plain", buffer: Buffer.from("not a bundle") });
  await button(page.getByRole("dialog"), "Deploy").click();
  await see(page, "[role=alert]", "Could not deploy notes.txt");
  await button(page, "Dismiss").click();
}

async function aDroppedBundleIsDeployed(page) {
  await drop(page, "shop.skep", readFileSync(setting("SKEP_BUNDLE")));
  await button(page.getByRole("dialog", { name: "Deploy shop.skep?" }), "Deploy").click();
  await see(page, ".notice", "Deployed shop");
  await page.getByRole("link", { name: "Services" }).click();
  await page.getByRole("region", { name: "shop" }).getByText("1 of 1 running").waitFor();
  assert.equal(skep("stack", "ls", "--format", "{{.Name}}"), "shop");
}

async function aServiceIsScaled(page) {
  const scale = async (to) => {
    await button(page, "Scale").click();
    await page.getByLabel("Replicas").fill(to);
    await page.keyboard.press("Enter");
  };
  await open(page, "Services", "shop_web");
  await scale("3");
  await see(page, ".aside", "3 of 3 running");
  assert.equal(replicas(), "3");
  await scale("2");
  const question = page.getByRole("dialog", { name: "Scale shop_web down to 2?" });
  await question.waitFor();
  assert.equal(replicas(), "3");
  await button(question, "Scale down").click();
  await see(page, ".aside", "2 of 2 running");
}

async function aServiceIsRolledBackAndRestarted(page) {
  await button(page, "Roll back").click();
  await button(page.getByRole("dialog", { name: "Roll back shop_web?" }), "Roll back").click();
  await see(page, ".aside", "3 of 3 running");
  await button(page, "Restart").click();
  await button(page.getByRole("dialog", { name: "Restart shop_web?" }), "Restart").click();
  await see(page, ".notice", "Restarting shop_web");
  assert.equal(skep("service", "inspect", "-f", "{{.Spec.TaskTemplate.ForceUpdate}}", "shop_web"), "1");
}

async function aWaitingTaskSaysWhy(page) {
  skep("service", "create", "-d", "--name", "picky", "--constraint", "node.labels.gpu==yes", "web:1");
  await open(page, "Services", "picky");
  await see(page, ".tasks", "no suitable node");
  skep("service", "rm", "picky");
  await see(page, "h1", "This service does not exist");
}

async function markupStaysText(page) {
  const script = String.raw`printf '\033[31m%s\033[0m \342\200\256\007%0300d\n' "$0" 0; exec sleep 1d`;
  const flags = ["-d", "--name", "loud", "--label", `com.docker.stack.namespace=${MARKUP}`];
  skep("service", "create", ...flags, "--constraint", "node.hostname==n0", "busybox", "sh", "-c", script, MARKUP);
  skep("node", "update", "--label-add", `note=${MARKUP}`, "n1");
  await page.getByRole("navigation").getByRole("link", { name: "Services" }).click();
  await assertMarkupIsText(page, "h2");
  await assertFitsPhone(page);
  await open(page, "Services", "loud");
  await assertMarkupIsText(page, ".log-line");
  await assertFitsPhone(page);
  await open(page, "Fleet", "n1");
  await assertMarkupIsText(page, ".labels");
}

async function aNodeShowsFindingsAndGraphs(page) {
  await page.reload();
  await see(page, "h1", "n1");
  await page.getByRole("list", { name: "Findings" }).waitFor();
  await page.getByRole("img", { name: /^CPU: \d+% now/ }).waitFor();
  await assertFitsPhone(page);
}

async function drainAsksFirstByKeyboard(page) {
  const press = async (...keys) => {
    for (const key of keys) await page.keyboard.press(key);
  };
  const question = page.getByRole("dialog", { name: "Drain n1?" });
  await page.focus("h1");
  await press("Tab", "Enter");
  await question.waitFor();
  // The focus starts on Cancel.
  await press("Enter");
  await page.locator("dialog").waitFor({ state: "detached" });
  assert.equal(availability(), "active");
  await press("Enter");
  await question.waitFor();
  await press("Tab", "Enter");
  await see(page, "button:focus", "Activate");
  assert.equal(availability(), "drain");
  await press("Enter");
  await see(page, "button:focus", "Drain");
  assert.equal(availability(), "active");
}

async function aDeadNodesTileChanges(page) {
  await page.goBack();
  await tile(page, "n2").getByText("Ready").waitFor();
  console.log("request: power off n2");
  await tile(page, "n2").getByText("Down", { exact: true }).waitFor();
  assert.equal(await page.locator(".tile h2").first().textContent(), "n2");
  await assertFitsPhone(page);
}

async function anUnreachableSwarmIsMarkedStale(page) {
  console.log("request: kill n0");
  await see(page, ".banner", "The swarm is out of reach");
  await see(page, "main[data-stale] .tile", "n1");
}

const steps = [
  anEmptySwarmNamesTheNextCommand,
  aFileThatIsNoBundleIsRefused,
  aDroppedBundleIsDeployed,
  aServiceIsScaled,
  aServiceIsRolledBackAndRestarted,
  aWaitingTaskSaysWhy,
  markupStaysText,
  aNodeShowsFindingsAndGraphs,
  drainAsksFirstByKeyboard,
  aDeadNodesTileChanges,
  anUnreachableSwarmIsMarkedStale,
];
// Chromium logs the responses to the file that is no bundle and for the removed service's logs.
await drive(setting("SKEP_LINK"), steps, /status of (400|404)/);
