//! The `swarm` commands: init, join, leave, update, tokens, unlock keys and the CA.

use super::bundle;
use crate::args::command::{Arity, Command, Invocation};
use crate::client::{Query, percent_encode};
use crate::json::Value;
use crate::opts::{files, parse_external_ca};
use crate::output::exit::{self, CliResult, Exit};
use skep_control::model::{WORKER_ACCESS_LABEL, WorkerAccess};
use std::io::{self, BufRead, Write};

use serde_json::json;

const SPEC_FLAGS: &str = "\
# Swarm
. cert-expiry duration Validity period of node certificates (default 2160h0m0s)
. dispatcher-heartbeat duration Above 5s, tasks of a silent node are replaced after three times this long (default 5s)
. external-ca external-ca External certificate authority (protocol=cfssl,url=…)
. max-snapshots uint Older Raft logs that each manager keeps, at most 9 (default 0)
. snapshot-interval uint Log entries between Raft snapshots (default 10000)
. task-history-limit int Finished tasks to keep for each slot (default 5)
. worker-access string What a worker's socket may do to the swarm: full, read or none (default full)";
const NODE_FLAGS: &str = "\
# Node
. advertise-addr string Address or interface that others reach it at [:port]
. availability string active, pause or drain (default active)
. data-path-addr string Address or interface for containers' traffic
. listen-addr node-addr Address to listen at (default 0.0.0.0:2377)";

/// Swarm label for the number of live managers to maintain.
const AUTOPILOT_LABEL: &str = "skep.autopilot";
/// Swarm label that lists the minisign public keys trusted to sign bundles.
const BUNDLE_KEYS_LABEL: &str = "skep.bundle.keys";

