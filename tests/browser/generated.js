// Uses the page with 500 generated nodes and 5,000 tasks, and in states that are hard to bring about.

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { MARKUP, assertFitsPhone, assertMarkupIsText, button, drive, frames, see, tile } from "./browser.js";
import { generate, serve } from "./stand-in.js";

/** The changes to the document that one changed node may cause. Its tile has about 50 parts. */
const MUTATIONS_MAX = 50;
/** The shortest time between two requests for a volume's restore points. */
const POINTS_REFRESH_MS = 15_000;

const swarm = generate(500, 20, 250);
const line = (at) => ({ time: 1e12 + at, task: "web.1", node: "pi1", stream: "stdout", text: `line ${at}.` });
const lines = (from, to) => Array.from({ length: to - from }, (_, at) => line(from + at));
const first = { events: [swarm], logs: [...lines(50, 100), ...lines(0, 50)], findings: [], outdated: [] };
const server = await serve(first);

const trouble = (Kind, ObjectType, ObjectID, Summary) => ({
  health: { conditions: [{ Kind, Severity: "warning", ObjectType, ObjectID, ObjectName: "", Summary, Remedy: "" }], effects: [], note: "" },
});

/** Sends an update, waits for `shown`, and returns the number of changes to the document. */
async function mutationsOf(page, update, shown) {
  await page.evaluate(() => {
    window.mutations = 0;
    window.observer?.disconnect();
    window.observer = new MutationObserver((records) => (window.mutations += records.length));
    window.observer.observe(document.body, { subtree: true, childList: true, attributes: true, characterData: true });
  });
  server.send("events", update);
  await shown.waitFor();
  await frames(page);
  return page.evaluate(() => window.mutations);
}

async function oneChangeTouchesOneTile(page) {
  await page.locator(".tile").nth(499).waitFor();
  const node = swarm.nodes[400];
  const down = await mutationsOf(page, { nodes: [{ ...node, state: "down" }] }, page.locator("li:first-child > [href$=node400]"));
  const back = await mutationsOf(page, { nodes: [node] }, page.locator("li:nth-child(401) > [href$=node400]"));
  const task = await mutationsOf(page, { removedTasks: ["task7"] }, page.locator("[href$=node7]", { hasText: "9 containers" }));
  const reset = await mutationsOf(page, swarm, page.locator("[href$=node7]", { hasText: "10 containers" }));
  for (const count of [down, back, task, reset]) assert.ok(count > 0 && count <= MUTATIONS_MAX, `${count} mutations`);
}

async function updatesKeepFocusAndTypedText(page) {
  await page.focus("[href$=node42]");
  server.send("events", trouble("Undervoltage", "node", "node42", "too low"));
  await see(page, "li:first-child > .tile:focus", "Undervoltage");
  await page.fill("[type=search]", "pi49 work");
  server.send("events", trouble("Overheating", "node", "node499", "Hot: 83"));
  await see(page, "li:first-child > .tile", "Hot: 83");
  assert.equal(await page.inputValue("input:focus"), "pi49 work");
  assert.equal(await page.locator(".tile").count(), 11);
  await tile(page, "pi490").click();
  await see(page, "h1:focus", "pi490");
  await page.goBack();
  await see(page, "h1", "Fleet");
  assert.equal(await page.inputValue("[type=search]"), "pi49 work");
}

async function onlyConditionsAreTrouble(page) {
  const nodes = [{ ...swarm.nodes[9], temperature: 99, memory: 1, load: 9, undervoltage: true }];
  server.send("events", { nodes, ...trouble("CrashLoop", "service", "service14", MARKUP) });
  await see(page, ".summary", "Boards in trouble0 of 500Services in trouble1 of 20");
  await assertMarkupIsText(page, ".conditions");
  await page.goto(`${server.url}#/services`);
  assert.match(await page.locator(".service").first().textContent(), /stack3_web14.*Crash loop/);
  server.send("events", { health: { conditions: null, effects: [], note: "It is too old." } });
  await see(page, ".banner", "Trouble is not shown. It is too old.");
  await page.goBack();
  await see(page, ".summary", "Services in trouble– of 20");
  server.send("events", { health: { conditions: [], effects: [], partial: true, note: "" } });
  await see(page, ".summary", "Boards in trouble0 of 500Services in trouble– of 20");
  server.send("events", swarm);
}

