//! A street of boards: a bridge in a network namespace of its own.
//!
//! The bridge does not lie in the machine's own namespace, because what other
//! programs left there (a dropping FORWARD policy, bridge-nf-call-iptables)
//! would swallow frames between boards. The namespace has an address on it and
//! is where a test stands when it is "outside": a client, or the router. It may
//! be a router indeed, with another street behind it.

use crate::board::Board;
use crate::leftovers::{self, Name};
use crate::program::{Ran, run};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};

/// Addresses 10.77.0.2 (or fd77::2) upwards are boards'; the first is the
/// namespace itself.
const FIRST_HOST: u8 = 2;
const NET: u8 = 77;
/// The same behind a router.
const NET_BEHIND: u8 = 78;

/// What a router does for those behind it: they speak from its address.
const TRANSLATION: &str = "add table ip router; \
     add chain ip router out { type nat hook postrouting priority 100; }; \
     add rule ip router out oifname eth0 masquerade";

/// The table of what a board does not hear.
const DEAF: &str = "skep-test-deaf";

/// A bridge and whoever stands on it.
pub struct Lan {
    name: Name,
    next: AtomicU8,
    is_v6: bool,
    /// Of its addresses of IPv4, the second number.
    net: u8,
}

/// A place on the bridge.
pub(crate) struct Place {
    pub(crate) netns: String,
    pub(crate) address: IpAddr,
    number: u8,
}

impl Default for Lan {
    fn default() -> Self {
        Self::new()
    }
}

impl Lan {
    /// Makes the namespace and the bridge.
    pub fn new() -> Self {
        Self::of(false, NET)
    }

    /// A street in which nobody has an address of IPv4.
    pub fn of_v6() -> Self {
        Self::of(true, NET)
    }

    /// A street behind a router that stands in this one. Who is there reaches
    /// who is here, and is only answered.
    pub fn behind(&self) -> Self {
        let behind = Self::of(false, NET_BEHIND);
        self.wire(&self.place(&behind.name.netns()));
        let forward = "echo 1 > /proc/sys/net/ipv4/ip_forward";
        behind.run(&["sh", "-c", forward]).ok();
        behind.run(&["nft", TRANSLATION]).ok();
        behind
    }

    /// The router before this street forgets who spoke to whom, as one that
    /// starts anew: the kernel does when the interface goes down.
    pub fn forget_translations(&self) {
        for state in ["down", "up"] {
            ip(&["-n", &self.name.netns(), "link", "set", "eth0", state]);
        }
    }

    fn of(is_v6: bool, net: u8) -> Self {
        let name = leftovers::claim("lan");
        let netns = name.netns();
        ip(&["netns", "add", &netns]);
        ip(&["-n", &netns, "link", "set", "lo", "up"]);
        ip(&["-n", &netns, "link", "add", "br0", "type", "bridge"]);
        ip(&["-n", &netns, "link", "set", "br0", "up"]);
        let lan = Self {
            name,
            next: AtomicU8::new(FIRST_HOST),
            is_v6,
            net,
        };
        lan.widen(lan.host(1));
        lan
    }

    fn host(&self, number: u8) -> IpAddr {
        match self.is_v6 {
            true => Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, number.into()).into(),
            false => Ipv4Addr::new(10, self.net, 0, number).into(),
        }
    }

    /// The folder with the path `nsenter --net=` wants.
    pub fn netns_path(&self) -> PathBuf {
        netns_path(&self.name.netns())
    }

    /// Runs a program standing in the street.
    #[track_caller]
    pub fn run(&self, words: &[&str]) -> Ran {
        run(&mut self.command(words))
    }

    /// A command that runs in the LAN's network namespace.
    pub(crate) fn command(&self, words: &[&str]) -> Command {
        inside(&self.name.netns(), words)
    }

    /// Asks a URL from outside; the page is the output.
    #[track_caller]
    pub fn get(&self, url: &str) -> Ran {
        self.run(&["curl", "-sS", "--fail", "--max-time", "5", url])
    }

    /// Drops so many percent of the frames between boards from now on.
    pub fn set_loss(&self, percent: u8) {
        let rules = format!(
            "table bridge loss {{}}; flush table bridge loss; \
             table bridge loss {{ chain drops {{ type filter hook forward priority 0; \
             numgen random mod 100 < {percent} drop; }}; }}"
        );
        self.run(&["nft", &rules]).ok();
    }

    /// A new namespace on the bridge, for a board called `netns`.
    pub(crate) fn join(&self, netns: &str) -> Place {
        let place = self.place(netns);
        self.plug(&place);
        place
    }

    fn place(&self, netns: &str) -> Place {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        Place {
            netns: netns.to_owned(),
            address: self.host(number),
            number,
        }
    }

    /// Gives the street another subnet beside the one that it has: its router
    /// is `gateway`.
    pub fn widen(&self, gateway: impl Into<IpAddr>) {
        add_address(&self.name.netns(), gateway.into(), "br0");
    }

    /// Another address for `place`, as DHCP gives one; the subnet's first is
    /// its router.
    pub(crate) fn readdress(&self, place: &mut Place, address: IpAddr) {
        place.address = address;
        let board = &place.netns;
        let flush = ["-n", board, "addr", "flush", "dev", "eth0"];
        // What an interface gives itself is none of DHCP's.
        ip(&[&flush[..], &["scope", "global"]].concat());
        give_address(place);
    }

    /// Pulls the cable of `place`, or puts it back.
    pub(crate) fn set_cable(&self, place: &Place, is_in: bool) {
        let port = format!("p{}", place.number);
        let state = if is_in { "up" } else { "down" };
        ip(&["-n", &self.name.netns(), "link", "set", &port, state]);
    }

    /// Bytes that `place` has sent since its cable was plugged in.
    pub(crate) fn sent_bytes(&self, place: &Place) -> u64 {
        let port = format!("p{}", place.number);
        let street = self.name.netns();
        let show = ["-n", &street, "-s", "-j", "link", "show", &port];
        let shown = run(Command::new("ip").args(show));
        let shown: serde_json::Value = serde_json::from_str(shown.ok()).unwrap_or_default();
        // What the street's end of the cable receives.
        shown[0]["stats64"]["rx"]["bytes"].as_u64().unwrap_or(0)
    }

    /// Makes the namespace of `place` anew, as a reboot does.
    pub(crate) fn plug_again(&self, place: &Place) {
        leftovers::remove_netns(&place.netns);
        // The peer in the street goes with the namespace, but a moment later.
        let port = format!("p{}", place.number);
        crate::until("the old veth is gone", || {
            let street = self.name.netns();
            let show = run(Command::new("ip").args(["-n", &street, "link", "show", &port]));
            (show.code != 0).then_some(())
        });
        self.plug(place);
    }

    fn plug(&self, place: &Place) {
        ip(&["netns", "add", &place.netns]);
        ip(&["-n", &place.netns, "link", "set", "lo", "up"]);
        self.wire(place);
    }

    /// A cable from the bridge to a namespace that is there.
    fn wire(&self, place: &Place) {
        let street = self.name.netns();
        let port = format!("p{}", place.number);
        let board = &place.netns;
        ip(&[
            "-n", &street, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns",
            board,
        ]);
        ip(&["-n", &street, "link", "set", &port, "master", "br0", "up"]);
        ip(&["-n", board, "link", "set", "eth0", "up"]);
        give_address(place);
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        leftovers::remove_netns(&self.name.netns());
        self.name.release();
    }
}

