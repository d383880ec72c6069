//! The agent follows its host's leases, links and name, and `doctor` tests the resulting data path.

use super::address_change::wait_for_address;
use crate::fleet::wait_for_nodes;
use skep_tests::{Cluster, Fleet, Lan, Node, run, until};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// Longer than the agent's poll of its addresses.
const OUTAGE: Duration = Duration::from_secs(7);

fn wait_for_data_path(node: &Node) {
    until("doctor passes the data path", || {
        let report = node.skep(&["doctor"]).out;
        report
            .contains("VXLAN works both ways with 1 of 1")
            .then_some(())
    });
}

#[test]
fn a_second_uplink_does_not_replace_a_lease_and_is_left_if_it_was_stored() {
    let mut cluster = Cluster::start(1, 1);
    let worker = &mut cluster[1];
    let modem = worker.add_interface("wwan0", &Arc::new(Lan::with_subnet([192, 168, 8])), 50);
    worker.link_up("wwan0");
    worker.lease("wwan0");
    worker.drop_lease("eth0");
    std::thread::sleep(OUTAGE);
    worker.lease("eth0");
    assert!(!worker.log().contains("advertise address changed"));

    worker.stop_agent();
    for name in ["place", "member"] {
        let mut record = worker.read_record(name);
        record["addr"] = format!("{modem}:2377").into();
        record.as_object_mut().unwrap().remove("follow");
        worker.write_record(name, &record);
    }
    worker.start_agent();
    let corrected = format!("advertise address changed to {}", worker.address());
    until("the address is corrected", || {
        worker.log().contains(&corrected).then_some(())
    });
    wait_for_address(&cluster, 1);
    wait_for_data_path(&cluster[0]);
}

#[test]
fn a_lone_manager_hears_queries_on_a_late_link() {
    let lan = Arc::new(Lan::new());
    let fleet = Fleet::prepare();
    fleet.init(&[]).ok();
    let mut founder = fleet.flash(&lan, "founder");
    founder.boot();
    wait_for_nodes(&founder, 1);
    // Without its card, it sends no queries of its own.
    founder.set_flags(&[]);
    founder.reboot();
    wait_for_nodes(&founder, 1);
    let late = Arc::new(Lan::with_subnet([192, 168, 8]));
    founder.add_interface("eth1", &late, 200);
    founder.link_up("eth1");
    founder.lease("eth1");
    let mut member = fleet.flash(&late, "member");
    member.boot();
    until("the member joins", || {
        (member.info("{{.Swarm.LocalNodeState}}") == "active").then_some(())
    });
}

#[test]
fn a_node_takes_its_hosts_new_name() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    node.boot();
    node.skep(&["swarm", "init"]).ok();
    let uts = format!("/proc/{}/ns/uts", node.agent_pid());
    let [nodes, own] = [&uts, "/proc/self/ns/uts"].map(|it| std::fs::read_link(it).unwrap());
    assert_ne!(nodes, own, "this would rename the machine");
    run(Command::new("nsenter").args([&format!("--uts={uts}"), "hostname", "two"])).ok();
    until("the swarm has the new name", || {
        (wait_for_nodes(&node, 1) == ["two"]).then_some(())
    });
    assert_eq!(node.info("{{.Name}}"), "two");
}

#[test]
fn doctor_names_the_node_that_vxlan_does_not_reach() {
    for lan in [Lan::new(), Lan::new_v6()] {
        let cluster = Cluster::start_in(lan, 1, 1);
        (0..2).for_each(|number| wait_for_data_path(&cluster[number]));
        let block = "add table inet wall; \
            add chain inet wall in { type filter hook input priority 0; }; \
            add rule inet wall in udp dport 4789 drop";
        cluster[1].run(&["nft", block]).ok();
        for (number, text) in [
            (0, "this node does not reach n1"),
            (1, "n0 does not reach this node"),
        ] {
            let report = until(text, || {
                Some(cluster[number].skep(&["doctor"])).filter(|it| it.out.contains(text))
            });
            assert_eq!(
                report.exits(1).out.matches("allow UDP port 4789").count(),
                1
            );
        }
    }
}
