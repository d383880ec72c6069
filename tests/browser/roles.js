// Uses the page with an operator's key, and then with a reader's. main.rs sets it up.

import assert from "node:assert/strict";
import { assertFitsPhone, button, drive, see, setting } from "./browser.js";

/** Chromium logs each refusal. */
const REFUSED = /status of 409/;

async function troubleLeadsToItsService(page) {
  await page.locator(".conditions [href*=services]").first().click();
  await see(page, "[aria-label='Health check']", "needs an admin's key");
}

async function confirm(page, action) {
  await button(page, action).click();
  await button(page.getByRole("dialog"), action).click();
}

/** The labels of the buttons that change the swarm. */
const actions = (page) => page.locator(":not(.search) > button.button").allTextContents();

async function open(page, tab, name) {
  await page.getByRole("navigation").getByRole("link", { name: tab }).click();
  await page.getByRole("heading", { name, exact: true }).click();
  await see(page, "h1", name);
}

async function anOperatorReadsLogsAndRestarts(page) {
  await see(page, ".log-line", "Linux version");
  await confirm(page, "Restart");
  await see(page, ".notice", "Restarting sick");
}

async function anOperatorStopsAndStartsButDoesNotRollBack(page) {
  await open(page, "Fleet", "n0");
  assert.deepEqual(await actions(page), ["Drain", "Blink", "Reboot"]);
  await open(page, "Services", "shop_idle");
  assert.deepEqual(await actions(page), ["Stop", "Scale", "Restart"]);
  await confirm(page, "Stop");
  await see(page, ".heading .badge", "Stopped");
  await button(page, "Start").click();
  await see(page, ".aside", "1 of 1 running");
}

async function aStackIsMeasuredAndItsChangesNameNoVariable(page) {
  await page.getByRole("navigation").getByRole("link", { name: "Services" }).click();
  await page.getByRole("link", { name: "History" }).click();
  await see(page, ".changes", "shop_idle changed: environment changed");
  assert.equal((await page.evaluate(async () => (await fetch("api/stacks/shop/timeline")).json())).entries.length, 4);
  await see(page, ".usage tr", /shop_idle\d+\.\d%/);
  assert.doesNotMatch(await page.textContent("main"), /TOKEN|hunter2/);
  assert.deepEqual(await actions(page), []);
}

async function aReaderIsToldWhichRoleItTakes(page) {
  await see(page, "[aria-label=Logs] .note", "operator");
  await button(page, "Search").click();
  await see(page, ".note[role=status]", "operator");
  await assertFitsPhone(page);
}

async function aReaderGetsNoButtonsAndIsRefusedWithoutThem(page) {
  assert.deepEqual(await actions(page), []);
  const refusal = await page.evaluate(async () => (await fetch("api/services/sick/stop", { method: "POST" })).text());
  assert.match(refusal, /role operator/);
  await open(page, "Fleet", "n0");
  assert.deepEqual(await actions(page), []);
}

async function aReaderSeesTheRest(page) {
  await page.getByRole("link", { name: "Volumes" }).click();
  await see(page, "h2", "No volumes");
  await see(page, ".backup", "none is recorded");
  await page.getByRole("link", { name: "Timeline" }).click();
  await see(page, ".timeline li", /sick.*by key operator/);
}

const steps = {
  operator: [anOperatorReadsLogsAndRestarts, anOperatorStopsAndStartsButDoesNotRollBack],
  reader: [aReaderIsToldWhichRoleItTakes, aReaderGetsNoButtonsAndIsRefusedWithoutThem, aReaderSeesTheRest],
};
const ownSteps = steps[setting("SKEP_ROLE")];
await drive(setting("SKEP_LINK"), [troubleLeadsToItsService, ...ownSteps, aStackIsMeasuredAndItsChangesNameNoVariable], REFUSED);
