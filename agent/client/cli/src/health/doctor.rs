//! Tests one node and its paths to the others, and adds the swarm's conditions.
//!
//! Most checks use the node's API. The local host is also inspected directly, which works when the
//! agent is down and covers what the agent cannot report. No other command does that, and `doctor`
//! does it only when the client connects through a Unix socket.

use super::findings::{Finding, Findings, Severity};
use super::nodes::{self, PORT};
use super::{addresses, advice, agent, conditions, credentials, data_path, images, machine};
use skep_client::host::Host;
use skep_client::{Client, RequestError};
use skep_console::time::Timestamp;
use skep_types::condition::Kind;
use skep_types::machine::NodeReport;
use skep_types::node::{GossipStatus, Node};
use skep_types::state::LocalNodeState;
use skep_types::system::{ManagerAddress, SwarmInfo};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};

/// The agent's default data directory.
#[cfg(target_os = "linux")]
const DEFAULT_DATA_DIR: &str = "/var/lib/skep";
/// The start of 2025, in seconds since 1970. This predates skep, so a clock that shows an earlier
/// time was never set.
const EARLIEST_VALID_TIME: i64 = 1_735_689_600;

#[cfg_attr(not(target_os = "linux"), allow(unused_variables, unused_assignments))]
pub(crate) fn diagnose(client: &Client) -> Findings {
    let mut findings = Findings::default();
    let host = client.host();
    let is_local =
        skep_console::sys::HAS_AGENT && matches!(host, Host::Unix(_)) && client.node().is_none();
    images::verify(&mut findings, client);
    let info = client.info_with_topics();
    let mut is_disk_reported = false;
    match &info {
        Ok(info) => {
            let version = &info.server_version;
            let place = if matches!(host, Host::Fleet(_)) || client.node().is_some() {
                format!("{host}, on {}", info.name)
            } else {
                host.to_string()
            };
            findings.add(Severity::Pass, "agent", &format!("{version} at {place}"));
            let warnings = agent::warnings(info);
            is_disk_reported = agent::check(&mut findings, &warnings);
            match crate::render::clock::describe_skew() {
                Some(skew) if !is_local => findings.add(Severity::Warning, "clock", &skew),
                _ => check_clock(&mut findings, &info.system_time),
            }
            if client.node().is_some() {
                match client.node_report(&info.swarm.node_id) {
                    Ok(report) => machine::check(&mut findings, &report.machine, is_disk_reported),
                    Err(error) => findings.add_unchecked("machine", &error),
                }
            }
            check_swarm(&mut findings, &info.swarm);
            if info.swarm.local_node_state == LocalNodeState::Active {
                check_members(&mut findings, client, &info.swarm);
            }
        }
        Err(error) if matches!(host, Host::Fleet(_)) || client.node().is_some() => {
            findings.add(Severity::Problem, "fleet", &error.message)
        }
        Err(error) => report_unreachable_agent(&mut findings, error, is_local),
    }
    #[cfg(target_os = "linux")]
    if is_local {
        let data_dir = info
            .as_ref()
            .map_or(DEFAULT_DATA_DIR, |info| &info.docker_root_dir);
        let facts = skep_base::machine::inspect(data_dir);
        machine::check(&mut findings, &facts, is_disk_reported);
    }
    findings
}

/// Returns the findings about one member of a swarm. `report` is `None` if the node has sent none.
pub(crate) fn examine(node: &Node, report: Option<&NodeReport>) -> Vec<Finding> {
    let mut findings = Findings::default();
    nodes::check_state(&mut findings, node);
    nodes::check_silence(&mut findings, node);
    nodes::check_clock(&mut findings, node);
    if let Some(report) = report {
        let version = &node.description.engine.engine_version;
        findings.add(Severity::Pass, "agent", version);
        let is_disk_reported = agent::check(&mut findings, &report.agent_warnings);
        check_clock(&mut findings, &report.system_time.to_string());
        machine::check(&mut findings, &report.machine, is_disk_reported);
    }
    findings.all
}

