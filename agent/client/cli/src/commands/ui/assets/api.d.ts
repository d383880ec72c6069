// The contract between `skep ui` and its page. The Rust side is ../model.rs and ../routes.rs.
//
// The page lives under a random directory, so every URL is relative. A cookie carries the session.
//
//   GET  api/events[?node=ID]          server-sent events, each an `Update`
//   GET  api/services/ID/logs          server-sent events, each a `LogMessage`
//   GET  api/services/ID/search        `LogSearch`; takes `text`, `task`, `since` and `until`
//   GET  api/services/ID/download      the same lines as a file, however many
//   GET  api/services/ID/crash         `LogSearch`: the last lines of the task that exited last, or null
//   GET  api/tasks/ID/check            `Check`, or null
//   GET  api/timeline?hours=N          `Timeline`; all of it without `hours`
//   GET  api/volumes                   `Volume[]`
//   GET  api/volumes/NAME/points       `Points`
//   GET  api/sizes?nodes=ID,ID         `Sizes`, of up to 16 nodes
//   GET  api/paths                     `DataPath[]`
//   GET  api/backup                    `Backup`
//   GET  api/findings                  `Finding[]`: what `skep status` prints besides conditions
//   GET  api/services/ID/usage         `Usage`
//   GET  api/stacks/NAME/usage         `Usage`
//   GET  api/stacks/NAME               `StackHistory`
//   GET  api/stacks/NAME/timeline      `StackTimeline`
//   GET  api/outdated                  `string[]`: the projects that have a newer image
//   POST api/stacks/NAME/rollback?revision=N
//   POST api/services/ID/scale         body: `Scale`
//   POST api/services/ID/restart
//   POST api/services/ID/rollback
//   POST api/services/ID/stop
//   POST api/services/ID/start
//   POST api/nodes/ID/reboot
//   POST api/nodes/ID/blink            for 30 seconds
//   POST api/nodes/ID/drain
//   POST api/nodes/ID/activate
//   POST api/bundles?stack=NAME        body: the file; response: one `DeployMessage` per line
//
// Events have no name, so `onmessage` gets them all. An action answers 204. An error has a status
// of 400 or more and a `Failure`; 401 means that the session has ended.
// Times are milliseconds since 1970, and sizes are bytes. `null` means unknown or none.

export interface Failure {
  message: string;
}

export interface Scale {
  replicas: number;
}

/** A stream starts with a `reset`. After that, a member is present only if it has changed. */
export interface Update {
  /** Forget all nodes, services and tasks before applying this update. */
  reset?: true;
  swarm?: Swarm;
  health?: Health;
  /** New and changed objects, each one whole. */
  nodes?: Node[];
  services?: Service[];
  tasks?: Task[];
  removedNodes?: string[];
  removedServices?: string[];
  removedTasks?: string[];
  /** Only with `?node=ID`, which also makes the server measure that node every two seconds. */
  detail?: NodeDetail;
}

export interface Swarm {
  /**
   * With `unreachable` the objects are the last known ones, and the server keeps trying.
   * With `no-leader` they are what the node at `host` still knows. `forbidden` is a worker that
   * may not read the swarm. An empty swarm is `ok` and has no services.
   */
  state: "connecting" | "ok" | "unreachable" | "no-swarm" | "locked" | "no-leader" | "forbidden";
  /** The cause and the remedy, as sentences. Empty for `ok`. */
  message: string;
  /** What `-H` names, such as `ssh://pi1`. */
  host: string;
  /** Why the server refuses every POST, or null if it accepts them. */
  readOnly: string | null;
}

/** The swarm's own judgement. The page has no other. */
export interface Health {
  /** Worst first. Null until the node has told them. */
  conditions: Condition[] | null;
  /** What follows from those conditions. */
  effects: Condition[];
  /** No leader has judged the services. */
  partial: boolean;
  /** Why they are unknown or incomplete, or why alerts fail. May be empty. */
  note: string;
  /** Null without an access key. */
  role: Role | null;
}

export type Role = "reader" | "operator" | "admin";

export interface Condition {
  /** Such as `CrashLoop`. */
  Kind: string;
  Severity: "critical" | "warning";
  ObjectType: "swarm" | "node" | "service" | "stack" | "volume" | "image" | "address";
  ObjectID: string;
  ObjectName: string;
  Summary: string;
  Remedy: string;
}

