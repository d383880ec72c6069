//! Which modules each module may import. `layering` checks it.
//!
//! A module that is not in its table is an error, so that a new one is placed on
//! purpose, with its reason.

/// A module, the modules of its crate that it may import, and the reason.
pub(crate) type Row = (&'static str, &'static [&'static str], &'static str);

/// The agent's modules: leaf modules first, then subsystems, then the daemon that connects them.
pub(crate) const AGENT: &[Row] = &[
    (
        "error",
        &[],
        "it is the vocabulary of refusal, which all share",
    ),
    (
        "disk",
        &["error"],
        "it is how a small record becomes durable, whatever it says",
    ),
    (
        "text",
        &[],
        "it is this program's code in memory, whatever it does",
    ),
    ("threads", &[], "it is where futures run, whatever they do"),
    ("kernel", &[], "it reads the kernel's version"),
    ("wifi", &[], "it reads the state of wireless interfaces"),
    ("mounted", &[], "it reads the mount table and fstab"),
    ("clock", &["disk"], "it reads whether the clock was set"),
    ("mdns", &[], "it sends and parses multicast DNS packets"),
    ("lookup", &["mdns"], "it resolves host names"),
    (
        "tls",
        &["lookup"],
        "it is bytes, encrypted, whatever they say",
    ),
    (
        "backend",
        &["error"],
        "it is the words between api and node, and no side's code",
    ),
    (
        "logs",
        &["error", "disk", "threads", "tls"],
        "it is a file format, written by shims and read by the agent",
    ),
    (
        "oci",
        &["error"],
        "it is pure: a container's wish in, a runtime spec out",
    ),
    (
        "shim",
        &[
            "error", "disk", "text", "threads", "backend", "logs", "oci", "kernel",
        ],
        "it runs alone in its process, the only one to call libcontainer; what a container \
         uses is told in the API's words",
    ),
    (
        "network",
        &["error", "disk", "threads", "wifi", "backend"],
        "it is kernel state of the network, and nothing of containers' life",
    ),
    (
        "volumes",
        &["error", "disk", "lookup"],
        "it is folders with names",
    ),
    (
        "metrics",
        &["error", "threads"],
        "it is names and a page: the figures are brought to it",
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
        "it is connections between proven nodes; what they say is the engine's",
    ),
    (
        "executor",
        &[
            "error", "disk", "threads", "backend", "shim", "network", "volumes", "oci", "logs",
            "storage", "lookup", "mounted",
        ],
        "it joins image, root, network and shim into a container's life",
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
        SPINE,
        "it is the spine: the one loop, and the wiring",
    ),
    ("main", ROLES, "it picks the role"),
];
const SPINE: &[&str] = &[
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
const ROLES: &[&str] = &["error", "cli", "daemon", "shim"];

/// The control crate's modules. `model` holds the shared types. Only `engine` imports all
/// subsystems and connects them.
pub(crate) const CONTROL: &[Row] = &[
    (
        "bytes",
        &[],
        "it is how bytes get into a record, whatever they say",
    ),
    ("model", &["bytes"], "it is the vocabulary"),
    ("refusal", &[], "it is how anything is refused"),
    ("random", &["model"], "it is the one source of chance"),
    ("journal", &[], "it is bytes in, bytes out: no meaning"),
    (
        "seal",
        &["random"],
        "it is bytes in, sealed bytes out, and no place for a key",
    ),
    (
        "disk",
        &["journal", "random", "seal"],
        "it is one write at a time of a log",
    ),
    (
        "constraint",
        &["model"],
        "it reads a placement rule, for who checks and who applies it",
    ),
    ("json", &[], "it is JSON as it was sent, whatever it says"),
    (
        "golang",
        &["json", "units"],
        "it is Go's template language, whatever is filled in",
    ),
    (
        "template",
        &["model", "golang", "json"],
        "it reads what tasks are told of themselves, for who checks and who fills it in",
    ),
    (
        "units",
        &[],
        "it reads and writes sizes and durations, whatever they are of",
    ),
    (
        "calendar",
        &["model", "units"],
        "it says when jobs are due, for who checks and who plans",
    ),
    (
        "compose",
        &["model", "subnet", "units"],
        "it makes specs of stack files, and knows no cluster",
    ),
    (
        "wire",
        &["model", "bytes"],
        "it is what nodes say to each other",
    ),
    (
        "frames",
        &[],
        "it is how a frame of bytes becomes datagrams: no meaning",
    ),
    (
        "share",
        &["model", "random"],
        "it is who gives which part of a file to whom; chance is for its tests",
    ),
    (
        "pulls",
        &["model"],
        "it is which node asks a registry for all of them",
    ),
    (
        "touched",
        &["model"],
        "it is which nodes changed, for who looks at those alone",
    ),
    (
        "reach",
        &["model", "touched"],
        "it is who is there, for who decides and who reads",
    ),
    (
        "state",
        &["model", "refusal", "limits"],
        "it is the tables and how results are applied, no reasoning",
    ),
    (
        "subnet",
        &[],
        "it is arithmetic of addresses, for who cuts subnets and who gives addresses out",
    ),
    (
        "allocate",
        &["model", "refusal", "state", "subnet"],
        "it gives out addresses, for requests and plans alike",
    ),
    (
        "events",
        &["model", "state", "touched"],
        "it tells what changes mean to a reader, and who was seen to go and come",
    ),
    (
        "consensus",
        &[
            "model", "bytes", "journal", "state", "disk", "random", "stalls",
        ],
        "it orders changes, and does not read them; chance is for its tests' storms",
    ),
    (
        "gossip",
        &["model", "wire", "random", "stalls"],
        "it is what nodes see of each other: works without tables and managers",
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
        "it holds a user's wish against the tables",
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
        "it is the assignment of one node, and what all must know",
    ),
    (
        "tell",
        &["model"],
        "it counts what nodes have been told, whatever it is",
    ),
    (
        "report",
        &["model", "wire"],
        "it counts what the leader has been told",
    ),
    (
        "worker",
        &["model", "random", "units", "wire", "limits"],
        "it is the node's half: works without managers, so without tables",
    ),
    (
        "routes",
        &["model", "wire"],
        "it makes names and backends of what is seen",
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
    ("engine", ORGANS, "it is the spine"),
];
const ORGANS: &[&str] = &[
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
