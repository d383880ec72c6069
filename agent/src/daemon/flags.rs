//! The agent's command-line flags. Users' systemd units and scripts depend on them, so
//! names and defaults must not change.

use clap::{Parser, ValueEnum};
use serde::{Deserialize, Serialize};
use skep_base::tls::PemFiles;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

/// Run this machine as a node: run containers and services, and serve Docker's API.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "skep agent",
    bin_name = "skep agent",
    disable_version_flag = true
)]
pub(crate) struct Flags {
    /// Directory for persistent state: images, volumes, containers and the Raft log
    #[arg(long, value_name = "DIR", default_value = "/var/lib/skep")]
    pub(crate) data_dir: PathBuf,
    /// Directory for state that ends at a reboot: sockets, PIDs and namespaces
    #[arg(long, value_name = "DIR", default_value = "/run/skep")]
    pub(crate) run_dir: PathBuf,
    /// Where to serve the API: unix://PATH, or tcp://IP:PORT with TLS; repeatable
    #[arg(long = "host", short = 'H', value_name = "ADDR")]
    pub(crate) hosts: Vec<String>,
    /// Server certificate for tcp:// (PEM)
    #[arg(long, value_name = "FILE")]
    pub(crate) tlscert: Option<PathBuf>,
    /// Private key of the server certificate (PEM)
    #[arg(long, value_name = "FILE")]
    pub(crate) tlskey: Option<PathBuf>,
    /// Clients must present a certificate of this CA (PEM)
    #[arg(long, value_name = "FILE")]
    pub(crate) tlscacert: Option<PathBuf>,
    /// UDP address for traffic between nodes; 0.0.0.0 and [::] both mean all IPv4 and IPv6
    /// addresses
    #[arg(long, value_name = "IP:PORT", default_value = "0.0.0.0:2377")]
    pub(crate) listen: SocketAddr,
    /// Address at which other nodes reach this node
    #[arg(long, value_name = "IP")]
    pub(crate) advertise_addr: Option<IpAddr>,
    /// UDP port of VXLAN
    #[arg(long, value_name = "PORT", default_value_t = 4789)]
    pub(crate) data_path_port: u16,
    /// Carry overlay networks over QUIC instead of VXLAN; for a node whose --data-path-port
    /// other nodes cannot reach
    #[arg(long)]
    pub(crate) no_vxlan: bool,
    /// Address and prefix length of the default bridge, such as 172.30.0.1/24; by default, a
    /// subnet that the node's LAN does not use
    #[arg(long, value_name = "IP/LENGTH")]
    pub(crate) bip: Option<skep_network::BridgeAddress>,
    /// Also forward packets between the node's own interfaces, as a router does; by default,
    /// where skep enabled IP forwarding, only container traffic is forwarded
    #[arg(long)]
    pub(crate) ip_forward_no_drop: bool,
    /// Refuse API requests that workers forward to this node; `swarm update --worker-access
    /// none` does that and more on every node
    #[arg(long)]
    pub(crate) no_worker_requests: bool,
    /// Limit image transfers between nodes to this rate in each direction, such as 2m;
    /// unlimited by default
    #[arg(long, value_name = "BYTES_PER_SECOND", value_parser = parse_rate)]
    pub(crate) image_rate: Option<u64>,
    /// Parent cgroup of all containers
    #[arg(long, value_name = "NAME", default_value = "skep")]
    pub(crate) cgroup_parent: String,
    /// A label of this node, for constraints as engine.labels.K==V; repeatable
    #[arg(long = "label", value_name = "K=V")]
    pub(crate) labels: Vec<String>,
    /// A resource other than CPU and memory that tasks can reserve, as a count or a name;
    /// repeatable
    #[arg(long = "node-generic-resource", value_name = "KIND=VALUE")]
    pub(crate) generic_resources: Vec<String>,
    /// Serve Prometheus metrics at this address, without authentication; off by default
    #[arg(long, value_name = "IP:PORT")]
    pub(crate) metrics_addr: Option<SocketAddr>,
    /// Deploy every bundle (NAME.skep) that appears here, once
    #[arg(long, value_name = "DIR")]
    pub(crate) bundle_dir: Option<PathBuf>,
    /// Deploy the bundles on USB sticks: auto (if the swarm has a bundle key), on or off
    #[arg(
        long,
        value_name = "WHEN",
        default_value = "auto",
        hide_possible_values = true
    )]
    pub(crate) usb_bundles: UsbBundles,
    /// Only deploy this partition's bundles through the agent of --run-dir, and exit; for udev
    #[arg(long, value_name = "DEVICE")]
    pub(crate) deploy_stick: Option<PathBuf>,
    /// Decrypt the secrets of those bundles with the passphrase in this file
    #[arg(long, value_name = "FILE")]
    pub(crate) bundle_passphrase_file: Option<PathBuf>,
    /// Take settings from DIR/skep.toml, and found or join the fleet that DIR belongs to; the
    /// default is /boot/firmware/skep if it exists
    #[arg(long, value_name = "DIR")]
    pub(crate) provision: Option<PathBuf>,
    /// The name that provisioning gave this node. It replaces the host's.
    #[arg(skip)]
    pub(crate) node_name: Option<String>,
    /// Try this mirror before docker.io; repeatable
    #[arg(long = "registry-mirror", value_name = "URL")]
    pub(crate) registry_mirrors: Vec<String>,
    /// Accept any certificate, or plain HTTP, from this registry (HOST[:PORT] or ADDRESS/BITS);
    /// repeatable
    #[arg(long = "insecure-registry", value_name = "HOST")]
    pub(crate) insecure_registries: Vec<String>,
    /// Remove unused images pulled for tasks or loaded from bundles, when disk usage
    /// exceeds this
    #[arg(long, value_name = "PERCENT", default_value_t = 85, value_parser = clap::value_parser!(u8).range(1..=100))]
    pub(crate) image_gc_high_threshold: u8,
    /// Deduplicate all files that several images have, not only those of packages; containers
    /// see them as hard links. Not needed on Btrfs and XFS
    #[arg(long)]
    pub(crate) image_share_all: bool,
    /// Also write json-file logs as Docker's JSON lines, at each container's LogPath,
    /// for shippers such as Filebeat
    #[arg(long)]
    pub(crate) json_logs: bool,
    /// error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    pub(crate) log_level: log::LevelFilter,
    /// Stop the containers when the agent is stopped
    #[arg(long)]
    pub(crate) drain_on_exit: bool,
    /// Only stop the containers that a stopped agent left running, and exit; for the
    /// machine's shutdown
    #[arg(long)]
    pub(crate) stop_containers: bool,
}