async function aLongTimelineIsBoundedAndStaysText(page) {
  await page.goto(`${server.url}#/timeline`);
  await see(page, ".banner", "The stand-in refuses.");
  const event = (_, at) => ({ time: at * 1e6, kind: "task", action: "fail", attributes: { name: `web${at}.`, error: MARKUP } });
  assert.equal(await page.getByLabel("Period").inputValue(), "24");
  first.timeline = { events: Array.from({ length: 4000 }, event), gaps: [] };
  await page.getByLabel("Period").selectOption("All that is kept");
  await assertMarkupIsText(page, ".timeline");
  assert.equal(await page.locator(".timeline li").count(), 200);
  await page.fill("[type=search]", "web0.");
  await see(page, ".timeline", "Service web0. had a container fail");
}

async function restorePointsAreAskedForRarelyAndStayText(page) {
  const asked = [];
  const began = Date.now();
  const record = (request) => request.url().endsWith("/points") && asked.push(new URL(request.url()).pathname);
  const refresh = () => page.waitForResponse(/api\/volumes$/);
  const names = () => page.locator(".points tbody th").allTextContents();
  const copies = [{ node: "node1", role: "primary", state: "Ready", lag: null, error: "" }];
  const point = (_, at) => ({ name: `p${at}`, time: 1e12 + at, cause: MARKUP, node: "pi2", size: 2048 });
  const oddPoint = { ...point(null, 80), name: "it's new" };
  first.volumes = ["db", "files"].map((name) => ({ name, services: [], notes: [], copies }));
  first.points = { points: [...Array.from({ length: 80 }, point), oddPoint], warnings: [MARKUP] };
  page.on("request", record);
  await page.goto(`${server.url}#/volumes`);
  const toggle = button(page.getByRole("region", { name: "db" }), "Restore points");
  await toggle.click();
  await assertMarkupIsText(page, ".points td");
  await refresh();
  await refresh();
  page.off("request", record);
  assert.deepEqual([...new Set(asked)], ["/api/volumes/db/points"]);
  assert.ok(asked.length <= 1 + (Date.now() - began) / POINTS_REFRESH_MS, `${asked.length} requests`);
  await assertMarkupIsText(page, ".points .banner");
  await see(page, ".points tr", /^p792001-09-\d\d [\d:]{8}pi22.0 KiB/);
  assert.deepEqual(await names(), ["it's new", "p79", "p78", "p77", "p76"]);
  await button(page, "it's new").click();
  await see(page, ".points .command", String.raw`skep volume restore db 'it'\''s new'`);
  await assertFitsPhone(page);
  await button(page, "Show earlier points").click();
  await button(page, "p51").waitFor();
  assert.equal((await names()).length, 30);
  await toggle.click();
  await page.locator(".points table").waitFor({ state: "detached" });
  first.points = { points: [], warnings: [] };
  await toggle.click();
  await see(page, ".points .note", "No points.");
  first.points = null;
  await button(page.getByRole("region", { name: "files" }), "Restore points").click();
  await see(page, "[aria-label=files] .banner", "The stand-in refuses.");
}

async function onlyWebAddressesBecomeAnchors(page) {
  const web = ["http://10.0.0.50:8080", "https://[fd00::1]:8443", "http://shop.local:80"];
  const others = ["tcp://10.0.0.1:5432", "http://127.0.0.1:80, only on the board 10.0.0.1", "http://a@b.local:80", MARKUP];
  server.send("events", { services: [{ ...swarm.services[4], links: [...web, ...others] }] });
  await page.goto(`${server.url}#/services/service4`);
  await assertMarkupIsText(page, ".links");
  assert.deepEqual(await page.locator(".links a").evaluateAll((all) => all.map((link) => link.getAttribute("href"))), web);
  await assertFitsPhone(page);
  await page.goto(`${server.url}#/`);
  await see(page, ".applications tr", /^stack1.*10.0.0.50:8080.*and 4 more/);
}

async function aStoppedServiceDoesNotLookBroken(page) {
  const stopped = { ...swarm.services[0], id: "idle", name: "idle", stack: "", replicas: 0, running: 0, desired: 0, stoppedReplicas: 2 };
  const failed = { ...swarm.tasks[0], id: "old", service: "idle", state: "failed", desired: "shutdown", error: "exit (137)" };
  server.send("events", { services: [stopped], tasks: [failed] });
  await page.goto(`${server.url}#/services`);
  await see(page, "[href$=idle]", /^idleweb:1Starts with 2 replicasStopped$/);
  server.send("events", { removedServices: ["idle"], removedTasks: ["old"] });
}