/// A command that runs `words` in a network namespace. Not `ip netns exec`: it
/// mounts a fresh /sys, which hides every cgroup.
pub(crate) fn inside(netns: &str, words: &[&str]) -> Command {
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net={}", netns_path(netns).display()))
        .args(words);
    command
}

fn give_address(place: &Place) {
    let board = &place.netns;
    add_address(board, place.address, "eth0");
    let router: IpAddr = match place.address {
        IpAddr::V4(ip) => {
            let [a, b, c, _] = ip.octets();
            Ipv4Addr::new(a, b, c, 1).into()
        }
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & !0xffff | 1).into(),
    };
    let router = router.to_string();
    // One of IPv6 outlives the address that it was added with.
    ip(&["-n", board, "route", "replace", "default", "via", &router]);
}

fn add_address(netns: &str, address: IpAddr, interface: &str) {
    let (length, how): (u8, &[&str]) = match address {
        IpAddr::V4(_) => (24, &[]),
        // Else it could not be used for a second.
        IpAddr::V6(_) => (64, &["nodad"]),
    };
    let address = format!("{address}/{length}");
    let add = ["-n", netns, "addr", "add", &address, "dev", interface];
    ip(&[&add[..], how].concat());
}

fn netns_path(netns: &str) -> PathBuf {
    PathBuf::from("/run/netns").join(netns)
}

fn ip(words: &[&str]) {
    run(Command::new("ip").args(words)).ok();
}

impl Board {
    /// From now on this board hears nothing that `other` says; the other way
    /// goes on.
    pub fn turn_deaf_to(&self, other: &Self) {
        let address = other.address().to_string();
        self.run(&["nft", "add", "table", "ip", DEAF]).ok();
        let hook = "{ type filter hook prerouting priority -310; }";
        self.run(&["nft", "add", "chain", "ip", DEAF, "in", hook])
            .ok();
        let rule = ["nft", "add", "rule", "ip", DEAF, "in", "ip", "saddr"];
        self.run(&[&rule[..], &[&address, "drop"]].concat()).ok();
    }

    /// From now on its cable loses larger packets, and nobody is told.
    pub fn narrow_cable(&self, mtu: u32) {
        let (port, mtu) = (format!("p{}", self.place.number), mtu.to_string());
        let set = ["ip", "link", "set", &port, "mtu", &mtu];
        self.lan().run(&set).ok();
        // What the kernel hands over in one piece, to be cut up by a card, would
        // get through.
        let cut = ["ip", "link", "set", "eth0", "gso_max_segs", "1"];
        self.run(&cut).ok();
    }

    /// Drops all frames from and to this board for a while. Its link stays up.
    pub fn stall(&self, length: std::time::Duration) {
        let port = format!("p{}", self.place.number);
        let rules = format!(
            "table bridge {port} {{ chain stall {{ type filter hook forward priority 0; \
             iifname {port} drop; oifname {port} drop; }}; }}"
        );
        self.lan().run(&["nft", &rules]).ok();
        std::thread::sleep(length);
        self.lan()
            .run(&["nft", "delete", "table", "bridge", &port])
            .ok();
    }

    /// It hears everybody again.
    pub fn hear_all(&self) {
        self.run(&["nft", "delete", "table", "ip", DEAF]).ok();
    }
}
