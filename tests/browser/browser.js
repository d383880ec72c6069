// Starts Chromium, and checks what must hold on the page whatever a test does.

import assert from "node:assert/strict";
import { createRequire } from "node:module";

/** The time for any one condition, on a busy machine. Milliseconds. */
const TIMEOUT_MS = 60_000;
export const DESKTOP = { width: 1280, height: 800 };
export const PHONE = { width: 360, height: 740 };
/** Sets `window.injected` if it is ever parsed. */
export const MARKUP = "<img src=x onerror=window.injected=1><b>bold</b>";

export function setting(name) {
  return process.env[name] ?? assert.fail(`${name} is not set: use tests/run browser`);
}

/**
 * Opens `url` and runs the steps in order, as `step(page)`. Fails if the page logs an error that
 * `allowed` does not match, violates its policy, or sends a request to another origin.
 */
export async function drive(url, steps, allowed = /$^/) {
  const { chromium } = createRequire(`${setting("SKEP_PAGE_TOOLS")}/`)("playwright-core");
  const args = ["--disable-gpu", "--disable-quic"];
  const browser = await chromium.launch({ executablePath: setting("SKEP_CHROMIUM"), args });
  const page = await browser.newPage({ viewport: DESKTOP, reducedMotion: "reduce" });
  page.setDefaultTimeout(TIMEOUT_MS);
  const faults = [];
  page.on("pageerror", (error) => faults.push(error.stack));
  page.on("console", (line) => line.type() === "error" && !allowed.test(line.text()) && faults.push(line.text()));
  page.on("request", (request) => {
    if (new URL(request.url()).origin !== new URL(url).origin) faults.push(`a request for ${request.url()}`);
  });
  await page.addInitScript(() => {
    addEventListener("securitypolicyviolation", (event) => console.error(`violates ${event.violatedDirective}`));
  });
  try {
    await page.goto(url);
    for (const step of steps) {
      console.log(`step ${step.name}`);
      await step(page);
      assert.deepEqual(faults, []);
    }
    console.log("all steps passed");
  } catch (error) {
    console.log(faults, `the page at ${page.url()}:\n${(await page.innerText("body")).slice(0, 3000)}`);
    throw error;
  } finally {
    await browser.close();
  }
}

/** Waits for an element that matches `selector` and contains `text`. */
export function see(page, selector, text) {
  return page.locator(selector, { hasText: text }).first().waitFor();
}

export function button(within, name) {
  return within.getByRole("button", { name, exact: true });
}

export function tile(page, name) {
  return page.locator(".tile", { has: page.getByRole("heading", { name, exact: true }) });
}

export function frames(page) {
  return page.evaluate(() => new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done))));
}

export async function assertMarkupIsText(page, selector) {
  await see(page, selector, MARKUP);
  assert.equal(await page.locator("main img").count(), 0);
  assert.equal(await page.evaluate(() => window.injected), undefined);
  assert.doesNotMatch(await page.textContent("main"), /[\p{Cc}\u202a-\u202e\u2066-\u2069]/u);
}

/** Saves a picture of the page, if SKEP_SCREENSHOTS names a directory. */
async function photograph(page, screen) {
  const name = (await page.title()).split(" ")[0].replace(/\W/g, "");
  const dir = process.env.SKEP_SCREENSHOTS;
  if (dir) await page.screenshot({ path: `${dir}/${name}-${screen}.png`, fullPage: true });
}

export async function assertFitsPhone(page) {
  await photograph(page, "desktop");
  await page.setViewportSize(PHONE);
  await frames(page);
  await photograph(page, "phone");
  const excess = await page.evaluate(() => document.documentElement.scrollWidth - innerWidth);
  assert.ok(excess <= 0, `${page.url()} is ${excess} px too wide`);
  await page.setViewportSize(DESKTOP);
}

/** Drops a file on the page. */
export async function drop(page, name, content) {
  const dataTransfer = await page.evaluateHandle(([name, base64]) => {
    const transfer = new DataTransfer();
    transfer.items.add(new File([Uint8Array.from(atob(base64), (char) => char.charCodeAt(0))], name));
    return transfer;
  }, [name, content.toString("base64")]);
  await page.dispatchEvent("main", "drop", { dataTransfer });
}