export interface Node {
  id: string;
  name: string;
  address: string;
  role: "manager" | "worker" | "unknown";
  leader: boolean;
  state: "ready" | "down" | "unknown" | "disconnected";
  /** Why it is in that state. May be empty. */
  message: string;
  availability: "active" | "pause" | "drain" | "unknown";
  version: string;
  /** Such as `linux/aarch64`. */
  platform: string;
  cpus: number;
  memoryTotal: number;
  labels: Record<string, string>;
  /** The load average per CPU: 1 is fully busy. */
  load: number | null;
  /** The part of the memory that is in use, from 0 to 1. */
  memory: number | null;
  /** Of the data directory's file system. */
  diskUsed: number | null;
  diskTotal: number | null;
  /** Degrees Celsius. */
  temperature: number | null;
  undervoltage: boolean | null;
  /** Milliseconds since the boot, in whole minutes. */
  uptime: number | null;
  /** For a node that is not ready: when it was last heard, if known. A ready one is in contact. */
  lastContact: number | null;
}

export interface Service {
  id: string;
  name: string;
  /** Empty outside a stack. */
  stack: string;
  image: string;
  mode: "replicated" | "global" | "replicated-job" | "global-job";
  /** Null unless the service can be scaled. */
  replicas: number | null;
  running: number;
  desired: number;
  /** Completed tasks of a job's current run. */
  completed: number;
  /** Such as `8080:80/tcp`. */
  ports: string[];
  /** Up to 16 URLs as `skep status` prints them: of any scheme, and some with a remark. */
  links: string[];
  mounts: Mount[];
  /** The replicas that it gets when it is started. Null unless it was stopped. */
  stoppedReplicas: number | null;
  canRollBack: boolean;
  /** The latest update or rollback. */
  rollout: Rollout | null;
}

export interface Mount {
  /** Such as `volume`, `bind` and `tmpfs`, or `project` for files that came with a project. */
  kind: string;
  /** A volume's name, or a path of the node. May be empty. */
  source: string;
  target: string;
  readOnly: boolean;
}

export interface Usage {
  /** Up to 32 of the running tasks. */
  tasks: TaskUsage[];
  /** Why a task is missing. May be empty. */
  note: string;
}

export interface TaskUsage {
  /** The ID. */
  service: string;
  /** 1 is one core. */
  cpu: number;
  /** Null if the node's kernel does not count it. */
  memory: number | null;
}

export interface Rollout {
  state:
    | "updating"
    | "paused"
    | "completed"
    | "rollback_started"
    | "rollback_paused"
    | "rollback_completed";
  message: string;
  /** Running tasks that have the current spec, out of the service's `desired`. */
  done: number;
}

export interface Task {
  id: string;
  /** IDs. `node` is empty until the task is scheduled. */
  service: string;
  node: string;
  /** 0 in the global modes. */
  slot: number;
  image: string;
  /** Docker's task states, such as `pending`, `running` and `failed`. */
  state: string;
  /** A task is history unless this is `running`, `ready` or, in a job, `complete`. */
  desired: string;
  message: string;
  /** Why it waits or failed. May be empty. */
  error: string;
  /** Whether it has the service's current spec. */
  upToDate: boolean;
  /** When it entered `state`. */
  since: number;
}

/** Replaces the previous one. */
export interface NodeDetail {
  id: string;
  findings: Finding[];
  /** Why the node's own findings and measurements are missing. May be empty. */
  note: string;
  /** Oldest first. */
  events: NodeEvent[];
  /** Oldest first, unevenly spaced: the server measures only while a page is open. */
  samples: Sample[];
}

export interface Finding {
  severity: "ok" | "warning" | "problem";
  subject: string;
  text: string;
}

export interface NodeEvent {
  time: number;
  text: string;
}

/** `cpu` and `memory` are the parts in use, from 0 to 1. */
export interface Sample {
  time: number;
  cpu: number;
  memory: number;
}

/** The stream starts with recent lines. After `end`, close it: it would start again. */
export type LogMessage = LogLine | { end: string };

export interface LogLine {
  time: number;
  /** Names, such as `shop_web.2` and `pi7`. */
  task: string;
  node: string;
  stream: "stdout" | "stderr";
  text: string;
}

/** The last one is `stack` or `error`. The rollout itself then shows in the services. */
export type DeployMessage = { progress: string } | { stack: string; warnings: string } | { error: string };

export interface LogSearch {
  /** Oldest first. Of too many, the first ones if `since` was given, and else the last ones. */
  lines: LogLine[];
  matches: number;
  /** Why lines are missing. May be empty. */
  note: string;
}

