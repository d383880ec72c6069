//! Which modules each module may import. `layering` checks it.
//!
//! A module that is not in its table is an error, so that a new one is placed on
//! purpose, with its reason.

/// A module, the modules of its crate that it may import, and the reason.
pub(crate) type Row = (&'static str, &'static [&'static str], &'static str);

/// The agent's modules: leaf modules first, then subsystems, then the daemon that connects them.
pub(crate) const AGENT: &[Row] = &[
    ("error", &[], "it defines the shared error type"),
    (
        "disk",
        &["error"],
        "it stores small records durably, whatever their content",
    ),
    (
        "text",
        &[],
        "it only manages the binary's code pages in memory",
    ),
    ("threads", &[], "it only runs futures"),
    ("kernel", &[], "it reads the kernel's version"),
    ("wifi", &[], "it reads the state of wireless interfaces"),
    ("mounted", &[], "it reads the mount table and fstab"),
    ("clock", &["disk"], "it reads whether the clock was set"),
    ("mdns", &[], "it sends and parses multicast DNS packets"),
    ("lookup", &["mdns"], "it resolves host names"),
    ("tls", &["lookup"], "it only encrypts byte streams"),
    (
        "backend",
        &["error"],
        "it only defines the interface between the API and the node",
    ),
    (
        "logs",
        &["error", "disk", "threads", "tls"],
        "it is a file format, written by shims and read by the agent",
    ),
    (
        "oci",
        &["error"],
        "it is a pure function from container config to runtime spec",
    ),
    (
        "shim",
        &[
            "error", "disk", "text", "threads", "backend", "logs", "oci", "kernel",
        ],
        "it runs alone in its process, the only one to call libcontainer; what a container \
         uses is reported in the API's types",
    ),
    (
        "network",
        &["error", "disk", "threads", "wifi", "backend"],
        "it manages kernel network state, not container lifecycles",
    ),
    (
        "volumes",
        &["error", "disk", "lookup"],
        "it manages named directories",
    ),
    (
        "metrics",
        &["error", "threads"],
        "it only renders the values that callers supply",
    ),
    (
        "storage",
        &["error", "disk"],
        "it is bytes on disk that survive a power cut",
    ),
    (
        "identity",
        &["error", "disk"],
        "it is keys and certificates, and no connection",
    ),
    (
        "transport",
        &["error", "identity", "threads", "mdns"],
        "it connects authenticated nodes; the engine interprets the messages",
    ),
    (
        "executor",
        &[
            "error", "disk", "threads", "backend", "shim", "network", "volumes", "oci", "logs",
            "storage", "lookup", "mounted",
        ],
        "it combines image, rootfs, network and shim to run a container",
    ),
    (
        "api",
        &["error", "backend", "threads", "tls", "oci"],
        "it is Docker's JSON; the node is a trait to it, and oci's checks are pure",
    ),
    (
        "cli",
        &["error", "tls", "lookup", "disk", "kernel", "wifi"],
        "it is a client of the API; only doctor also inspects the machine",
    ),
    (
        "daemon",
        DAEMON_IMPORTS,
        "it runs the main loop and connects the subsystems",
    ),
    ("main", MAIN_IMPORTS, "it picks the role"),
];
const DAEMON_IMPORTS: &[&str] = &[
    "error",
    "disk",
    "text",
    "threads",
    "tls",
    "backend",
    "logs",
    "metrics",
    "oci",
    "shim",
    "network",
    "volumes",
    "storage",
    "executor",
    "api",
    "identity",
    "transport",
    "clock",
    "mounted",
    "lookup",
];
const MAIN_IMPORTS: &[&str] = &["error", "cli", "daemon", "shim"];

/// The control crate's modules. `model` holds the shared types. Only `engine` imports all
/// subsystems and connects them.
pub(crate) const CONTROL: &[Row] = &[
    ("bytes", &[], "it only serializes byte strings"),
    ("model", &["bytes"], "it is the vocabulary"),
    ("refusal", &[], "it defines the API error type"),
    ("random", &["model"], "it is the only source of randomness"),
    ("journal", &[], "it treats records as opaque bytes"),
    ("seal", &["random"], "it encrypts bytes and stores no keys"),
    (
        "disk",
        &["journal", "random", "seal"],
        "it serializes the writes to a log",
    ),
    (
        "constraint",
        &["model"],
        "it parses placement constraints for validation and scheduling",
    ),
    ("json", &[], "it treats JSON as opaque data"),
    (
        "golang",
        &["json", "units"],
        "it is Go's template language, whatever is filled in",
    ),
    (
        "template",
        &["model", "golang", "json"],
        "it parses task templates for validation and expansion",
    ),
    (
        "units",
        &[],
        "it reads and writes sizes and durations, whatever they are of",
    ),
    (
        "calendar",
        &["model", "units"],
        "it computes job schedules for validation and planning",
    ),
    (
        "compose",
        &["model", "subnet", "units"],
        "it makes specs of stack files, and knows no cluster",
    ),
    (
        "wire",
        &["model", "bytes"],
        "it defines the messages between nodes",
    ),
    ("frames", &[], "it splits opaque frames into datagrams"),
    (
        "share",
        &["model", "random"],
        "it schedules peer-to-peer transfers; only its tests use randomness",
    ),
    (
        "pulls",
        &["model"],
        "it picks the node that pulls from a registry",
    ),
    ("touched", &["model"], "it tracks which nodes changed"),
    (
        "reach",
        &["model", "touched"],
        "it tracks which nodes are reachable",
    ),
    (
        "state",
        &["model", "refusal", "limits"],
        "it holds the cluster state and applies changes, without deciding",
    ),
    (
        "subnet",
        &[],
        "it is address arithmetic for subnet and address allocation",
    ),
    (
        "allocate",
        &["model", "refusal", "state", "subnet"],
        "it gives out addresses, for requests and plans alike",
    ),
    (
        "events",
        &["model", "state", "touched"],
        "it derives events from state changes and node status",
    ),
    (
        "consensus",
        &[
            "model", "bytes", "journal", "state", "disk", "random", "stalls",
        ],
        "it orders changes, and does not read them; only its tests use randomness",
    ),
    (
        "gossip",
        &["model", "wire", "random", "stalls"],
        "it must work without the cluster state and without managers",
    ),
    (
        "request",
        &[
            "model",
            "refusal",
            "random",
            "calendar",
            "constraint",
            "template",
            "wire",
            "reach",
            "state",
            "subnet",
            "allocate",
            "units",
            "limits",
        ],
        "it validates requests against the cluster state",
    ),
    (
        "plan",
        &[
            "model",
            "random",
            "calendar",
            "constraint",
            "state",
            "allocate",
            "units",
            "limits",
        ],
        "it is pure: view and observed in, changes out",
    ),
    (
        "assign",
        &["model", "wire", "state", "touched", "access", "limits"],
        "it computes each node's assignments and the cluster info",
    ),
    (
        "tell",
        &["model"],
        "it tracks what each node has acknowledged",
    ),
    (
        "report",
        &["model", "wire"],
        "it tracks what the leader has acknowledged",
    ),
    (
        "worker",
        &["model", "random", "units", "wire", "limits"],
        "it must work without managers, so without the cluster state",
    ),
    (
        "routes",
        &["model", "wire"],
        "it derives DNS names and backends from observed state",
    ),
    (
        "view",
        &[
            "model",
            "refusal",
            "constraint",
            "wire",
            "reach",
            "state",
            "routes",
            "gossip",
        ],
        "it is what readers see, and decides nothing",
    ),
    ("stalls", &["model"], "it records the stalls of one link"),
    (
        "outages",
        &["model", "gossip", "stalls"],
        "it decides how long a silent node keeps its tasks",
    ),
    (
        "limits",
        &["model", "units"],
        "it computes what nodes can hold, for requests, plans and workers",
    ),
    (
        "access",
        &["model", "disk", "routes", "state", "wire"],
        "it filters a worker's claims by what the leader assigned",
    ),
    (
        "skew",
        &["model"],
        "it translates wall times between two clocks",
    ),
    ("engine", ENGINE_IMPORTS, "it connects all subsystems"),
];
const ENGINE_IMPORTS: &[&str] = &[
    "access",
    "limits",
    "outages",
    "skew",
    "model",
    "refusal",
    "random",
    "journal",
    "seal",
    "disk",
    "constraint",
    "wire",
    "touched",
    "reach",
    "state",
    "events",
    "consensus",
    "gossip",
    "request",
    "plan",
    "assign",
    "tell",
    "report",
    "worker",
    "routes",
    "view",
];
