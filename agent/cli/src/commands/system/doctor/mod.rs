//! The `doctor` command: diagnoses problems with a node and suggests fixes.
//!
//! Most checks use the node's API. The local host is also inspected directly, which works when the
//! agent is down and covers what the agent cannot report. No other command does that, and `doctor`
//! does it only when the client connects through a Unix socket.

mod machine;

use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};

use crate::args::command::Invocation;
use crate::client::RequestError;
use crate::client::host::Host;
use crate::json::Value;
use crate::output::exit::{self, CliResult, Exit};
use crate::output::table;
use crate::output::time::Timestamp;
use skep_control::model::{CLOCK_LABEL, CLOCK_UNSET, WORKER_ACCESS_LABEL, WorkerAccess};

/// The default port for traffic between nodes.
const PORT: u16 = 2377;
/// The agent's default data directory.
const DEFAULT_DATA_DIR: &str = "/var/lib/skep";
/// The start of 2025, in seconds since 1970. This predates skep, so a clock that shows an earlier
/// time was never set.
const EARLIEST_VALID_TIME: i64 = 1_735_689_600;
/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Severity {
    Pass,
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
    fn add(&mut self, severity: Severity, subject: &str, text: &str) {
        let label = match severity {
            Severity::Pass => "ok",
            Severity::Warning => "warning",
            Severity::Problem => "problem",
        };
        // A tab or newline would start another column or finding.
        let text = text.replace(['\n', '\t'], " ");
        self.text += &format!("{label}\t{subject}\t{text}\n");
        self.has_problem |= severity == Severity::Problem;
    }
}

pub(super) fn run(inv: &Invocation) -> CliResult {
    let mut findings = Findings::default();
    let host = inv.client.host();
    let is_local = matches!(host, Host::Unix(_));
    let info = inv.client.get("/info");
    let mut is_disk_reported = false;
    match &info {
        Ok(info) => {
            let version = info.text("ServerVersion");
            findings.add(Severity::Pass, "agent", &format!("{version} at {host}"));
            for warning in info.strings("Warnings") {
                match warning.strip_prefix(skep_base::error::DISK_WARNING) {
                    Some(text) => {
                        findings.add(Severity::Problem, "disk", text);
                        is_disk_reported = true;
                    }
                    None => findings.add(
                        Severity::Warning,
                        "agent",
                        warning.trim_start_matches("WARNING: "),
                    ),
                }
            }
            check_clock(&mut findings, info.text("SystemTime"));
            check_swarm(&mut findings, info);
            if info.text("Swarm.LocalNodeState") == "active" {
                match inv.client.get("/nodes") {
                    Ok(nodes) => {
                        check_nodes(&mut findings, nodes.elements());
                        check_node_clocks(&mut findings, nodes.elements());
                        check_worker_access(&mut findings, info, nodes.elements());
                    }
                    Err(error) => {
                        findings.add(Severity::Problem, "swarm", &error.to_string());
                        // This endpoint works without a leader.
                        if let Ok(peers) = inv.client.get("/skep/v1/nodes") {
                            let managers = info.list("Swarm.RemoteManagers");
                            check_managers(&mut findings, managers, peers.elements());
                        }
                    }
                }
            }
        }
        Err(error) => report_unreachable_agent(&mut findings, error, is_local),
    }
    if is_local {
        let data_dir = info
            .as_ref()
            .map_or(DEFAULT_DATA_DIR, |info| info.text("DockerRootDir"));
        machine::check(&mut findings, Some(data_dir).filter(|_| !is_disk_reported));
    }
    exit::print(&table::align(&findings.text, 0, 2))?;
    match findings.has_problem {
        true => Err(Exit::quiet(1)),
        false => Ok(()),
    }
}

/// Reports that the agent is unreachable, with the likely cause and fix.
fn report_unreachable_agent(findings: &mut Findings, error: &RequestError, is_local: bool) {
    let remedy = match error.kind == crate::client::RequestErrorKind::PermissionDenied {
        true => ": be root, or a member of the group docker",
        false => {
            " Start the agent with `systemctl start skep` or, as root, `skep agent`; `journalctl -u skep` shows why it exited"
        }
    };
    findings.add(Severity::Problem, "agent", &format!("{error}{remedy}"));
    let in_use = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT))
        .is_err_and(|e| e.kind() == ErrorKind::AddrInUse);
    if is_local && in_use {
        let text = format!(
            "UDP port {PORT} is taken: by an agent with another socket (name it by -H), or by what `ss -ulpn` names"
        );
        findings.add(Severity::Warning, "port", &text);
    }
}

