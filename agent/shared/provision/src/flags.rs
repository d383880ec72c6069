//! The agent's command-line flags. Users' systemd units and scripts depend on them, so
//! names and defaults must not change.

use clap::{Parser, ValueEnum};
use serde::{Deserialize, Serialize};
use skep_base::error::{Error, Result};
use skep_base::tls::PemFiles;
use skep_model::{DiscreteResource, GenericResource, Labels, NamedResource};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

/// Run this machine as a node: run containers and services, and serve Docker's API.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "skep agent",
    bin_name = "skep agent",
    disable_version_flag = true
)]
pub struct Flags {
    /// Directory for persistent state: images, volumes, containers and the Raft log
    #[arg(long, value_name = "DIR", default_value = "/var/lib/skep")]
    pub data_dir: PathBuf,
    /// Directory for state that ends at a reboot: sockets, PIDs and namespaces
    #[arg(long, value_name = "DIR", default_value = "/run/skep")]
    pub run_dir: PathBuf,
    /// Where to serve the API: unix://PATH, or tcp://IP:PORT with TLS; repeatable
    #[arg(long = "host", short = 'H', value_name = "ADDR")]
    pub hosts: Vec<String>,
    /// Server certificate for tcp:// (PEM)
    #[arg(long, value_name = "FILE")]
    pub tlscert: Option<PathBuf>,
    /// Private key of the server certificate (PEM)
    #[arg(long, value_name = "FILE")]
    pub tlskey: Option<PathBuf>,
    /// Clients must present a certificate of this CA (PEM)
    #[arg(long, value_name = "FILE")]
    pub tlscacert: Option<PathBuf>,
    /// UDP address for traffic between nodes; 0.0.0.0 and [::] both mean all IPv4 and IPv6
    /// addresses
    #[arg(long, value_name = "IP:PORT", default_value = "0.0.0.0:2377")]
    pub listen: SocketAddr,
    /// Address at which other nodes reach this node
    #[arg(long, value_name = "IP")]
    pub advertise_addr: Option<IpAddr>,
    /// UDP port of VXLAN
    #[arg(long, value_name = "PORT", default_value_t = 4789)]
    pub data_path_port: u16,
    /// Carry overlay networks over QUIC instead of VXLAN; for a node whose --data-path-port
    /// other nodes cannot reach
    #[arg(long)]
    pub no_vxlan: bool,
    /// Address and prefix length of the default bridge, such as 172.30.0.1/24; by default, a
    /// subnet that the node's LAN does not use
    #[arg(long, value_name = "IP/LENGTH")]
    pub bip: Option<skep_units::BridgeAddress>,
    /// Also forward packets between the node's own interfaces, as a router does; by default,
    /// where skep enabled IP forwarding, only container traffic is forwarded
    #[arg(long)]
    pub ip_forward_no_drop: bool,
    /// Refuse API requests that workers forward to this node; `swarm update --worker-access
    /// none` does that and more on every node
    #[arg(long)]
    pub no_worker_requests: bool,
    /// Limit image transfers between nodes to this rate in each direction, such as 2m;
    /// unlimited by default
    #[arg(long, value_name = "BYTES_PER_SECOND", value_parser = parse_rate)]
    pub image_rate: Option<u64>,
    /// Parent cgroup of all containers
    #[arg(long, value_name = "NAME", default_value = "skep")]
    pub cgroup_parent: String,
    /// A label of this node, for constraints as engine.labels.K==V; repeatable
    #[arg(long = "label", value_name = "K=V")]
    pub labels: Vec<String>,
    /// A resource other than CPU and memory that tasks can reserve, as a count or a name;
    /// repeatable
    #[arg(long = "node-generic-resource", value_name = "KIND=VALUE")]
    pub generic_resources: Vec<String>,
    /// Serve Prometheus metrics at this address, without authentication; off by default
    #[arg(long, value_name = "IP:PORT")]
    pub metrics_addr: Option<SocketAddr>,
    /// Deploy every bundle (NAME.skep) that appears here, once
    #[arg(long, value_name = "DIR")]
    pub bundle_dir: Option<PathBuf>,
    /// Deploy the bundles on USB sticks: auto (if the swarm has a bundle key), on or off
    #[arg(
        long,
        value_name = "WHEN",
        default_value = "auto",
        hide_possible_values = true
    )]
    pub usb_bundles: UsbBundles,
    /// Only deploy this partition's bundles through the agent of --run-dir, and exit; for udev
    #[arg(long, value_name = "DEVICE")]
    pub deploy_stick: Option<PathBuf>,
    /// Decrypt the secrets of those bundles with the passphrase in this file
    #[arg(long, value_name = "FILE")]
    pub bundle_passphrase_file: Option<PathBuf>,
    /// Take settings from DIR/skep.toml, and found or join the fleet that DIR belongs to; the
    /// default is /boot/firmware/skep if it exists
    #[arg(long, value_name = "DIR")]
    pub provision: Option<PathBuf>,
    /// The name that provisioning gave this node. It replaces the host's.
    #[arg(skip)]
    pub node_name: Option<String>,
    /// Try this mirror before docker.io; repeatable
    #[arg(long = "registry-mirror", value_name = "URL")]
    pub registry_mirrors: Vec<String>,
    /// Accept any certificate, or plain HTTP, from this registry (HOST[:PORT] or ADDRESS/BITS);
    /// repeatable
    #[arg(long = "insecure-registry", value_name = "HOST")]
    pub insecure_registries: Vec<String>,
    /// Remove unused images pulled for tasks or loaded from bundles, when disk usage
    /// exceeds this
    #[arg(long, value_name = "PERCENT", default_value_t = 85, value_parser = clap::value_parser!(u8).range(1..=100))]
    pub image_gc_high_threshold: u8,
    /// Deduplicate all files that several images have, not only those of packages; containers
    /// see them as hard links. Not needed on Btrfs and XFS
    #[arg(long)]
    pub image_share_all: bool,
    /// Also write json-file logs as Docker's JSON lines, at each container's LogPath,
    /// for shippers such as Filebeat
    #[arg(long)]
    pub json_logs: bool,
    /// error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    pub log_level: log::LevelFilter,
    /// Stop the containers when the agent is stopped
    #[arg(long)]
    pub drain_on_exit: bool,
    /// Only stop the containers that a stopped agent left running, and exit; for the
    /// machine's shutdown
    #[arg(long)]
    pub stop_containers: bool,
    /// Like --stop-containers, and also remove skep's network interfaces and rules; for
    /// uninstalling skep
    #[arg(long)]
    pub clean_up: bool,
}

