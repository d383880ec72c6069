//! The `doctor` command: diagnoses problems with a node and suggests fixes.
//!
//! Most checks use the node's API. The local host is also inspected directly, which works when the
//! agent is down and covers what the agent cannot report. No other command does that, and `doctor`
//! does it only when the client connects through a Unix socket.

mod machine;

use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};

use crate::cli::command::Invocation;
use crate::cli::exit::{self, Exit, Outcome};
use crate::cli::host::Host;
use crate::cli::http::Fault;
use crate::cli::json::Value;
use crate::cli::table;
use crate::cli::time::Moment;
use skep_control::model::{CLOCK_LABEL, CLOCK_UNSET, WORKER_ACCESS_LABEL, WorkerAccess};

/// The default port for traffic between nodes.
const PORT: u16 = 2377;
/// The agent's default data directory.
const DATA: &str = "/var/lib/skep";
/// The start of 2025, in seconds since 1970. This predates skep, so a clock that shows an earlier
/// time was never set.
const CLOCK_SET_SINCE: i64 = 1_735_689_600;
/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Fine,
    Warning,
    Problem,
}

/// The results of the checks, one line each.
#[derive(Default)]
struct Findings {
    text: String,
    has_problem: bool,
}

impl Findings {
    fn add(&mut self, state: State, about: &str, text: &str) {
        let word = match state {
            State::Fine => "ok",
            State::Warning => "warning",
            State::Problem => "problem",
        };
        // A tab or newline would start another column or finding.
        let text = text.replace(['\n', '\t'], " ");
        self.text += &format!("{word}\t{about}\t{text}\n");
        self.has_problem |= state == State::Problem;
    }
}

pub(super) fn run(inv: &Invocation) -> Outcome {
    let mut found = Findings::default();
    let host = inv.client.host();
    let is_here = matches!(host, Host::Unix(_));
    let info = inv.client.get("/info");
    let mut is_disk_reported = false;
    match &info {
        Ok(info) => {
            let version = info.text("ServerVersion");
            found.add(State::Fine, "agent", &format!("{version} at {host}"));
            for warning in info.strings("Warnings") {
                match warning.strip_prefix(crate::error::DISK_WARNING) {
                    Some(text) => {
                        found.add(State::Problem, "disk", text);
                        is_disk_reported = true;
                    }
                    None => found.add(
                        State::Warning,
                        "agent",
                        warning.trim_start_matches("WARNING: "),
                    ),
                }
            }
            look_at_clock(&mut found, info.text("SystemTime"));
            look_at_swarm(&mut found, info);
            if info.text("Swarm.LocalNodeState") == "active" {
                match inv.client.get("/nodes") {
                    Ok(nodes) => {
                        look_at_nodes(&mut found, nodes.elements());
                        look_at_clocks(&mut found, nodes.elements());
                        look_at_access(&mut found, info, nodes.elements());
                    }
                    Err(fault) => {
                        found.add(State::Problem, "swarm", &fault.to_string());
                        // This endpoint works without a leader.
                        if let Ok(heard) = inv.client.get("/skep/v1/nodes") {
                            let managers = info.list("Swarm.RemoteManagers");
                            look_for_managers(&mut found, managers, heard.elements());
                        }
                    }
                }
            }
        }
        Err(fault) => look_for_agent(&mut found, fault, is_here),
    }
    if is_here {
        let data_dir = info
            .as_ref()
            .map_or(DATA, |info| info.text("DockerRootDir"));
        machine::check(&mut found, Some(data_dir).filter(|_| !is_disk_reported));
    }
    exit::print(&table::align(&found.text, 0, 2))?;
    match found.has_problem {
        true => Err(Exit::quiet(1)),
        false => Ok(()),
    }
}

/// Reports that the agent is unreachable, with the likely cause and fix.
fn look_for_agent(found: &mut Findings, fault: &Fault, is_here: bool) {
    let way_out = match fault.message.starts_with("permission denied") {
        true => ": be root, or a member of the group docker",
        false => {
            " Start the agent with `systemctl start skep` or, as root, `skep agent`; `journalctl -u skep` shows why it exited"
        }
    };
    found.add(State::Problem, "agent", &format!("{fault}{way_out}"));
    let taken = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT))
        .is_err_and(|e| e.kind() == ErrorKind::AddrInUse);
    if is_here && taken {
        let text = format!(
            "UDP port {PORT} is taken: by an agent with another socket (name it by -H), or by what `ss -ulpn` names"
        );
        found.add(State::Warning, "port", &text);
    }
}

