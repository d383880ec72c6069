//! A test LAN: a bridge in its own network namespace.
//!
//! The bridge is not in the host's namespace, because settings left there by other programs (a DROP
//! policy on FORWARD, bridge-nf-call-iptables) would drop frames between nodes. The namespace has
//! its own address on the bridge. Tests use it as the "outside", as either a client or the gateway.
//! It can also act as a NAT router between two LANs.

use crate::cleanup::{self, ResourceName};
use crate::node::Node;
use crate::program::{CmdOutput, run};
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};

/// Nodes get addresses from 10.77.0.2 (or fd77::2) upward. The first address belongs to the LAN's
/// own namespace.
const FIRST_HOST: u8 = 2;
const NET: [u8; 3] = [10, 77, 0];
/// The subnet of a LAN behind a NAT router.
const NAT_NET: [u8; 3] = [10, 78, 0];

/// The interface that every node has.
pub(crate) const ETH0: &str = "eth0";
/// The metric that NetworkManager gives to the routes of an Ethernet interface.
const ETHERNET_METRIC: u32 = 100;

/// nftables rules of the NAT router.
const NAT_RULES: &str = "add table ip router; \
     add chain ip router out { type nat hook postrouting priority 100; }; \
     add rule ip router out oifname eth0 masquerade";

/// Name of the nftables table that drops packets from selected nodes.
const DROP_TABLE: &str = "skep-test-deaf";

/// A bridge that connects test nodes.
pub struct Lan {
    name: ResourceName,
    next: AtomicU8,
    is_v6: bool,
    /// The first three octets of the LAN's IPv4 addresses.
    net: [u8; 3],
}

/// A node's attachment to the bridge.
#[derive(Clone)]
pub(crate) struct BridgePort {
    pub(crate) netns: String,
    pub(crate) address: IpAddr,
    /// The name of the node's end of the veth pair.
    pub(crate) interface: String,
    /// The metric of the interface's routes.
    pub(crate) metric: u32,
    number: u8,
}

impl BridgePort {
    /// Sets the node's end of the link up or down.
    pub(crate) fn set_up(&self, is_up: bool) {
        let state = if is_up { "up" } else { "down" };
        self.ip(&["link", "set", &self.interface, state]);
    }

    /// Adds the address, and with it the route to its subnet.
    pub(crate) fn add_address(&self) {
        add_address(&self.netns, self.address, &self.interface, self.metric);
    }

    /// Adds the address, and a default route through the first address of its subnet.
    pub(crate) fn lease(&self) {
        self.add_address();
        let router: IpAddr = match self.address {
            IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() & !0xff | 1).into(),
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & !0xffff | 1).into(),
        };
        let router = router.to_string();
        let metric = self.metric.to_string();
        let route = ["route", "append", "default", "via", &router];
        self.ip(&[&route[..], &["dev", &self.interface, "metric", &metric]].concat());
    }

    /// Removes the addresses and routes, except link-local ones, which DHCP does not manage.
    pub(crate) fn drop_lease(&self) {
        self.ip(&["addr", "flush", "dev", &self.interface, "scope", "global"]);
        // An IPv6 route outlives the address that it was added with.
        if self.address.is_ipv6() {
            self.ip(&["-6", "route", "flush", "default", "dev", &self.interface]);
        }
    }

    fn ip(&self, args: &[&str]) {
        ip(&[&["-n", &self.netns][..], args].concat());
    }
}

impl Default for Lan {
    fn default() -> Self {
        Self::new()
    }
}

impl Lan {
    /// Creates the namespace and the bridge.
    pub fn new() -> Self {
        Self::create(false, NET)
    }

    /// Creates a LAN on the /24 that starts with these octets.
    pub fn with_subnet(net: [u8; 3]) -> Self {
        Self::create(false, net)
    }

    /// Creates an IPv6-only LAN.
    pub fn new_v6() -> Self {
        Self::create(true, NET)
    }

    /// Creates a LAN behind a NAT router on this one. Its nodes can connect to this LAN, but
    /// receive only replies.
    pub fn behind_nat(&self) -> Self {
        self.behind_nat_with_subnet(NAT_NET)
    }

    /// Like `behind_nat`, with these first three octets.
    pub fn behind_nat_with_subnet(&self, net: [u8; 3]) -> Self {
        let nat_lan = Self::create(false, net);
        self.connect_veth(&self.allocate_port(&nat_lan.name.netns()));
        let forward = "echo 1 > /proc/sys/net/ipv4/ip_forward";
        nat_lan.run(&["sh", "-c", forward]).ok();
        nat_lan.run(&["nft", NAT_RULES]).ok();
        nat_lan
    }

