//! How boards find their own fleet among other fleets, false responses and second founders.

use super::*;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use simple_dns::rdata::{PTR, RData, SRV};
use simple_dns::{CLASS, Name, Packet, ResourceRecord};
use skep_tests::{Fleet, Lan};
use std::net::UdpSocket;
use std::os::fd::AsFd as _;
use std::sync::Arc;

const SECOND_COPY: &str = "second copy of the founder's card";

fn bare_fleet() -> Fleet {
    let fleet = Fleet::prepare();
    fleet.init(&[]).ok();
    fleet
}

/// Opens a UDP socket in the network namespace of a running node.
fn socket_on(node: &Node) -> UdpSocket {
    let netns = fs::File::open(format!("/proc/{}/ns/net", node.agent_pid())).unwrap();
    let address = node.address();
    let open = move || {
        move_into_link_name_space(netns.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
        UdpSocket::bind((address, 0)).unwrap()
    };
    let socket = std::thread::spawn(open).join().unwrap();
    socket.set_nonblocking(true).unwrap();
    socket
}

/// Builds the mDNS response of a manager whose CA has this digest.
fn response(digest: &str, port: u16) -> Vec<u8> {
    let service = format!("{digest}._sub._skep._udp.local");
    let target = Name::new("mock._skep._udp.local").unwrap();
    let srv = SRV {
        priority: 0,
        weight: 0,
        port,
        target: target.clone(),
    };
    let mut packet = Packet::new_reply(0);
    for (name, data) in [
        (
            Name::new(&service).unwrap(),
            RData::PTR(PTR(target.clone())),
        ),
        (target, RData::SRV(srv)),
    ] {
        packet
            .answers
            .push(ResourceRecord::new(name, CLASS::IN, 120, data));
    }
    packet.build_bytes_vec().unwrap()
}

#[test]
fn two_fleets_on_one_lan_stay_apart_despite_false_responses() {
    let ours = bare_fleet();
    let theirs = bare_fleet();
    let lan = Arc::new(Lan::new());
    let [mut founder, mut member] = ["founder", "member"].map(|it| ours.flash(&lan, it));
    let mut others = ["founder", "member"].map(|it| theirs.flash(&lan, it));
    edit_settings(&member, |text| text + "log-level = \"debug\"\n");
    member.boot();
    others.iter_mut().for_each(Node::boot);
    let their_names = wait_for_nodes(&others[0], 2);

    // A mock claims that our managers are at the other fleet's port, and at one that stays silent.
    let token = fs::read_to_string(ours.path("member/join-token")).unwrap();
    let digest = token.split('-').nth(2).unwrap();
    let mock = socket_on(&others[0]);
    let respond = || {
        for port in [2377, mock.local_addr().unwrap().port()] {
            mock.send_to(&response(digest, port), ("224.0.0.251", 5353))
                .unwrap();
        }
    };
    // The handshake ends at the certificate, and the token would follow the handshake.
    wait("the member has rejected the other fleet's manager", || {
        respond();
        member.log().contains("remote CA does not match")
    });
    assert!(
        mock.recv(&mut [0; 1500]).is_ok(),
        "the silent port was tried"
    );
    assert_eq!(swarm_state(&member), "inactive");

    founder.boot();
    wait("the member has joined", || {
        respond();
        swarm_state(&member) == "active"
    });
    assert!(wait_for_nodes(&founder, 2).contains(&info(&member, "{{.Name}}")));
    assert_eq!(wait_for_nodes(&others[0], 2), their_names);
    for node in others.iter().chain([&founder]) {
        assert_eq!(card_files(node), ["skep.toml"], "nothing is reported");
    }
}

#[test]
fn a_late_second_founder_joins_as_a_member_and_says_so() {
    let fleet = bare_fleet();
    let lan = Arc::new(Lan::new());
    let [mut first, mut second] = ["founder"; 2].map(|it| fleet.flash(&lan, it));
    first.boot();
    wait_for_nodes(&first, 1);
    second.boot();
    wait_for_report(&second, SECOND_COPY);
    wait_for_nodes(&first, 2);
    assert_eq!(info(&second, "{{.Swarm.ControlAvailable}}"), "false");
    assert_eq!(card_files(&second), ["skep-errors.txt", "skep.toml"]);
}

#[test]
fn founders_that_boot_together_both_report_the_other() {
    let fleet = bare_fleet();
    let lan = Arc::new(Lan::new());
    let mut founders = ["founder"; 2].map(|it| fleet.flash(&lan, it));
    // Otherwise the one that is a little later may hear the other in time, and join it.
    founders[0].drop_packets_from(&founders[1]);
    founders[1].drop_packets_from(&founders[0]);
    founders.iter_mut().for_each(Node::boot);
    founders.iter().for_each(|it| drop(wait_for_nodes(it, 1)));
    founders.iter().for_each(Node::accept_all_packets);
    for (node, other) in founders.iter().zip(founders.iter().rev()) {
        wait_for_report(node, SECOND_COPY);
        wait_for_report(node, &format!("at {}", other.address()));
    }
}

#[test]
fn a_member_beyond_mdns_uses_its_manager_addresses_and_reports_a_stale_token() {
    let fleet = bare_fleet();
    let lan = Arc::new(Lan::new());
    let mut founder = fleet.flash(&lan, "founder");
    let mut member = fleet.flash(&Arc::new(lan.behind_nat()), "member");
    edit_settings(&member, |text| {
        format!("manager-addresses = [\"{}\"]\n{text}", founder.address())
    });
    founder.boot();
    wait_for_nodes(&founder, 1);
    let rotated = founder.skep(&["swarm", "join-token", "--rotate", "-q", "worker"]);
    member.boot();
    wait_for_report(&member, "wrong or was rotated");

    member.power_cycle();
    fs::write(member.card().join("join-token"), rotated.ok()).unwrap();
    member.boot();
    wait_for_nodes(&founder, 2);
    wait("the report is gone", || {
        card_files(&member) == ["skep.toml"]
    });
}