fn look_at_clock(found: &mut Findings, time: &str) {
    match Moment::parse(time) {
        Some(moment) if moment.seconds < CLOCK_SET_SINCE => {
            let text = format!(
                "it is not {time}: jobs with a schedule wait until the clock is set, by NTP or `date -s`"
            );
            found.add(State::Warning, "clock", &text);
        }
        Some(_) => {
            let seconds = time.split(['.', 'Z']).next().unwrap_or(time);
            found.add(State::Fine, "clock", &format!("{seconds} UTC"));
        }
        None => {}
    }
}

/// Checks the node's swarm membership state.
fn look_at_swarm(found: &mut Findings, info: &Value) {
    let error = info.text("Swarm.Error");
    match info.text("Swarm.LocalNodeState") {
        "active" => {}
        "inactive" if error.is_empty() => found.add(
            State::Fine,
            "swarm",
            "in none: `swarm init` makes one, `swarm join` enters one",
        ),
        "locked" => found.add(
            State::Problem,
            "swarm",
            "locked since the agent started: run `swarm unlock` and enter the unlock key",
        ),
        "pending" => {
            let managers = info.list("Swarm.RemoteManagers").iter();
            let managers: Vec<&str> = managers.map(|of| of.text("Addr")).collect();
            let mut text = format!(
                "no manager has admitted this node yet: check that one is running and \
                 reachable over UDP at {}.",
                managers.join(", ")
            );
            if !error.is_empty() {
                text += &format!(" The last attempt failed: {error}");
            }
            found.add(State::Problem, "swarm", &text);
        }
        _ => found.add(State::Problem, "swarm", error),
    }
}

/// Checks the state of each node, and warns about an even number of managers.
fn look_at_nodes(found: &mut Findings, nodes: &[Value]) {
    let mut managers = 0;
    for node in nodes {
        let name = node.text("Description.Hostname");
        let addr = node.text("Status.Addr");
        let is_manager = node.text("Spec.Role") == "manager";
        managers += usize::from(is_manager);
        match node.text("Status.State") {
            "ready" if is_manager && node.text("ManagerStatus.Reachability") == "unreachable" => {
                let text = format!(
                    "{name} at {addr} is up, but unreachable as a manager: run `info` on \
                     that node for the cause"
                );
                found.add(State::Problem, "node", &text);
            }
            "ready" => {}
            "unknown" => {
                let text = match node.text("Status.Message") {
                    "" => format!("{name} at {addr} was not heard of yet"),
                    why => format!("{name} at {addr}: {why}"),
                };
                found.add(State::Warning, "node", &text);
            }
            state => {
                let text = format!(
                    "{name} at {addr} is {state}: check that it is running and that UDP \
                     traffic to and from its port {PORT} is allowed"
                );
                found.add(State::Problem, "node", &text);
            }
        }
    }
    let text = format!("nodes: {}, managers: {managers}", nodes.len());
    found.add(State::Fine, "swarm", &text);
    if managers > 0 && managers % 2 == 0 {
        let text = format!(
            "{managers} managers tolerate no more failures than {}: use `node promote` or \
             `node demote` to get an odd number",
            managers - 1
        );
        found.add(State::Warning, "swarm", &text);
    }
}

/// Warns about nodes whose clocks were restored from disk but never set.
fn look_at_clocks(found: &mut Findings, nodes: &[Value]) {
    for node in nodes {
        if label(node, "Description.Engine.Labels", CLOCK_LABEL) == CLOCK_UNSET {
            let name = node.text("Description.Hostname");
            let text = format!(
                "{name} has the time of its last shutdown, which may be long ago: set its clock, by NTP or `date -s`"
            );
            found.add(State::Warning, "clock", &text);
        }
    }
}

/// Reports the worker access level. Only managers know this setting.
fn look_at_access(found: &mut Findings, info: &Value, nodes: &[Value]) {
    if !info.bool("Swarm.ControlAvailable") {
        return;
    }
    let access = label(info, "Swarm.Cluster.Spec.Labels", WORKER_ACCESS_LABEL);
    if !access.is_empty() && access != WorkerAccess::Full.as_str() {
        return found.add(State::Fine, "access", &format!("worker access is {access}"));
    }
    let has_workers = nodes.iter().any(|node| node.text("Spec.Role") == "worker");
    let state = if has_workers {
        State::Warning
    } else {
        State::Fine
    };
    let text = "worker access is full: any worker, and anyone with the worker token, can run privileged containers on every node; `swarm update --worker-access read` or `none` ends that";
    found.add(state, "access", text);
}

/// Returns the label `key` from the map at `path`. Label keys contain dots, so they cannot be part
/// of a path.
fn label<'a>(object: &'a Value, path: &str, key: &str) -> &'a str {
    object.at(path).get(key).map_or("", Value::str)
}

