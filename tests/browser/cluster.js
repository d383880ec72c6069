// Uses the page of a real swarm: the manager n0 and the workers n1 and n2. main.rs sets it up.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { MARKUP, assertFitsPhone, assertMarkupIsText, button, drive, drop, see, setting, tile } from "./browser.js";

function skep(...args) {
  return execFileSync(setting("SKEP_BIN"), args, { encoding: "utf8" }).trim();
}

function deploy(stack, input, ...flags) {
  execFileSync(setting("SKEP_BIN"), ["stack", "deploy", "--detach=true", ...flags, "-c", "-", stack], { input });
}

const replicas = () => skep("service", "inspect", "-f", "{{.Spec.Mode.Replicated.Replicas}}", "shop_web");
const availability = () => skep("node", "inspect", "-f", "{{.Spec.Availability}}", "n1");

const go = (page, tab) => page.getByRole("navigation").getByRole("link", { name: tab }).click();

async function open(page, tab, name) {
  await go(page, tab);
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
  await go(page, "Services");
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

async function aStackReturnsToARevision(page) {
  deploy("shop", "services: {web: {image: 'web:1', stop_signal: KILL, environment: [KEY=hunter2], deploy: {replicas: 2}}}");
  await page.getByRole("link", { name: "History" }).click();
  await see(page, ".revision", /stack deploy.*Current/);
  await see(page, ".changes", /Compared with revision 1:shop_web changed: .*replicas 1 -> 2, variable KEY added/);
  await see(page, ".changes", /^shop_web added: image .*web:1/);
  assert.doesNotMatch(await page.textContent("main"), /hunter2/);
  await assertFitsPhone(page);
  await button(page, "Roll back to 1").click();
  await button(page.getByRole("dialog", { name: "Roll back shop to revision 1?" }), "Roll back").click();
  await see(page, ".revision", /Revision 1.*bundle shop.skep.*Current/);
  assert.equal(replicas(), "1");
}

/** Starts what later steps wait for. */
function servicesBreak() {
  const create = (flags, script, ...more) => skep("service", "create", "-d", "--constraint", "node.hostname==n0",
    "--stop-signal", "KILL", "--name", ...flags.split(" "), ...more, "busybox", "sh", "-c", script);
  create("sick --restart-condition none --health-interval 1s --health-retries 1 -e KEY=hunter2", "sleep 1d",
    "--health-cmd", `echo '${MARKUP}' $KEY; exit 3`);
  create("backup --mode replicated-job --restart-condition none --mount source=dumps,target=/dumps", "exit 2");
  create("chatty --replicas 2 -e SLOT={{.Task.Slot}}", "echo FATAL $SLOT; seq 600; sleep 1d");
  skep("volume", "create", "--driver", "replicated", "data");
}

/** A stack with links, a volume of 3 MiB and a bound path. `more` has further settings. */
function site(more = "") {
  return `
    services:
      app:
        image: busybox
        command: [sh, -c, "dd if=/dev/urandom of=/store/file bs=1M count=3 2>&1; echo filled; exec sleep 1d"]
        stop_signal: KILL
        ports: ["8080:80", "5432:5432", {target: 81, mode: host}]
        volumes: ["store:/store", "${setting("SKEP_BOUND")}:/photos"]
        deploy: {placement: {constraints: [node.hostname==n1]}, restart_policy: {condition: none}}
        ${more}
    volumes: {store: {}}`;
}

async function theFleetShowsWhatStatusShows(page) {
  deploy("site", site());
  await go(page, "Fleet");
  const row = page.locator(".applications tr", { hasText: /^site1 of 1n1/ });
  await row.locator(".links li").nth(2).waitFor();
  const status = skep("status");
  const printed = /^site .*/m.exec(status)[0].match(/\w+:\/\/[^\s,]+/g);
  assert.deepEqual((await row.locator(".links li").allTextContents()).sort(), printed.toSorted());
  const anchors = await row.locator(".links a").evaluateAll((all) => all.map((link) => `${link.getAttribute("href")} ${link.rel}`));
  const web = printed.filter((url) => url.startsWith("http:"));
  assert.equal(web.length, 2);
  assert.deepEqual(anchors.sort(), web.map((url) => `${url} noopener noreferrer`).sort());
  await see(page, "[aria-label=Doctor] li", "none is recorded");
  await see(page, ".backup", "none is recorded");
  await assertFitsPhone(page);
}

async function aStackAndItsServiceShowUsageAndData(page) {
  const seeUsageAndData = async () => {
    await see(page, ".links", ":8080");
    // A kernel without the memory controller yields a dash and a remark.
    await see(page, ".usage tr", /site_app\d+\.\d%([\d.]+ [KM]iB1 of 1 container|–1 of 1 container. A board's kernel)/);
    await see(page, ".mounts tr", /site_storeVolume\/storen1 · 3\.\d MiB/);
    await see(page, ".mounts tr", "Path of the board/photosn1");
    await assertFitsPhone(page);
  };
  // The server reuses a size for a while, so the file must be complete before the first request.
  while (!skep("service", "logs", "site_app").includes("filled")) await sleep(200);
  await page.locator(".applications").getByRole("link", { name: "site", exact: true }).click();
  await seeUsageAndData();
  await open(page, "Services", "site_app");
  await seeUsageAndData();
}

async function aServiceIsStoppedAndStarted(page) {
  const spec = (format) => skep("service", "inspect", "-f", format, "site_app");
  await button(page, "Stop").click();
  const question = page.getByRole("dialog", { name: "Stop site_app?" });
  await question.waitFor();
  assert.equal(spec("{{.Spec.Mode.Replicated.Replicas}}"), "1");
  await button(question, "Stop").click();
  await see(page, ".heading .badge[data-tone=idle]", "Stopped");
  assert.equal(spec('{{index .Spec.Labels "skep.stopped"}}'), "1");
  await go(page, "Fleet");
  await see(page, ".applications tr", /^siteStopped/);
  await open(page, "Services", "site_app");
  await button(page, "Start").click();
  await see(page, ".aside", "1 of 1 running");
  assert.doesNotMatch(spec("{{json .Spec.Labels}}"), /skep.stopped/);
}

async function aFailedRevisionIsNoWayBack(page) {
  await page.locator(".facts").getByRole("link", { name: "site" }).click();
  await see(page, ".revision", /Revision 1Deployed/);
  deploy("site", site('entrypoint: ["false"]'), "--rollback-on-failure");
  await see(page, ".revision", /Revision 1.*Current/);
  await see(page, ".revision", /Revision 2Failed.*site_app changed: .*entrypoint changed/s);
  assert.equal(await button(page, "Roll back to 2").count(), 0);
}

async function volumesShowSizesPathsAndTheLastBackup(page) {
  skep("swarm", "backup", "--passphrase-file", setting("SKEP_PASSPHRASE"), "-o", `${setting("TMPDIR")}/swarm.backup`);
  await go(page, "Volumes");
  await see(page, "[aria-label=site_store] tr", /n1ReadyLocal · \d\.\d MiB/);
  await see(page, "[aria-label='Paths of boards'] tr", `${setting("SKEP_BOUND")}n1site_app`);
  await see(page, ".backup", /Last backup: \d+ \w+ ago, without volumes/);
  await assertFitsPhone(page);
  // A later step drains this stack's node.
  skep("stack", "rm", "site");
}

async function oldLinesAreFoundAndDownloaded(page) {
  const search = async (result) => {
    await button(page, "Search").click();
    await see(page, ".note", result);
  };
  await open(page, "Services", "chatty");
  for (const slot of [1, 2]) await see(page, ".log-line", new RegExp(`^\\d{4}-\\d\\d-\\d\\d .* chatty.${slot}@n0 600$`));
  assert.equal(await page.inputValue("[name=task]"), "");
  await search("Found 1,202 lines. These are the last 1,000.");
  const [download] = await Promise.all([page.waitForEvent("download"), page.getByRole("link", { name: "Download" }).click()]);
  assert.equal(download.suggestedFilename(), "chatty.log");
  assert.equal(readFileSync(await download.path(), "utf8").match(/Z chatty\.\d@n0 \| /g).length, 1202);
  await page.fill("[name=text]", "fatal");
  await search("Found 2 lines.");
  await page.selectOption("[name=task]", { index: 2 });
  await search("Found 1 line.");
  await see(page, ".log-line", "FATAL 2");
  await assertFitsPhone(page);
  for (const [name, year, lines] of [["since", 2200, 0], ["since", 2001, 1], ["until", 2002, 0]]) {
    await page.fill(`[name=${name}]`, `${year}-01-01T00:00`);
    await search(`Found ${lines} line`);
  }
  await button(page, "Back to the live lines").click();
  await see(page, "#log", "600");
}

async function deadServicesAreCountedAndExplained(page) {
  await go(page, "Fleet");
  for (const kind of [/Replicas missing.*sick/, "Job failed"]) await see(page, ".conditions li", kind);
  await see(page, ".summary", "Services in trouble2 of");
  await page.getByRole("link", { name: "Services in trouble" }).click();
  await see(page, ".service", /backup.*non-zero exit \(2\).*Job failed/);
  assert.deepEqual(await page.locator(".service h3").allTextContents(), ["backup", "sick"]);
  await open(page, "Services", "sick");
  await assertMarkupIsText(page, ".check");
  // The check has printed the value. Nothing else on the page has it.
  assert.equal((await page.textContent("main")).match(/hunter2/g).length, 1);
  await assertFitsPhone(page);
}

async function volumesShowTheirCopies(page) {
  await go(page, "Volumes");
  await see(page, "[aria-label=data] tr", /ReadyReplica\d+ \w+ behind/);
  await see(page, "[aria-label=dumps] tr", "n0ReadyLocal");
  await assertFitsPhone(page);
}

async function aVolumeShowsItsRestorePoints(page) {
  const listed = () => skep("volume", "points", "--format", "{{.Name}} {{.Node}} {{.ChangedAt}}", "data");
  // The replica makes its first point after its first round. main.rs ends a script that waits for too long.
  while (!listed()) await sleep(200);
  const [name, node, changedAt] = listed().split("\n").at(-1).split(" ");
  assert.equal(await button(page, "Restore points").count(), 1);
  await button(page.getByRole("region", { name: "data" }), "Restore points").click();
  await button(page, name).click();
  await see(page, ".points .command", `skep volume restore data ${name}`);
  const cells = await page.locator(".points tbody tr").first().locator("td").allTextContents();
  assert.deepEqual(cells.slice(0, 3), [changedAt.slice(0, 19).replace("T", " "), node, "0 B"]);
  assert.match(cells[3], /^Hourly/);
}

async function theTimelineTellsWhatHappened(page) {
  await go(page, "Timeline");
  const events = ["Board n2 went down", /backup had a container fail.*exit \(2\)/, /shop began a rollback.*by root on n0/];
  for (const text of events) await see(page, ".timeline li", text);
  await see(page, ".banner", "Events of n2 are missing: it is down.");
  await assertFitsPhone(page);
  await go(page, "Fleet");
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
  await go(page, "Services");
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
  await see(page, ".facts", "Uptime");
  await page.getByRole("list", { name: "Findings" }).waitFor();
  await page.getByRole("img", { name: /^CPU: \d+% now/ }).waitFor();
  await assertFitsPhone(page);
}

async function drainAsksFirstByKeyboard(page) {
  const press = async (...keys) => {
    for (const key of keys) await page.keyboard.press(key);
  };
  const question = page.getByRole("dialog", { name: "Drain n1?" });
  await button(page, "Drain").waitFor();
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
  await see(page, ".conditions li", /Board down.*n2/);
  await assertFitsPhone(page);
}

async function anUnreachableSwarmIsMarkedStale(page) {
  console.log("request: kill n0");
  await see(page, ".banner", "n0 does not answer");
  assert.doesNotMatch(await page.textContent(".banners"), /docker/i);
  await see(page, "main[data-stale] .tile", "n1");
}

const steps = [
  anEmptySwarmNamesTheNextCommand,
  aFileThatIsNoBundleIsRefused,
  aDroppedBundleIsDeployed,
  servicesBreak,
  aStackReturnsToARevision,
  aServiceIsScaled,
  aServiceIsRolledBackAndRestarted,
  aWaitingTaskSaysWhy,
  oldLinesAreFoundAndDownloaded,
  deadServicesAreCountedAndExplained,
  theFleetShowsWhatStatusShows,
  aStackAndItsServiceShowUsageAndData,
  aServiceIsStoppedAndStarted,
  aFailedRevisionIsNoWayBack,
  volumesShowSizesPathsAndTheLastBackup,
  volumesShowTheirCopies,
  aVolumeShowsItsRestorePoints,
  markupStaysText,
  aNodeShowsFindingsAndGraphs,
  drainAsksFirstByKeyboard,
  aDeadNodesTileChanges,
  theTimelineTellsWhatHappened,
  anUnreachableSwarmIsMarkedStale,
];
// Chromium logs the responses to the file that is no bundle, and about removed objects.
await drive(setting("SKEP_LINK"), steps, /status of (400|404|409)/);