    /// Flushes the NAT state of this LAN's router, as a router restart would. The kernel does so
    /// when the interface goes down.
    pub fn flush_nat(&self) {
        for state in ["down", "up"] {
            ip(&["-n", &self.name.netns(), "link", "set", "eth0", state]);
        }
    }

    fn create(is_v6: bool, net: [u8; 3]) -> Self {
        let name = cleanup::claim("lan");
        let netns = name.netns();
        ip(&["netns", "add", &netns]);
        ip(&["-n", &netns, "link", "set", "lo", "up"]);
        ip(&["-n", &netns, "link", "add", "br0", "type", "bridge"]);
        // A bridge would take the address of a port, and lose it with that node. Its other nodes would
        // then miss their gateway for half a minute.
        let random = RandomState::new().hash_one(&netns).to_be_bytes();
        let octets = random[..5].iter().map(|octet| format!(":{octet:02x}"));
        let mac = format!("06{}", octets.collect::<String>());
        ip(&["-n", &netns, "link", "set", "br0", "address", &mac]);
        ip(&["-n", &netns, "link", "set", "br0", "up"]);
        let lan = Self {
            name,
            next: AtomicU8::new(FIRST_HOST),
            is_v6,
            net,
        };
        lan.add_subnet(lan.host(1));
        lan
    }

    fn host(&self, number: u8) -> IpAddr {
        let [a, b, c] = self.net;
        if self.is_v6 {
            Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, number.into()).into()
        } else {
            Ipv4Addr::new(a, b, c, number).into()
        }
    }

    /// Returns the namespace's path for `nsenter --net=`.
    pub fn netns_path(&self) -> PathBuf {
        netns_path(&self.name.netns())
    }

    /// Runs a program in the LAN's network namespace.
    #[track_caller]
    pub fn run(&self, args: &[&str]) -> CmdOutput {
        run(&mut self.command(args))
    }

    /// A command that runs in the LAN's network namespace.
    pub fn command(&self, args: &[&str]) -> Command {
        netns_command(&self.name.netns(), args)
    }

    /// Fetches a URL from the LAN's namespace. The output is the response body.
    #[track_caller]
    pub fn get(&self, url: &str) -> CmdOutput {
        self.run(&["curl", "-sS", "--fail", "--max-time", "5", url])
    }

    /// Drops `percent` percent of the frames between nodes from now on.
    pub fn set_loss(&self, percent: u8) {
        let rules = format!(
            "table bridge loss {{}}; flush table bridge loss; \
             table bridge loss {{ chain drops {{ type filter hook forward priority 0; \
             numgen random mod 100 < {percent} drop; }}; }}"
        );
        self.run(&["nft", &rules]).ok();
    }

    /// Creates the namespace `netns` and attaches it to the bridge.
    pub(crate) fn join(&self, netns: &str) -> BridgePort {
        let endpoint = self.allocate_port(netns);
        self.create_netns(&endpoint);
        endpoint
    }

    pub(crate) fn allocate_port(&self, netns: &str) -> BridgePort {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        BridgePort {
            netns: netns.to_owned(),
            address: self.host(number),
            interface: ETH0.to_owned(),
            metric: ETHERNET_METRIC,
            number,
        }
    }

    /// Adds another subnet to the LAN, with `gateway` as its router.
    pub fn add_subnet(&self, gateway: impl Into<IpAddr>) {
        add_address(&self.name.netns(), gateway.into(), "br0", 0);
    }

    /// Sets a node's bridge port up or down.
    pub(crate) fn set_link(&self, endpoint: &BridgePort, is_up: bool) {
        let port = format!("p{}", endpoint.number);
        let state = if is_up { "up" } else { "down" };
        ip(&["-n", &self.name.netns(), "link", "set", &port, state]);
    }

    /// Returns the number of bytes that a node has sent since its veth was created.
    pub(crate) fn sent_bytes(&self, endpoint: &BridgePort) -> u64 {
        let port = format!("p{}", endpoint.number);
        let lan_netns = self.name.netns();
        let show = ["-n", &lan_netns, "-s", "-j", "link", "show", &port];
        let shown = run(Command::new("ip").args(show));
        let shown: serde_json::Value = serde_json::from_str(shown.ok()).unwrap_or_default();
        // The node's sent bytes are the bridge port's received bytes.
        shown[0]["stats64"]["rx"]["bytes"].as_u64().unwrap_or(0)
    }

    /// Recreates a node's network namespace, as a reboot does.
    pub(crate) fn recreate_netns(&self, endpoint: &BridgePort) {
        cleanup::remove_netns(&endpoint.netns);
        self.remove_veth(endpoint);
        self.create_netns(endpoint);
    }

    /// Deletes the veth pair of a deleted namespace. The kernel does that only once the last socket
    /// there has timed out, and may be at it already.
    pub(crate) fn remove_veth(&self, endpoint: &BridgePort) {
        let port = format!("p{}", endpoint.number);
        crate::until("the old veth is gone", || {
            let lan_netns = self.name.netns();
            run(Command::new("ip").args(["-n", &lan_netns, "link", "delete", &port]));
            let show = run(Command::new("ip").args(["-n", &lan_netns, "link", "show", &port]));
            (show.code != 0).then_some(())
        });
    }

    fn create_netns(&self, endpoint: &BridgePort) {
        ip(&["netns", "add", &endpoint.netns]);
        ip(&["-n", &endpoint.netns, "link", "set", "lo", "up"]);
        self.connect_veth(endpoint);
    }

    /// Connects an existing namespace to the bridge, and gives it its lease.
    fn connect_veth(&self, endpoint: &BridgePort) {
        self.add_veth(endpoint);
        endpoint.set_up(true);
        endpoint.lease();
    }

    /// Adds a veth pair between an existing namespace and the bridge. The node's end is down.
    pub(crate) fn add_veth(&self, endpoint: &BridgePort) {
        let lan_netns = self.name.netns();
        let port = format!("p{}", endpoint.number);
        let netns = &endpoint.netns;
        let name = &endpoint.interface;
        ip(&[
            "-n", &lan_netns, "link", "add", &port, "type", "veth", "peer", "name", name, "netns",
            netns,
        ]);
        ip(&[
            "-n", &lan_netns, "link", "set", &port, "master", "br0", "up",
        ]);
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        cleanup::remove_netns(&self.name.netns());
        self.name.release();
    }
}