fn check_clock(findings: &mut Findings, time: &str) {
    match Timestamp::parse(time) {
        Some(timestamp) if timestamp.seconds < EARLIEST_VALID_TIME => {
            let text = format!(
                "it is not {time}: jobs with a schedule wait until the clock is set, by NTP or `date -s`"
            );
            findings.add(Severity::Warning, "clock", &text);
        }
        Some(_) => {
            let seconds = time.split(['.', 'Z']).next().unwrap_or(time);
            findings.add(Severity::Pass, "clock", &format!("{seconds} UTC"));
        }
        None => {}
    }
}

/// Checks the node's swarm membership state.
fn check_swarm(findings: &mut Findings, info: &Value) {
    let error = info.text("Swarm.Error");
    match info.text("Swarm.LocalNodeState") {
        "active" => {}
        "inactive" if error.is_empty() => findings.add(
            Severity::Pass,
            "swarm",
            "in none: `swarm init` makes one, `swarm join` enters one",
        ),
        "locked" => findings.add(
            Severity::Problem,
            "swarm",
            "locked since the agent started: run `swarm unlock` and enter the unlock key",
        ),
        "pending" => {
            let managers = info.list("Swarm.RemoteManagers").iter();
            let managers: Vec<&str> = managers.map(|manager| manager.text("Addr")).collect();
            let mut text = format!(
                "no manager has admitted this node yet: check that one is running and \
                 reachable over UDP at {}.",
                managers.join(", ")
            );
            if !error.is_empty() {
                text += &format!(" The last attempt failed: {error}");
            }
            findings.add(Severity::Problem, "swarm", &text);
        }
        _ => findings.add(Severity::Problem, "swarm", error),
    }
}

/// Checks the state of each node, and warns about an even number of managers.
fn check_nodes(findings: &mut Findings, nodes: &[Value]) {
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
                findings.add(Severity::Problem, "node", &text);
            }
            "ready" => {}
            "unknown" => {
                let text = match node.text("Status.Message") {
                    "" => format!("{name} at {addr} was not heard of yet"),
                    reason => format!("{name} at {addr}: {reason}"),
                };
                findings.add(Severity::Warning, "node", &text);
            }
            state => {
                let text = format!(
                    "{name} at {addr} is {state}: check that it is running and that UDP \
                     traffic to and from its port {PORT} is allowed"
                );
                findings.add(Severity::Problem, "node", &text);
            }
        }
    }
    let text = format!("nodes: {}, managers: {managers}", nodes.len());
    findings.add(Severity::Pass, "swarm", &text);
    if managers > 0 && managers % 2 == 0 {
        let text = format!(
            "{managers} managers tolerate no more failures than {}: use `node promote` or \
             `node demote` to get an odd number",
            managers - 1
        );
        findings.add(Severity::Warning, "swarm", &text);
    }
}

/// Warns about nodes whose clocks were restored from disk but never set.
fn check_node_clocks(findings: &mut Findings, nodes: &[Value]) {
    for node in nodes {
        if label(node, "Description.Engine.Labels", CLOCK_LABEL) == CLOCK_UNSET {
            let name = node.text("Description.Hostname");
            let text = format!(
                "{name} has the time of its last shutdown, which may be long ago: set its clock, by NTP or `date -s`"
            );
            findings.add(Severity::Warning, "clock", &text);
        }
    }
}

/// Reports the worker access level. Only managers know this setting.
fn check_worker_access(findings: &mut Findings, info: &Value, nodes: &[Value]) {
    if !info.bool("Swarm.ControlAvailable") {
        return;
    }
    let access = label(info, "Swarm.Cluster.Spec.Labels", WORKER_ACCESS_LABEL);
    if !access.is_empty() && access != WorkerAccess::Full.as_str() {
        return findings.add(
            Severity::Pass,
            "access",
            &format!("worker access is {access}"),
        );
    }
    let has_workers = nodes.iter().any(|node| node.text("Spec.Role") == "worker");
    let severity = if has_workers {
        Severity::Warning
    } else {
        Severity::Pass
    };
    let text = "worker access is full: any worker, and anyone with the worker token, can run privileged containers on every node; `swarm update --worker-access read` or `none` ends that";
    findings.add(severity, "access", text);
}

/// Returns the label `key` from the map at `path`. Label keys contain dots, so they cannot be part
/// of a path.
fn label<'a>(object: &'a Value, path: &str, key: &str) -> &'a str {
    object.at(path).get(key).map_or("", Value::str)
}