/// Reports that the agent is unreachable, with the likely cause and fix.
fn report_unreachable_agent(findings: &mut Findings, error: &RequestError, is_local: bool) {
    let remedy = if error.kind == skep_client::RequestErrorKind::PermissionDenied {
        ": be root, or a member of the group docker"
    } else {
        " Start the agent with `systemctl start skep` or, as root, `skep agent`; `journalctl -u skep` shows why it does not answer"
    };
    findings.add(Severity::Problem, "agent", &format!("{error}{remedy}"));
    let in_use = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT))
        .is_err_and(|e| e.kind() == ErrorKind::AddrInUse);
    if is_local && in_use {
        let text = format!(
            "UDP port {PORT} is in use, by an agent with another API socket (select it with -H) or by another program (see `ss -ulpn`)"
        );
        findings.add(Severity::Warning, "port", &text);
    }
}

fn check_clock(findings: &mut Findings, time: &str) {
    match Timestamp::parse(time) {
        Some(timestamp) if timestamp.seconds < EARLIEST_VALID_TIME => {
            let text = format!(
                "the clock is not set ({time}): scheduled jobs wait until NTP or `skep fleet set-clock` sets it"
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
fn check_swarm(findings: &mut Findings, swarm: &SwarmInfo) {
    let error = &swarm.error;
    match swarm.local_node_state {
        LocalNodeState::Active => {}
        LocalNodeState::Inactive if error.is_empty() => findings.add(
            Severity::Pass,
            "swarm",
            "not in a fleet: create one with `swarm init` or join one with `swarm join`",
        ),
        LocalNodeState::Locked => findings.add(
            Severity::Problem,
            "swarm",
            "locked since the agent started: run `swarm unlock` and enter the unlock key",
        ),
        LocalNodeState::Pending => {
            let managers = swarm.remote_managers.iter();
            let managers: Vec<&str> = managers.map(|manager| manager.addr.as_str()).collect();
            let mut text = format!(
                "no manager has admitted this board yet: check that one is running and \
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

/// Checks the nodes of an active swarm, or only its managers if no leader responds.
fn check_members(findings: &mut Findings, client: &Client, swarm: &SwarmInfo) {
    findings.node = swarm.node_id.to_string();
    conditions::check(findings, client);
    addresses::check(findings, client, Severity::Problem);
    match client.nodes() {
        Ok(nodes) => {
            advice::check(findings, client, swarm, &nodes);
            for node in &nodes {
                nodes::check_clock(findings, node);
            }
            // The manager that is reached would test its own paths, and not the chosen node's.
            if client.node().is_none() {
                data_path::check(findings, client, swarm, &nodes);
            }
            images::check_copies(findings, client, nodes.len());
            // By itself, the leader searches only the packed files that it has.
            credentials::check(findings, client);
        }
        Err(error) => {
            // This endpoint works without a leader, and on every worker.
            let peers = client.gossip_statuses();
            if error.status == Some(403) {
                return name_managers(findings, swarm, &peers.unwrap_or_default());
            }
            findings.add(Severity::Problem, "swarm", &error.to_string());
            if let Ok(peers) = peers {
                check_managers(findings, &swarm.remote_managers, &peers);
            }
        }
    }
}

/// Reports a worker that reaches the leader, but may not read the swarm.
fn name_managers(findings: &mut Findings, swarm: &SwarmInfo, peers: &[GossipStatus]) {
    let names = swarm.remote_managers.iter().map(|manager| {
        let peer = peers.iter().find(|it| it.id.as_str() == manager.node_id);
        format!(
            "{} at {}",
            peer.map_or(&manager.node_id, |it| &it.hostname),
            manager.addr
        )
    });
    let text = format!(
        "this worker reaches the leader. To check the whole fleet, run `doctor` on a manager: {}",
        names.collect::<Vec<_>>().join(", ")
    );
    findings.add(Severity::Pass, "swarm", &text);
}

/// Reports the unreachable managers of a swarm without a leader, and how to recover.
fn check_managers(findings: &mut Findings, managers: &[ManagerAddress], peers: &[GossipStatus]) {
    let mut lost = 0;
    for manager in managers {
        let id = &manager.node_id;
        let node = peers.iter().find(|node| node.id.as_str() == id);
        if node.is_some_and(|node| node.up) {
            continue;
        }
        let name = node.map_or(id, |node| &node.hostname);
        let addr = &manager.addr;
        let text = format!(
            "manager {name} does not answer: check that it is running and that UDP traffic to and from {addr} is allowed"
        );
        if !findings.has(Kind::NodeDown, id) {
            findings.add(Severity::Problem, "node", &text);
        }
        lost += 1;
    }
    // If this node is only isolated, forcing a new cluster would create a second swarm.
    if lost > 0 && peers.iter().filter(|node| node.up).count() <= 1 {
        let text = "no other board answers: check this machine's own network first";
        findings.add(Severity::Warning, "network", text);
    }
    // A surviving majority soon elects a leader without help.
    let is_advised = findings.has_any(Kind::NoQuorum);
    if lost > 0 && lost * 2 >= managers.len() && !is_advised {
        let text = "if those managers are permanently lost, run `skep --node NODE swarm init --force-new-cluster` for one remaining manager";
        findings.add(Severity::Warning, "swarm", text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn decode<T: serde::de::DeserializeOwned>(body: serde_json::Value) -> T {
        skep_types::decode(body).unwrap()
    }

    #[test]
    fn unreachable_managers_are_reported_with_recovery_advice() {
        let manager = |id: &str| decode(json!({"NodeID": id, "Addr": "10.0.0.1:2377"}));
        let peers = |id: &str, is_up: bool| {
            decode(json!({"ID": id, "Hostname": format!("pi-{id}"), "Up": is_up}))
        };
        let all = [manager("a"), manager("b"), manager("c")];
        let mut findings = Findings::default();
        check_managers(&mut findings, &all[..1], &[peers("a", true)]);
        assert_eq!(findings.rows(), "");
        let most = [peers("a", true), peers("b", false), peers("c", true)];
        check_managers(&mut findings, &all, &most);
        assert!(
            findings.rows().contains("node\tmanager pi-b "),
            "{}",
            findings.rows()
        );
        assert!(
            !findings.rows().contains("--force-new-cluster"),
            "they elect"
        );
        check_managers(&mut findings, &all, &[peers("a", true), peers("b", false)]);
        assert!(
            findings.rows().contains("node\tmanager pi-b "),
            "{}",
            findings.rows()
        );
        assert!(
            findings.rows().contains("node\tmanager c "),
            "{}",
            findings.rows()
        );
        assert!(
            findings.rows().contains("--force-new-cluster"),
            "{}",
            findings.rows()
        );
        let own_network = "warning\tnetwork\tno other board answers";
        assert!(findings.rows().contains(own_network), "{}", findings.rows());
        let mut findings = Findings::default();
        let others = [peers("a", true), peers("b", false), peers("d", true)];
        check_managers(&mut findings, &all, &others);
        assert!(
            !findings.rows().contains(own_network),
            "{}",
            findings.rows()
        );
    }

    #[test]
    fn a_member_is_judged_by_its_status_and_its_clock() {
        for (state, message, clock, expected) in [
            ("ready", "", "set", None),
            (
                "down",
                "",
                "set",
                Some((Severity::Problem, "b at 10.0.0.1 is down")),
            ),
            (
                "unknown",
                "mute",
                "set",
                Some((Severity::Warning, "b at 10.0.0.1: mute")),
            ),
            (
                "ready",
                "",
                "unset",
                Some((Severity::Warning, "b has the time of its last shutdown")),
            ),
        ] {
            let node = decode(json!({
                "Description": {"Hostname": "b", "Engine": {"Labels": {"skep.clock": clock}}},
                "Status": {"State": state, "Message": message, "Addr": "10.0.0.1"},
            }));
            let found = examine(&node, None);
            assert_eq!(found.len(), usize::from(expected.is_some()), "{found:?}");
            if let Some((severity, start)) = expected {
                assert_eq!(found[0].severity, severity);
                assert!(found[0].text.starts_with(start), "{found:?}");
            }
        }
    }

    #[test]
    fn a_clock_in_1970_is_a_warning() {
        let mut findings = Findings::default();
        check_clock(&mut findings, "1970-01-01T00:02:11.5Z");
        check_clock(&mut findings, "2026-03-01T10:00:00Z");
        let severities: Vec<Severity> = findings
            .all
            .iter()
            .map(|finding| finding.severity)
            .collect();
        assert_eq!(severities, [Severity::Warning, Severity::Pass]);
    }
}