/// When a node deploys the bundles on a USB stick.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub enum UsbBundles {
    Auto,
    On,
    Off,
}

impl Flags {
    /// Returns the TLS files for `tcp://` hosts, if all three were given.
    pub fn tls_files(&self) -> Option<PemFiles> {
        Some(PemFiles {
            ca: self.tlscacert.clone()?,
            cert: self.tlscert.clone()?,
            key: self.tlskey.clone()?,
        })
    }

    /// Returns the API's listen addresses, or the default socket if none was given.
    pub fn api_hosts(&self) -> Vec<String> {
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

/// Parses generic resources. `slot=3` is a discrete resource, and `gpu=uuid-1` is a named one.
pub fn parse_generic_resources(pairs: &[String]) -> Result<Vec<GenericResource>> {
    let parsed = pairs.iter().map(|pair| {
        let found = pair.split_once('=');
        let Some((kind, value)) =
            found.filter(|(kind, value)| !kind.is_empty() && !value.is_empty())
        else {
            return Err(Error::invalid(format!(
                "--node-generic-resource {pair}: expected KIND=COUNT or KIND=NAME"
            )));
        };
        let kind = kind.to_owned();
        let mut resource = GenericResource::default();
        match value.parse::<i64>() {
            Ok(value) => resource.discrete_resource_spec = Some(DiscreteResource { kind, value }),
            Err(_) => {
                let value = value.to_owned();
                resource.named_resource_spec = Some(NamedResource { kind, value });
            }
        }
        Ok(resource)
    });
    parsed.collect()
}

pub fn parse_labels(pairs: &[String]) -> Result<Labels> {
    let mut labels = Labels::new();
    for pair in pairs {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        if key.is_empty() {
            return Err(Error::invalid(format!(
                "--label {pair}: the key is missing"
            )));
        }
        labels.insert(key.to_owned(), value.to_owned());
    }
    Ok(labels)
}

/// Parses a positive size in Docker's syntax, such as `2m`.
fn parse_rate(text: &str) -> Result<u64, String> {
    let bytes = skep_units::ram_in_bytes(text)?;
    let bytes = u64::try_from(bytes).ok().filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| format!("invalid rate: '{text}'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_discrete_and_named_generic_resources() {
        let of = |pair: &str| parse_generic_resources(&[pair.to_owned()]);
        let counted = of("slot=3").unwrap()[0].discrete_resource_spec.clone();
        assert_eq!(
            counted.map(|of| (of.kind, of.value)),
            Some(("slot".into(), 3))
        );
        let named = of("gpu=uuid-1").unwrap()[0].named_resource_spec.clone();
        assert_eq!(named.map(|of| of.value), Some("uuid-1".into()));
        assert!(of("gpu").is_err() && of("=1").is_err() && of("gpu=").is_err());
    }

    #[test]
    fn labels_need_a_key() {
        let labels_of = |pair: &str| parse_labels(&[pair.to_owned()]);
        assert_eq!(
            labels_of("a=b=c")
                .expect("fine")
                .get("a")
                .map(String::as_str),
            Some("b=c")
        );
        assert!(labels_of("=b").is_err());
    }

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