/// Reports the unreachable managers of a swarm without a leader, and how to recover.
fn check_managers(findings: &mut Findings, managers: &[Value], peers: &[Value]) {
    let mut lost = 0;
    for manager in managers {
        let id = manager.text("NodeID");
        let node = peers.iter().find(|node| node.text("ID") == id);
        if node.is_some_and(|node| node.bool("Up")) {
            continue;
        }
        let name = node.map_or(id, |node| node.text("Hostname"));
        let addr = manager.text("Addr");
        let text = format!(
            "manager {name} does not answer: is it on, and does UDP get through to {addr} and back?"
        );
        findings.add(Severity::Problem, "node", &text);
        lost += 1;
    }
    // If this node is only isolated, forcing a new cluster would create a second swarm.
    if lost > 0 && peers.iter().filter(|node| node.bool("Up")).count() <= 1 {
        let text = "no other node answers: look at this machine's own network first";
        findings.add(Severity::Warning, "network", text);
    }
    // A surviving majority soon elects a leader without help.
    if lost > 0 && lost * 2 >= managers.len() {
        let text =
            "if they never come back: `swarm init --force-new-cluster` on one manager that is left";
        findings.add(Severity::Warning, "swarm", text);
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
        let mut findings = Findings::default();
        check_nodes(
            &mut findings,
            &[node("a", "manager", "ready"), node("b", "worker", "ready")],
        );
        assert_eq!(findings.text, "ok\tswarm\tnodes: 2, managers: 1\n");
        check_nodes(
            &mut findings,
            &[node("a", "manager", "ready"), node("b", "manager", "down")],
        );
        assert!(findings.has_problem);
        assert!(
            findings
                .text
                .contains("problem\tnode\tb at 10.0.0.1 is down")
        );
        assert!(findings.text.contains("warning\tswarm\t2 managers"));
        let mut silent = node("c", "worker", "unknown");
        silent.set(
            "Status",
            json!({"State": "unknown", "Addr": "10.0.0.1", "Message": "mute"}),
        );
        check_nodes(&mut findings, &[silent]);
        assert!(findings.text.contains("warning\tnode\tc at 10.0.0.1: mute"));
    }

    #[test]
    fn unreachable_managers_are_reported_with_recovery_advice() {
        let manager = |id: &str| Value::from(json!({"NodeID": id, "Addr": "10.0.0.1:2377"}));
        let peers = |id: &str, is_up: bool| {
            Value::from(json!({"ID": id, "Hostname": format!("pi-{id}"), "Up": is_up}))
        };
        let all = [manager("a"), manager("b"), manager("c")];
        let mut findings = Findings::default();
        check_managers(&mut findings, &all[..1], &[peers("a", true)]);
        assert_eq!(findings.text, "");
        let most = [peers("a", true), peers("b", false), peers("c", true)];
        check_managers(&mut findings, &all, &most);
        assert!(
            findings.text.contains("node\tmanager pi-b "),
            "{}",
            findings.text
        );
        assert!(!findings.text.contains("--force-new-cluster"), "they elect");
        check_managers(&mut findings, &all, &[peers("a", true), peers("b", false)]);
        assert!(
            findings.text.contains("node\tmanager pi-b "),
            "{}",
            findings.text
        );
        assert!(
            findings.text.contains("node\tmanager c "),
            "{}",
            findings.text
        );
        assert!(
            findings.text.contains("--force-new-cluster"),
            "{}",
            findings.text
        );
        let own_network = "warning\tnetwork\tno other node answers";
        assert!(findings.text.contains(own_network), "{}", findings.text);
        let mut findings = Findings::default();
        let others = [peers("a", true), peers("b", false), peers("d", true)];
        check_managers(&mut findings, &all, &others);
        assert!(!findings.text.contains(own_network), "{}", findings.text);
    }

    #[test]
    fn a_node_with_a_restored_clock_is_reported() {
        let node = |name: &str, labels| {
            Value::from(json!({"Description": {"Hostname": name, "Engine": {"Labels": labels}}}))
        };
        let mut findings = Findings::default();
        check_node_clocks(
            &mut findings,
            &[
                node("a", json!({})),
                node("b", json!({"skep.clock": "unset"})),
            ],
        );
        assert!(
            findings
                .text
                .starts_with("warning\tclock\tb has the time of its last shutdown")
        );
        assert_eq!(findings.text.lines().count(), 1);
    }

    #[test]
    fn a_clock_in_1970_is_a_warning() {
        let mut findings = Findings::default();
        check_clock(&mut findings, "1970-01-01T00:02:11.5Z");
        check_clock(&mut findings, "2026-03-01T10:00:00Z");
        let states: Vec<&str> = findings
            .text
            .lines()
            .filter_map(|line| line.split('\t').next())
            .collect();
        assert_eq!(states, ["warning", "ok"]);
    }
}