/// Returns a command that runs `args` in a network namespace. It avoids `ip netns exec`, which
/// mounts a fresh /sys and so hides all cgroups.
pub(crate) fn netns_command(netns: &str, args: &[&str]) -> Command {
    if let Some(program) = args.first() {
        crate::needs::check_program(program.as_ref());
    }
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net={}", netns_path(netns).display()))
        .args(args);
    command
}

fn add_address(netns: &str, address: IpAddr, interface: &str, metric: u32) {
    let (length, options): (u8, &[&str]) = match address {
        IpAddr::V4(_) => (24, &[]),
        // Duplicate address detection would make the address unusable for a second.
        IpAddr::V6(_) => (64, &["nodad"]),
    };
    let address = format!("{address}/{length}");
    let add = ["-n", netns, "addr", "add", &address, "dev", interface];
    ip(&[&add[..], &["metric", &metric.to_string()], options].concat());
}

fn netns_path(netns: &str) -> PathBuf {
    PathBuf::from("/run/netns").join(netns)
}

fn ip(args: &[&str]) {
    run(Command::new("ip").args(args)).ok();
}

impl Node {
    /// Drops all IPv4 packets from `other` to this node. The opposite direction still works.
    pub fn drop_packets_from(&self, other: &Self) {
        let address = other.address().to_string();
        self.run(&["nft", "add", "table", "ip", DROP_TABLE]).ok();
        let hook = "{ type filter hook prerouting priority -310; }";
        self.run(&["nft", "add", "chain", "ip", DROP_TABLE, "in", hook])
            .ok();
        let rule = ["nft", "add", "rule", "ip", DROP_TABLE, "in", "ip", "saddr"];
        self.run(&[&rule[..], &[&address, "drop"]].concat()).ok();
    }

    /// Makes the node's link silently drop packets larger than `mtu`.
    pub fn set_path_mtu(&self, mtu: u32) {
        let port = format!("p{}", self.port.number);
        let mtu = mtu.to_string();
        let set = ["ip", "link", "set", &port, "mtu", &mtu];
        self.lan().run(&set).ok();
        // Turn off segmentation offload, because GSO packets would bypass the MTU limit.
        let cut = ["ip", "link", "set", "eth0", "gso_max_segs", "1"];
        self.run(&cut).ok();
    }

    /// Drops all frames from and to this node for `length`. Its link stays up.
    pub fn stall(&self, length: std::time::Duration) {
        let port = format!("p{}", self.port.number);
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

    /// Undoes all `drop_packets_from` calls on this node.
    pub fn accept_all_packets(&self) {
        self.run(&["nft", "delete", "table", "ip", DROP_TABLE]).ok();
    }
}
