// Uses the page with an operator's key, and then with a reader's. main.rs sets it up.

import { assertFitsPhone, button, drive, see, setting } from "./browser.js";

/** Chromium logs each refusal. */
const REFUSED = /status of 409/;

async function troubleLeadsToItsService(page) {
  await page.locator(".conditions [href*=services]").first().click();
  await see(page, "[aria-label='Health check']", "needs an admin's key");
}

async function restart(page) {
  await button(page, "Restart").click();
  await button(page.getByRole("dialog"), "Restart").click();
}

async function anOperatorReadsLogsAndRestarts(page) {
  await see(page, ".log-line", "Linux version");
  await restart(page);
  await see(page, ".notice", "Restarting sick");
}

async function aReaderIsToldWhichRoleItTakes(page) {
  await see(page, "[aria-label=Logs] .note", "operator");
  await button(page, "Search").click();
  await see(page, ".note[role=status]", "operator");
  await restart(page);
  await see(page, "[role=alert]", /Could not restart sick.*operator/);
  await assertFitsPhone(page);
}

async function aReaderSeesTheRest(page) {
  await page.getByRole("link", { name: "Volumes" }).click();
  await see(page, "h2", "No volumes");
  await page.getByRole("link", { name: "Timeline" }).click();
  await see(page, ".timeline li", /sick.*by key operator/);
}

const steps = {
  operator: [anOperatorReadsLogsAndRestarts],
  reader: [aReaderIsToldWhichRoleItTakes, aReaderSeesTheRest],
};
await drive(setting("SKEP_LINK"), [troubleLeadsToItsService, ...steps[setting("SKEP_ROLE")]], REFUSED);