/// When a node deploys the bundles on a USB stick.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub(crate) enum UsbBundles {
    Auto,
    On,
    Off,
}

impl Flags {
    /// Returns the TLS files for `tcp://` hosts, if all three were given.
    pub(crate) fn tls_files(&self) -> Option<PemFiles> {
        Some(PemFiles {
            ca: self.tlscacert.clone()?,
            cert: self.tlscert.clone()?,
            key: self.tlskey.clone()?,
        })
    }

    /// Returns the API's listen addresses, or the default socket if none was given.
    pub(crate) fn api_hosts(&self) -> Vec<String> {
        if self.hosts.is_empty() {
            vec![format!(
                "unix://{}",
                self.run_dir.join("skep.sock").display()
            )]
        } else {
            self.hosts.clone()
        }
    }
}

/// Parses a positive size in Docker's syntax, such as `2m`.
fn parse_rate(text: &str) -> Result<u64, String> {
    let bytes = skep_control::format::units::ram_in_bytes(text)?;
    let bytes = u64::try_from(bytes).ok().filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| format!("invalid rate: '{text}'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_the_contract() {
        let flags = Flags::try_parse_from(["agent"]).expect("no flag is required");
        assert_eq!(flags.data_dir, PathBuf::from("/var/lib/skep"));
        assert_eq!(flags.api_hosts(), ["unix:///run/skep/skep.sock"]);
        assert_eq!(flags.listen.to_string(), "0.0.0.0:2377");
        assert_eq!(flags.data_path_port, 4789);
        assert_eq!(flags.cgroup_parent, "skep");
        assert!(!flags.drain_on_exit && flags.metrics_addr.is_none());
    }
}

#[cfg(test)]
mod compat {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn released_flags_and_defaults_remain() {
        let mut names = Vec::new();
        for flag in Flags::command().get_arguments() {
            let long = format!("--{}", flag.get_long().unwrap());
            let defaults = flag.get_default_values().iter();
            names.extend(defaults.map(|value| format!("{long}={}", value.display())));
            names.extend(flag.get_short().map(|short| format!("-{short} {long}")));
            names.push(long);
        }
        skep_compat::names("agent-flags", names);
    }
}