/// Reports the unreachable managers of a swarm without a leader, and how to recover.
fn look_for_managers(found: &mut Findings, managers: &[Value], heard: &[Value]) {
    let mut lost = 0;
    for manager in managers {
        let id = manager.text("NodeID");
        let node = heard.iter().find(|node| node.text("ID") == id);
        if node.is_some_and(|node| node.bool("Up")) {
            continue;
        }
        let name = node.map_or(id, |node| node.text("Hostname"));
        let addr = manager.text("Addr");
        let text = format!(
            "manager {name} does not answer: is it on, and does UDP get through to {addr} and back?"
        );
        found.add(State::Problem, "node", &text);
        lost += 1;
    }
    // If this node is only isolated, forcing a new cluster would create a second swarm.
    if lost > 0 && heard.iter().filter(|node| node.bool("Up")).count() <= 1 {
        let text = "no other node answers: look at this machine's own network first";
        found.add(State::Warning, "network", text);
    }
    // A surviving majority soon elects a leader without help.
    if lost > 0 && lost * 2 >= managers.len() {
        let text =
            "if they never come back: `swarm init --force-new-cluster` on one manager that is left";
        found.add(State::Warning, "swarm", text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn down_nodes_are_problems_and_unknown_nodes_are_warnings() {
        let node = |name: &str, role: &str, state: &str| {
            Value::from(json!({
                "Description": {"Hostname": name},
                "Spec": {"Role": role},
                "Status": {"State": state, "Addr": "10.0.0.1"},
            }))
        };
        let mut found = Findings::default();
        look_at_nodes(
            &mut found,
            &[node("a", "manager", "ready"), node("b", "worker", "ready")],
        );
        assert_eq!(found.text, "ok\tswarm\tnodes: 2, managers: 1\n");
        look_at_nodes(
            &mut found,
            &[node("a", "manager", "ready"), node("b", "manager", "down")],
        );
        assert!(found.has_problem);
        assert!(found.text.contains("problem\tnode\tb at 10.0.0.1 is down"));
        assert!(found.text.contains("warning\tswarm\t2 managers"));
        let mut silent = node("c", "worker", "unknown");
        silent.set(
            "Status",
            json!({"State": "unknown", "Addr": "10.0.0.1", "Message": "mute"}),
        );
        look_at_nodes(&mut found, &[silent]);
        assert!(found.text.contains("warning\tnode\tc at 10.0.0.1: mute"));
    }

    #[test]
    fn unreachable_managers_are_reported_with_recovery_advice() {
        let manager = |id: &str| Value::from(json!({"NodeID": id, "Addr": "10.0.0.1:2377"}));
        let heard = |id: &str, is_up: bool| {
            Value::from(json!({"ID": id, "Hostname": format!("pi-{id}"), "Up": is_up}))
        };
        let all = [manager("a"), manager("b"), manager("c")];
        let mut found = Findings::default();
        look_for_managers(&mut found, &all[..1], &[heard("a", true)]);
        assert_eq!(found.text, "");
        let most = [heard("a", true), heard("b", false), heard("c", true)];
        look_for_managers(&mut found, &all, &most);
        assert!(found.text.contains("node\tmanager pi-b "), "{}", found.text);
        assert!(!found.text.contains("--force-new-cluster"), "they elect");
        look_for_managers(&mut found, &all, &[heard("a", true), heard("b", false)]);
        assert!(found.text.contains("node\tmanager pi-b "), "{}", found.text);
        assert!(found.text.contains("node\tmanager c "), "{}", found.text);
        assert!(found.text.contains("--force-new-cluster"), "{}", found.text);
        let own_network = "warning\tnetwork\tno other node answers";
        assert!(found.text.contains(own_network), "{}", found.text);
        let mut found = Findings::default();
        let others = [heard("a", true), heard("b", false), heard("d", true)];
        look_for_managers(&mut found, &all, &others);
        assert!(!found.text.contains(own_network), "{}", found.text);
    }

    #[test]
    fn a_node_with_a_restored_clock_is_reported() {
        let node = |name: &str, labels| {
            Value::from(json!({"Description": {"Hostname": name, "Engine": {"Labels": labels}}}))
        };
        let mut found = Findings::default();
        look_at_clocks(
            &mut found,
            &[
                node("a", json!({})),
                node("b", json!({"skep.clock": "unset"})),
            ],
        );
        assert!(
            found
                .text
                .starts_with("warning\tclock\tb has the time of its last shutdown")
        );
        assert_eq!(found.text.lines().count(), 1);
    }

    #[test]
    fn a_clock_in_1970_is_a_warning() {
        let mut found = Findings::default();
        look_at_clock(&mut found, "1970-01-01T00:02:11.5Z");
        look_at_clock(&mut found, "2026-03-01T10:00:00Z");
        let states: Vec<&str> = found
            .text
            .lines()
            .filter_map(|line| line.split('\t').next())
            .collect();
        assert_eq!(states, ["warning", "ok"]);
    }
}
