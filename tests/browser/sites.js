// Uses the page of `skep ui --sites`. main.rs writes the reports of its 400 sites.

import assert from "node:assert/strict";
import { assertFitsPhone, assertMarkupIsText, drive, see, setting } from "./browser.js";

async function troubleComesFirst(page) {
  await see(page, ".heading .badge", "1 site in trouble");
  assert.equal(await page.locator("tbody tr").count(), 400);
  assert.equal(await page.locator("tbody th").first().textContent(), "shop-377");
  await assertMarkupIsText(page, "tbody tr");
}

async function theRolloutShowsItsWaves(page) {
  await see(page, "[aria-label=Rollout]", "is in wave 1 of 2");
  await see(page, "[aria-label=Rollout]", "390 sites to come");
}

async function theFilterFindsASite(page) {
  await page.getByRole("searchbox").fill("shop-37");
  await see(page, "[aria-label=Sites] .aside", "11 of 400");
  await assertFitsPhone(page);
}

await drive(setting("SKEP_LINK"), [troubleComesFirst, theRolloutShowsItsWaves, theFilterFindsASite]);