pub(super) const COMMANDS: &[Command] = &[
    Command::new(
        &["swarm init"],
        "[OPTIONS]",
        "Start a swarm, with this node as its first manager",
        Arity::Exactly(0),
        &[
            NODE_FLAGS,
            SPEC_FLAGS,
            "\
. autolock bool Managers need a key to start again
. data-path-port uint UDP port for containers' traffic (default 4789)
. default-addr-pool ipNetSlice Addresses for networks in CIDR form
. default-addr-pool-mask-length uint Prefix length of each network in the pool (default 24)
. force-new-cluster bool Create a new cluster from this manager's state",
        ],
        init,
    ),
    Command::new(
        &["swarm join"],
        "[OPTIONS] HOST:PORT",
        "Join a swarm",
        Arity::Exactly(1),
        &[
            NODE_FLAGS,
            ". token string The swarm's token, for a worker or a manager",
        ],
        join,
    ),
    Command::new(
        &["swarm join-token"],
        "[OPTIONS] (worker|manager)",
        "Show or change the tokens that let nodes join",
        Arity::Exactly(1),
        &["q quiet bool Print only the token\n. rotate bool Rotate the token first"],
        join_token,
    ),
    Command::new(
        &["swarm leave"],
        "[OPTIONS]",
        "Leave the swarm",
        Arity::Exactly(0),
        &["f force bool Force this node to leave, even if the swarm loses its quorum"],
        leave,
    ),
    Command::new(
        &["swarm update"],
        "[OPTIONS]",
        "Change the swarm's settings",
        Arity::Exactly(0),
        &[
            SPEC_FLAGS,
            "\
. autolock bool Managers need a key to start again (true|false)
. autopilot uint Promote and demote nodes to keep this many live managers (0 = off)
. bundle-key list Take only bundles signed by this minisign public key or the one in this file; repeatable (\"\" = anybody's)",
        ],
        update,
    )
    .help_without_flags(),
    Command::new(
        &["swarm ca"],
        "[OPTIONS]",
        "Show or change the swarm's root certificate",
        Arity::Exactly(0),
        &["\
. ca-cert pem-file File of the new root certificate
. ca-key pem-file File of its key
. cert-expiry duration Validity period of node certificates
d detach bool Do not wait for the nodes' new certificates
. external-ca external-ca External certificate authority (protocol=cfssl,url=…)
q quiet bool Show no progress
. rotate bool Change the root certificate"],
        ca,
    ),
    Command::new(
        &["swarm unlock-key"],
        "[OPTIONS]",
        "Show or change the key that unlocks managers",
        Arity::Exactly(0),
        &["q quiet bool Print only the key\n. rotate bool Rotate the key first"],
        unlock_key,
    ),
    Command::new(
        &["swarm unlock"],
        "",
        "Unlock this manager with the key read from standard input",
        Arity::Exactly(0),
        &[],
        unlock,
    ),
];

fn availability(inv: &Invocation) -> CliResult<String> {
    let Some(given) = inv.flags.get("availability") else {
        return Ok(String::new());
    };
    let lower = given.to_lowercase();
    match lower.as_str() {
        "active" | "pause" | "drain" => Ok(lower),
        _ => Err(Exit::failure(format!(
            "invalid availability {given:?}, only active, pause and drain are supported"
        ))),
    }
}

/// Applies the flags to a swarm spec.
fn apply_flags(inv: &Invocation, spec: &mut Value, trust_root: &str) -> CliResult {
    let flags = &inv.flags;
    if let Some(access) = flags.get("worker-access") {
        let access: WorkerAccess = access.parse().map_err(Exit::failure)?;
        spec.at_mut("Labels")
            .set(WORKER_ACCESS_LABEL, access.as_str());
    }
    if let Some(n) = flags.int("task-history-limit") {
        spec.at_mut("Orchestration")
            .set("TaskHistoryRetentionLimit", n);
    }
    if let Some(period) = flags.duration("dispatcher-heartbeat") {
        spec.at_mut("Dispatcher").set("HeartbeatPeriod", period);
    }
    if let Some(n) = flags.int("max-snapshots") {
        spec.at_mut("Raft").set("KeepOldSnapshots", n);
    }
    if let Some(n) = flags.int("snapshot-interval") {
        spec.at_mut("Raft").set("SnapshotInterval", n);
    }
    if flags.changed("autolock") {
        spec.at_mut("EncryptionConfig")
            .set("AutoLockManagers", flags.bool("autolock"));
    }
    if let Some(expiry) = flags.duration("cert-expiry") {
        spec.at_mut("CAConfig").set("NodeCertExpiry", expiry);
    }
    if flags.changed("external-ca") {
        let mut all = Vec::new();
        for text in flags.list("external-ca") {
            all.push(Value::from(parse_external_ca(text, trust_root)?));
        }
        spec.at_mut("CAConfig").set("ExternalCAs", Value::List(all));
    }
    Ok(())
}

fn init(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let mut spec = Value::Map(Vec::new());
    for part in [
        "Orchestration",
        "Raft",
        "Dispatcher",
        "CAConfig",
        "TaskDefaults",
        "EncryptionConfig",
    ] {
        spec.set(part, Value::Map(Vec::new()));
    }
    spec.set("Labels", Value::Null);
    apply_flags(inv, &mut spec, "")?;
    let pools: Vec<&str> = flags
        .list("default-addr-pool")
        .iter()
        .flat_map(|p| p.split(','))
        .collect();
    let mut body = Value::from(json!({
        "ListenAddr": flags.get("listen-addr").unwrap_or("0.0.0.0:2377"),
        "AdvertiseAddr": flags.str("advertise-addr"),
        "DataPathAddr": flags.str("data-path-addr"),
        "DataPathPort": flags.int("data-path-port").unwrap_or(0),
        "ForceNewCluster": flags.bool("force-new-cluster"),
        "AutoLockManagers": flags.bool("autolock"),
        "Availability": availability(inv)?,
        "DefaultAddrPool": if pools.is_empty() { serde_json::Value::Null } else { json!(pools) },
        "SubnetSize": flags.int("default-addr-pool-mask-length").unwrap_or(24),
    }));
    body.set("Spec", spec);
    let id = inv
        .client
        .post_document("/swarm/init", &body)
        .map_err(|error| {
            let ambiguous = [
                "could not choose an IP address to advertise",
                "could not find the system's IP address",
            ];
            let hint = ambiguous.iter().any(|text| error.message.contains(text));
            Exit::failure(format!(
                "{error}{}",
                if hint {
                    " - specify one with --advertise-addr"
                } else {
                    ""
                }
            ))
        })?;
    exit::print_line(&format!(
        "Swarm initialized: current node ({}) is now a manager.\n",
        id.str()
    ))?;
    print_join_command(inv, id.str(), true, false)?;
    exit::print_line(&format!(
        "To add a manager to this swarm, run '{} swarm join-token manager' and follow the instructions.",
        inv.program
    ))?;
    if flags.bool("autolock") {
        print_unlock_command(inv, &fetch_unlock_key(inv)?)
    } else {
        Ok(())
    }
}

fn print_join_command(inv: &Invocation, node: &str, worker: bool, manager: bool) -> CliResult {
    let node = inv
        .client
        .get(&format!("/nodes/{}", percent_encode(node)))?;
    let swarm = inv.client.get("/swarm")?;
    // On a worker, print the leader's address as the one to join.
    let leader = match node.at("ManagerStatus").is_null() {
        true => fetch_leader(inv)?,
        false => node,
    };
    for (enabled, role, field) in [
        (worker, "worker", "Worker"),
        (manager, "manager", "Manager"),
    ] {
        if enabled {
            exit::print_line(&format!(
                "To add a {role} to this swarm, run the following command:\n\n    {} swarm join --token {} {}\n",
                inv.program,
                swarm.text(&format!("JoinTokens.{field}")),
                leader.text("ManagerStatus.Addr")
            ))?;
        }
    }
    Ok(())
}

fn fetch_leader(inv: &Invocation) -> CliResult<Value> {
    let nodes = inv.client.get("/nodes")?;
    let mut nodes = nodes.elements().iter();
    let leader = nodes.find(|node| node.bool("ManagerStatus.Leader"));
    let leader = leader.ok_or_else(|| Exit::failure("the swarm does not have a leader"))?;
    Ok(leader.clone())
}

fn join(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let body = json!({
        "ListenAddr": flags.get("listen-addr").unwrap_or("0.0.0.0:2377"),
        "AdvertiseAddr": flags.str("advertise-addr"),
        "DataPathAddr": flags.str("data-path-addr"),
        "RemoteAddrs": [inv.operands[0]],
        "JoinToken": flags.str("token"),
        "Availability": availability(inv)?,
    });
    inv.client.post("/swarm/join", Some(body))?;
    let info = inv.client.get("/info")?;
    let role = if info.bool("Swarm.ControlAvailable") {
        "manager"
    } else {
        "worker"
    };
    exit::print_line(&format!("This node joined a swarm as a {role}."))
}

/// Submits a swarm spec. `rotate` names the rotation parameter to enable, if any.
fn submit_update(inv: &Invocation, swarm: &Value, spec: &Value, rotate: &str) -> CliResult {
    let index = swarm.int("Version.Index").to_string();
    let mut query = Query::new().with("version", index);
    for key in [
        "rotateWorkerToken",
        "rotateManagerToken",
        "rotateManagerUnlockKey",
    ] {
        query = query.with(key, if key == rotate { "true" } else { "false" });
    }
    inv.client
        .post_document(&query.append_to("/swarm/update"), spec)?;
    Ok(())
}

fn join_token(inv: &Invocation) -> CliResult {
    let role = inv.operands[0].as_str();
    let (field, rotate) = match role {
        "worker" => ("Worker", "rotateWorkerToken"),
        "manager" => ("Manager", "rotateManagerToken"),
        _ => return Err(Exit::failure(format!("unknown role {role}"))),
    };
    let quiet = inv.flags.bool("quiet");
    if inv.flags.bool("rotate") {
        let swarm = inv.client.get("/swarm")?;
        submit_update(inv, &swarm, swarm.at("Spec"), rotate)?;
        if !quiet {
            exit::print_line(&format!("Successfully rotated {role} join token.\n"))?;
        }
    }
    if quiet {
        let swarm = inv.client.get("/swarm")?;
        return exit::print_line(swarm.text(&format!("JoinTokens.{field}")));
    }
    // Request `/swarm` first, so that its error is the one shown.
    inv.client.get("/swarm")?;
    let info = inv.client.get("/info")?;
    print_join_command(
        inv,
        info.text("Swarm.NodeID"),
        role == "worker",
        role == "manager",
    )
}

fn leave(inv: &Invocation) -> CliResult {
    inv.client.post(
        &Query::new()
            .flag("force", inv.flags.bool("force"))
            .append_to("/swarm/leave"),
        None,
    )?;
    exit::print_line("Node left the swarm.")
}

fn update(inv: &Invocation) -> CliResult {
    let swarm = inv.client.get("/swarm")?;
    let mut spec = swarm.at("Spec").clone();
    apply_flags(inv, &mut spec, swarm.text("TLSInfo.TrustRoot"))?;
    match inv.flags.int("autopilot") {
        None => {}
        Some(0) => spec.at_mut("Labels").remove(AUTOPILOT_LABEL),
        Some(managers) => spec
            .at_mut("Labels")
            .set(AUTOPILOT_LABEL, managers.to_string()),
    }
    if inv.flags.changed("bundle-key") {
        let given = inv.flags.list("bundle-key").iter();
        let given: Vec<String> = given.filter(|key| !key.is_empty()).cloned().collect();
        let keys = bundle::parse_keys(&given)?;
        let keys: Vec<String> = keys.iter().map(ToString::to_string).collect();
        match keys.is_empty() {
            true => spec.at_mut("Labels").remove(BUNDLE_KEYS_LABEL),
            false => spec.at_mut("Labels").set(BUNDLE_KEYS_LABEL, keys.join(" ")),
        }
    }
    submit_update(inv, &swarm, &spec, "")?;
    exit::print_line("Swarm updated.")?;
    let path = "EncryptionConfig.AutoLockManagers";
    if spec.bool(path) && !swarm.at("Spec").bool(path) {
        print_unlock_command(inv, &fetch_unlock_key(inv)?)?;
    }
    Ok(())
}

fn fetch_unlock_key(inv: &Invocation) -> CliResult<String> {
    let response = inv
        .client
        .get("/swarm/unlockkey")
        .map_err(|error| Exit::failure(format!("could not fetch unlock key: {error}")))?;
    Ok(response.text("UnlockKey").to_owned())
}

fn print_unlock_command(inv: &Invocation, key: &str) -> CliResult {
    if key.is_empty() {
        return Ok(());
    }
    exit::print_line(&format!(
        "To unlock a swarm manager after it restarts, run the `{} swarm unlock`\ncommand and provide the following key:\n\n    {key}\n\nRemember to store this key in a password manager, since without it you\nwill not be able to restart the manager.",
        inv.program
    ))
}

fn unlock_key(inv: &Invocation) -> CliResult {
    let quiet = inv.flags.bool("quiet");
    if inv.flags.bool("rotate") {
        let swarm = inv.client.get("/swarm")?;
        if !swarm.bool("Spec.EncryptionConfig.AutoLockManagers") {
            return Err(Exit::failure(
                "cannot rotate because autolock is not turned on",
            ));
        }
        submit_update(inv, &swarm, swarm.at("Spec"), "rotateManagerUnlockKey")?;
        if !quiet {
            exit::print_line("Successfully rotated manager unlock key.")?;
        }
    }
    let key = fetch_unlock_key(inv)?;
    match (key.is_empty(), quiet) {
        (true, _) => Err(Exit::failure("no unlock key is set")),
        (false, true) => exit::print_line(&key),
        (false, false) => print_unlock_command(inv, &key),
    }
}

fn unlock(inv: &Invocation) -> CliResult {
    let info = inv.client.get("/info")?;
    match info.text("Swarm.LocalNodeState") {
        "inactive" => return Err(Exit::failure("Error: This node is not part of a swarm")),
        "locked" => {}
        _ => return Err(Exit::failure("Error: swarm is not locked")),
    }
    let key = read_secret("Enter unlock key: ")?;
    inv.client
        .post("/swarm/unlock", Some(json!({ "UnlockKey": key })))?;
    Ok(())
}

/// Reads a line from standard input without echo and trims it.
pub(super) fn read_secret(prompt: &str) -> CliResult<String> {
    Ok(read_password(prompt)?.trim().to_owned())
}

/// Like `read_secret`, but keeps leading and trailing whitespace.
pub(super) fn read_password(prompt: &str) -> CliResult<String> {
    let stdin = io::stdin();
    let saved = rustix::termios::tcgetattr(&stdin).ok();
    if let Some(saved) = &saved {
        io::stdout().write_all(prompt.as_bytes())?;
        io::stdout().flush()?;
        let mut silent = saved.clone();
        silent.local_modes.remove(rustix::termios::LocalModes::ECHO);
        rustix::termios::tcsetattr(&stdin, rustix::termios::OptionalActions::Now, &silent)
            .map_err(io::Error::from)?;
    }
    let mut line = String::new();
    let read = stdin.lock().read_line(&mut line);
    if let Some(saved) = &saved {
        let _ = rustix::termios::tcsetattr(&stdin, rustix::termios::OptionalActions::Now, saved);
        exit::print_line("")?;
    }
    read?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

fn ca(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let swarm = inv.client.get("/swarm")?;
    if !flags.bool("rotate") {
        for flag in ["ca-cert", "ca-key", "cert-expiry", "external-ca"] {
            if flags.changed(flag) {
                return Err(Exit::failure(format!(
                    "`--{flag}` flag requires the `--rotate` flag to update the CA"
                )));
            }
        }
        return print_trust_root(&swarm);
    }
    if flags.changed("external-ca") && !flags.changed("ca-cert") {
        return Err(Exit::failure(
            "rotating to an external CA requires the `--ca-cert` flag to specify the external CA's cert - to add an external CA with the current root CA certificate, use the `update` command instead",
        ));
    }
    if flags.changed("ca-cert") && !flags.changed("external-ca") && !flags.changed("ca-key") {
        return Err(Exit::failure(
            "the --ca-cert flag requires that a --ca-key flag and/or --external-ca flag be provided as well",
        ));
    }
    let pem = |flag: &str| match flags.get(flag) {
        None => Ok(String::new()),
        Some(path) => io::read_to_string(files::open(path)?).map_err(Exit::from),
    };
    let (cert, key) = (pem("ca-cert")?, pem("ca-key")?);
    let mut spec = swarm.at("Spec").clone();
    apply_flags(inv, &mut spec, &cert)?;
    let forced = spec.int("CAConfig.ForceRotate");
    let config = spec.at_mut("CAConfig");
    if cert.is_empty() && key.is_empty() {
        config.set("ForceRotate", forced + 1);
    }
    config.set("SigningCACert", cert);
    config.set("SigningCAKey", key);
    submit_update(inv, &swarm, &spec, "")?;
    if flags.bool("detach") {
        return Ok(());
    }
    wait_for_rotation(inv)?;
    if flags.bool("quiet") {
        Ok(())
    } else {
        print_trust_root(&inv.client.get("/swarm")?)
    }
}

/// Poll interval for the nodes' certificates during a root CA rotation.
const ROTATION_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(200);

/// Waits until every node has a certificate from the new root CA.
fn wait_for_rotation(inv: &Invocation) -> CliResult {
    let mut last_line = String::new();
    loop {
        let swarm = inv.client.get("/swarm")?;
        let nodes = inv.client.get("/nodes")?;
        let desired = swarm.at("TLSInfo");
        let all = nodes.elements().len();
        let rotated = nodes
            .elements()
            .iter()
            .filter(|n| n.at("Description.TLSInfo") == desired)
            .count();
        let done = !swarm.bool("RootRotationInProgress");
        let line = format!("rotated TLS certificates:  {rotated}/{all} nodes");
        if !inv.flags.bool("quiet") && line != last_line {
            exit::print_line(&line)?;
            last_line = line;
        }
        if done {
            return Ok(());
        }
        std::thread::sleep(ROTATION_POLL_INTERVAL);
    }
}

fn print_trust_root(swarm: &Value) -> CliResult {
    match swarm.text("TLSInfo.TrustRoot").trim() {
        "" => Err(Exit::failure("No CA information available")),
        root => exit::print_line(root),
    }
}