/** The latest run of a task's health check. */
export interface Check {
  time: number;
  code: number;
  output: string;
}

export interface Timeline {
  /** Oldest first. */
  events: Happening[];
  /** A node's name, and why its entries are missing. */
  gaps: [string, string][];
}

/** An event of the history, as docs/reference/monitoring.md lists them. */
export interface Happening {
  time: number;
  kind: string;
  action: string;
  attributes: Record<string, string>;
}

export interface Volume {
  name: string;
  services: string[];
  /** Why it is unavailable, and the like. */
  notes: string[];
  copies: Copy[];
}

export interface Copy {
  node: string;
  role: "local" | "primary" | "replica" | "unlisted";
  /** Null for a local volume. */
  state: "Preparing" | "Ready" | "Lagging" | "Down" | "Lost" | null;
  /** Milliseconds. */
  lag: number | null;
  error: string;
}

/** By the node's ID. A node that is not ready is left out. */
export type Sizes = Record<string, NodeSizes>;

export interface NodeSizes {
  /** By the volume's name. */
  volumes: Record<string, number>;
  /** Why there are none. May be empty. */
  note: string;
}

/** A path of a node in which a service has data. */
export interface DataPath {
  path: string;
  /** The ID. */
  node: string;
  /** The name. */
  service: string;
  /** False if the service has been removed. */
  inUse: boolean;
  /** A label excludes it from backups. */
  excluded: boolean;
}

export interface Backup {
  /** Null if none is recorded. */
  time: number | null;
  /** Of the last backup that had the volumes. */
  volumesTime: number | null;
  /** Whether a service has data in a volume or a path. */
  needsVolumes: boolean;
  /** The data that the last backup lacks. */
  unsaved: string[];
}

/** The restore points of a replicated volume. */
export interface Points {
  /** Oldest first. */
  points: Point[];
  /** Why the list may be incomplete. */
  warnings: string[];
}

export interface Point {
  name: string;
  /** Of the last change that the point has. */
  time: number;
  cause: string;
  /** The name of the node that keeps it. */
  node: string;
  /** Of the blocks that only this point and earlier ones have. */
  size: number;
}

export interface StackHistory {
  /** Oldest first. */
  revisions: Revision[];
  /** Those that the fleet watches for newer ones. */
  images: WatchedImage[];
  /** Whether it is a Compose project. */
  isProject: boolean;
}

export interface WatchedImage {
  image: string;
  /** Names. */
  services: string[];
  mode: "notify" | "apply";
  /** The starts of two digests. */
  running: string;
  newer: string | null;
  /** What the fleet does about the image, or waits for. Empty if it is up to date. */
  note: string;
}

export interface StackTimeline {
  /** Oldest first. */
  entries: TimelineEntry[];
  /** Why entries may be missing. */
  warnings: string[];
}

export interface TimelineEntry {
  /** What `skep compose rollback` takes. That of a release is its revision's number. */
  name: string;
  kind: "release" | "change" | "point" | "backup" | "failover" | "kept" | "other";
  time: number;
  description: string;
  /** How to get at its data. May be empty. */
  advice: string;
}

export interface Revision {
  number: number;
  time: number;
  source: string;
  status: "deploying" | "deployed" | "failed" | "interrupted";
  message: string;
  current: boolean;
  /** Null if no earlier revision is kept. */
  changes: Changes | null;
}

export interface Changes {
  /** The revision that it is compared with. Null for a stack's first. */
  base: number | null;
  services: ServiceChange[];
}

export interface ServiceChange {
  name: string;
  action: "added" | "changed" | "removed";
  /** Such as `variable PORT changed`. Only images and replica counts have their values. */
  details: string[];
}

/** GET api/sites, with `skep ui --sites`. Times are Unix milliseconds. */
export interface Sites {
  name: string;
  time: number;
  /** Why some reports, or the newest roster, were not read. */
  problem: string | null;
  rollout: SiteRollout | null;
  /** The worst first. */
  sites: Site[];
}

export interface SiteRollout {
  text: string;
  isHalted: boolean;
  isComplete: boolean;
  waves: { isOpen: boolean; sites: number; running: number }[];
}

export interface Site {
  name: string;
  state: string;
  hasTrouble: boolean;
  release: string;
  isPinned: boolean;
  reportedAt: number | null;
  message: string;
  conditions: { summary: string; remedy: string }[];
  labels: string[];
}