async function whatIsUnknownBecomesANote(page) {
  const mounts = [{ kind: "volume", source: "db", target: MARKUP, readOnly: false }];
  const revision = { number: 1, time: 1e12, source: "", status: "deployed", message: "", current: true, changes: null };
  first.stack1 = { revisions: [revision], images: [], isProject: true };
  first["stack1/timeline"] = null;
  first.usage = { tasks: [{ service: "service4", cpu: 0.5, memory: null }, { service: "service5", cpu: 0.25, memory: 2048 }], note: "" };
  first.sizes = { node1: { volumes: {}, note: "The sizes on pi1 are unknown." } };
  server.send("events", { services: [{ ...swarm.services[4], mounts }] });
  await page.goto(`${server.url}#/stacks/stack1`);
  await see(page, "[aria-label=History] .note", "The stand-in refuses.");
  await see(page, ".revision", "Revision 1");
  await see(page, ".note", "skep compose pull --dry-run");
  await see(page, ".usage tr", /web450.0%–1 of 250 containers. A board's kernel/);
  await see(page, ".usage tr", "web525.0%2.0 KiB1 of 250 containers");
  await see(page, ".mounts .note", "The sizes on pi1 are unknown.");
  await see(page, ".mounts .note", "The stand-in refuses.");
  await assertMarkupIsText(page, ".mounts");
  await assertFitsPhone(page);
}

async function aProjectsTimelineIsAskedForRarelyAndStaysText(page) {
  const hour = (at) => 1.8e12 + at * 3.6e6;
  const revision = (number, status, current) => ({ number, time: hour(number * 10), source: "compose up", status, message: "", current, changes: null });
  const entry = (kind, name, at, description, advice = "") => ({ kind, name, time: hour(at), description, advice });
  const image = (name, newer, note) => ({ image: name, services: ["web"], mode: "apply", running: "0123456789ab", newer, note });
  const images = [image("db:17", null, ""), image("cache:8", null, "its registry has not been asked yet"), image(MARKUP, "ba9876543210", MARKUP)];
  const points = Array.from({ length: 9 }, (_, at) => entry("point", `p${at}`, 14.5 + at, "hourly"));
  const entries = [
    entry("kept", "kept-1", 11, MARKUP, "`skep volume export old` saves them"),
    entry("failover", "failover-1", 12, "db moved from pi1 to pi2"),
    ...points,
  ];
  first.stack2 = { revisions: [revision(1, "deployed", false), revision(2, "deployed", true)], images, isProject: true };
  first["stack2/timeline"] = { entries, warnings: [MARKUP] };
  let asked = 0;
  const record = (request) => request.url().endsWith("/timeline") && asked++;
  const titles = () => page.locator(".history h3").allTextContents();
  page.on("request", record);
  server.send("events", trouble("UpdateStalled", "image", "stack2/team/web:1", "it is not kept up to date"));
  await page.goto(`${server.url}#/stacks/stack2`);
  await see(page, ".conditions li", "Update stalled");
  for (const part of [".history .banner", ".history li", "[aria-label=Images] li:first-child"]) await assertMarkupIsText(page, part);
  assert.deepEqual(await page.locator("[aria-label=Images] .badge").allTextContents(), ["Newer image", "Up to date"]);
  const point = (at) => `Restore point p${at}`;
  assert.deepEqual(await titles(), [point(8), point(7), point(6), "Revision 2", point(5), "Failover", "Kept files", "Revision 1"]);
  await button(page, "Roll back to 1").waitFor();
  await assertFitsPhone(page);
  await button(page, "Show earlier points and backups (5)").click();
  await see(page, ".history h3", point(0));
  for (let round = 0; round < 2; round++) await page.waitForResponse(/api\/stacks\/stack2$/);
  assert.equal(asked, 1);
  // A release brings entries, so the timeline is read at once.
  entries.push(entry("backup", "backup-1", 29, "written to /mnt/usb"));
  first.stack2.revisions.push(revision(3, "failed", false));
  await see(page, ".history li", "written to /mnt/usb");
  assert.equal(asked, 2);
  page.off("request", record);
}

async function aCrashShowsItsLastLineOrSaysWhyNot(page) {
  const visit = async (crash, text) => {
    first.crash = crash;
    await page.goto(`${server.url}#/services`);
    await see(page, "h1", "Services");
    await page.goto(`${server.url}#/services/service3`);
    await see(page, ".conditions li", text);
  };
  server.send("events", trouble("CrashLoop", "service", "service3", "it crashes"));
  const long = lines(0, 9).map((one) => ({ ...one, text: "a long line ".repeat(300) }));
  await visit({ lines: [...long, line(9)], matches: 10, note: "" }, "line 9.");
  const box = await page.locator(".last-lines").boundingBox();
  const last = await page.locator(".last-lines p").last().boundingBox();
  assert.ok(box.height < 300 && last.y + last.height <= box.y + box.height, "the last line is out of sight");
  await assertFitsPhone(page);
  await visit({ lines: [], matches: 0, note: "" }, "The container printed nothing.");
  await visit({ lines: [], matches: 0, note: "pi3 is down" }, "could not be read: pi3 is down");
  await visit(null, "could not be read: The stand-in refuses.");
  server.send("events", { health: swarm.health });
}

async function nothingIsMeasuredOutOfView(page) {
  const measured = [];
  const record = (request) => request.url().endsWith("/usage") && measured.push(request.url());
  await page.goto(`${server.url}#/volumes`);
  await see(page, "h1", "Volumes");
  page.on("request", record);
  // Three refreshes of the volumes outlast the pause between two measurements.
  for (let round = 0; round < 3; round++) await page.waitForResponse(/api\/volumes$/);
  page.off("request", record);
  assert.deepEqual(measured, []);
}

async function logsAreBoundedAndWaitForTheReader(page) {
  const atEnd = () => page.$eval("#log", (log) => log.scrollHeight - log.scrollTop - log.clientHeight < 2);
  await page.goto(`${server.url}#/services/service0`);
  await see(page, ".log-line:first-child", "line 0.");
  await see(page, ".log-line:nth-child(100)", "line 99.");
  assert.ok((await page.locator(".tasks tr").count()) < 50);
  // A stream that starts again repeats its lines.
  first.logs = lines(0, 101);
  server.cut("logs");
  await see(page, ".log-line", "line 100.");
  assert.equal(await page.locator(".log-line").count(), 101);
  assert.ok(await atEnd());
  await page.$eval("#log", (log) => log.scrollTo(0, 200));
  server.send("logs", ...lines(101, 3101));
  await see(page, "button", "3,000 new lines");
  assert.equal(await page.$eval("#log", (log) => log.scrollTop), 200);
  await page.locator("button", { hasText: "Follow" }).click();
  await see(page, ".log-line", "line 3100.");
  assert.equal(await page.locator(".log-line").count(), 1000);
  assert.ok(await atEnd());
}

async function aHiddenTabClosesItsStreams(page) {
  const hide = async (value, streams) => {
    await page.evaluate((value) => {
      Object.defineProperty(document, "hidden", { value, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }, value);
    // main.rs ends a script that waits for too long.
    while (server.streams.events.size + server.streams.logs.size !== streams) await sleep(50);
  };
  await hide(true, 0);
  await hide(false, 2);
}

async function aFailedActionShowsItsError(page) {
  await button(page, "Restart").click();
  await button(page.getByRole("dialog"), "Restart").click();
  await see(page, "[role=alert]", "The stand-in refuses.");
}

async function aHostileNameStaysText(page) {
  const name = `${MARKUP}\u202e\x1b[2J\0${"w".repeat(300)}`;
  server.send("events", { nodes: [{ ...swarm.nodes[0], name }], services: [{ ...swarm.services[0], name }] });
  await assertMarkupIsText(page, "h1");
  await assertFitsPhone(page);
}

async function eachStateIsExplained(page) {
  const enter = (change, rest) => server.send("events", { swarm: { ...swarm.swarm, ...change }, ...rest });
  enter({ state: "no-leader", message: "Start a manager." });
  await see(page, ".banner", "The fleet has no leader. Start a manager.");
  await see(page, "main[data-stale] [aria-disabled]", "Restart");
  enter({ readOnly: "It has no TLS." });
  await see(page, ".banner", "Read-only. It has no TLS.");
  assert.equal(await page.locator(":not(.search) > .button").count(), 0);
  enter({ state: "no-swarm", message: "Run `skep swarm init`." }, { reset: true });
  await see(page, ".command", "skep swarm init");
  server.refusal = 503;
  server.cut("events");
  await see(page, "h1", "skep ui is out of reach");
  server.refusal = null;
  await see(page, "h1", "stack0_web0");
  server.refusal = 401;
  server.cut("events");
  await see(page, "h1", "This session has ended");
}

const steps = [
  oneChangeTouchesOneTile,
  updatesKeepFocusAndTypedText,
  onlyConditionsAreTrouble,
  aLongTimelineIsBoundedAndStaysText,
  restorePointsAreAskedForRarelyAndStayText,
  onlyWebAddressesBecomeAnchors,
  aStoppedServiceDoesNotLookBroken,
  whatIsUnknownBecomesANote,
  aProjectsTimelineIsAskedForRarelyAndStaysText,
  aCrashShowsItsLastLineOrSaysWhyNot,
  nothingIsMeasuredOutOfView,
  logsAreBoundedAndWaitForTheReader,
  aHiddenTabClosesItsStreams,
  aFailedActionShowsItsError,
  aHostileNameStaysText,
  eachStateIsExplained,
];
await drive(server.url, steps, /status of (401|503)/);
