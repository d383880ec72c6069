// A stand-in for `skep ui`, which serves the page with a generated swarm that a test can change.

import { once } from "node:events";
import { readFileSync, readdirSync } from "node:fs";
import { createServer } from "node:http";

const ASSETS = new URL("../../agent/client/cli/src/commands/ui/assets/", import.meta.url);
const TYPES = { html: "text/html", css: "text/css", js: "text/javascript", svg: "image/svg+xml" };
const POLICY = "default-src 'self'; require-trusted-types-for 'script'; trusted-types 'none'";

/** Returns the first update of a healthy swarm in which every service has the same size. */
export function generate(nodeCount, serviceCount, replicas) {
  const times = (length, make) => Array.from({ length }, (_, at) => make(at));
  const nodes = times(nodeCount, (at) => ({
    id: `node${at}`, name: `pi${at}`, address: `10.0.${at >> 8}.${at & 255}`, role: at < 3 ? "manager" : "worker",
    leader: at === 0, state: "ready", message: "", availability: "active", version: "1.0.0", platform: "linux/aarch64",
    cpus: 4, memoryTotal: 2 ** 32, labels: {}, load: (at % 7) / 10, memory: 0.2 + (at % 5) / 10,
    uptime: 9e8,
    diskUsed: 2 ** 33, diskTotal: 2 ** 35, temperature: 45 + (at % 20), undervoltage: false, lastContact: null,
  }));
  const services = times(serviceCount, (at) => ({
    id: `service${at}`, name: `stack${at >> 2}_web${at}`, stack: `stack${at >> 2}`, image: "web:1", mode: "replicated",
    replicas, running: replicas, desired: replicas, completed: 0, ports: [], canRollBack: false, rollout: null,
    links: [], mounts: [], stoppedReplicas: null,
  }));
  const tasks = times(serviceCount * replicas, (at) => ({
    id: `task${at}`, service: `service${Math.floor(at / replicas)}`, node: `node${at % nodeCount}`,
    slot: (at % replicas) + 1, image: "web:1", state: "running", desired: "running", message: "started", error: "",
    upToDate: true, since: Date.now() - 5_400_000,
  }));
  const swarm = { state: "ok", message: "", host: "ssh://pi0", readOnly: null };
  return { reset: true, swarm, health: { conditions: [], effects: [], note: "", role: null }, nodes, services, tasks };
}

/** Serves the page on loopback. `first` holds the messages with which each kind of stream starts, and the queries' answers, by the last part or two of the path. */
export async function serve(first) {
  const streams = { events: new Set(), logs: new Set() };
  const event = (message) => `data: ${JSON.stringify(message)}\n\n`;
  const standIn = {
    streams,
    /** The status of every response of the API, other than 200. */
    refusal: null,
    send: (kind, ...messages) => streams[kind].forEach((stream) => stream.write(messages.map(event).join(""))),
    cut: (kind) => streams[kind].forEach((stream) => streams[kind].delete(stream) && stream.end()),
  };
  const server = createServer((request, response) => {
    const parts = request.url.split("?")[0].split("/");
    const qualified = parts.slice(-2).join("/");
    const name = qualified in first ? qualified : parts.at(-1) || "index.html";
    if (readdirSync(ASSETS).includes(name)) {
      response.writeHead(200, { "Content-Type": TYPES[name.split(".").at(-1)], "Content-Security-Policy": POLICY });
      response.end(readFileSync(new URL(name, ASSETS)));
    } else if (standIn.refusal || !first[name]) {
      response.writeHead(standIn.refusal ?? 503).end(JSON.stringify({ message: "The stand-in refuses." }));
    } else if (!streams[name]) {
      response.end(JSON.stringify(first[name]));
    } else {
      response.writeHead(200, { "Content-Type": "text/event-stream" }).write(`:\n\n${first[name].map(event).join("")}`);
      streams[name].add(response);
      response.on("close", () => streams[name].delete(response));
    }
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return Object.assign(standIn, { url: `http://127.0.0.1:${server.address().port}/` });
}
