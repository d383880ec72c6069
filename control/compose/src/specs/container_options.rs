//! Builds the settings of a service's containers for which Swarm's spec has no field.

use super::{DEFAULT_NETWORK, SpecBuilder, invalid};
use crate::error::ComposeError;
use crate::model::Service;
use skep_model::{CONTAINER_OPTIONS_LABEL, ContainerOptions, Labels};
use std::cmp::Reverse;

impl SpecBuilder<'_> {
    pub(super) fn add_container_options(
        &self,
        service: &Service,
        labels: &mut Labels,
    ) -> Result<(), ComposeError> {
        check(service)?;
        let options = ContainerOptions {
            cgroup: service.cgroup.clone(),
            cpu_shares: service.cpu_shares,
            cpuset: service.cpuset.0.clone(),
            domainname: self.unless_ignored(&service.domainname).to_owned(),
            oom_kill_disable: service.oom_kill_disable,
            platform: match service.platform.to_ascii_lowercase() {
                platform if ["", "linux"].contains(&platform.as_str()) => String::new(),
                platform if platform.contains('/') => platform,
                architecture => format!("linux/{architecture}"),
            },
            uts: service.uts.clone(),
        };
        if options != ContainerOptions::default() {
            let text = serde_json::json!(options).to_string();
            labels.insert(CONTAINER_OPTIONS_LABEL.to_owned(), text);
        }
        Ok(())
    }

    /// Returns the service's own `mac_address`, if Compose would use it on this network.
    pub(super) fn own_mac_address<'a>(&self, service: &'a Service, network: &str) -> &'a str {
        let first = service.networks.0.iter().min_by_key(|(_, attachment)| {
            Reverse(
                attachment
                    .as_ref()
                    .map_or(0, |attachment| attachment.priority),
            )
        });
        if first.map_or(DEFAULT_NETWORK, |(name, _)| name) == network {
            self.unless_ignored(&service.mac_address)
        } else {
            ""
        }
    }

    /// Takes the value of a key that `docker stack` ignores.
    fn unless_ignored<'a>(&self, value: &'a str) -> &'a str {
        if self.stack.is_compose() { value } else { "" }
    }
}

/// Refuses the values with which no container would start.
fn check(service: &Service) -> Result<(), ComposeError> {
    let is_cpu_range = |range: &str| range.splitn(2, '-').all(|cpu| cpu.parse::<u16>().is_ok());
    let is_word = |word: &str| {
        !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    let cpuset = &service.cpuset.0;
    let platform = &service.platform;
    let (key, problem) = if !["", "host", "private"].contains(&service.cgroup.as_str()) {
        ("cgroup", "must be host or private")
    } else if service.cpu_shares < 0 {
        ("cpu_shares", "must not be negative")
    } else if !cpuset.is_empty() && !cpuset.split(',').all(is_cpu_range) {
        ("cpuset", "must list CPUs, such as 0-2 or 0,3")
    } else if !(-1..=100).contains(&service.mem_swappiness.unwrap_or(0)) {
        ("mem_swappiness", "must be between 0 and 100")
    } else if !platform.is_empty() && !platform.splitn(3, '/').all(is_word) {
        ("platform", "must be a platform, such as linux/arm64")
    } else if !["", "host"].contains(&service.uts.as_str()) {
        ("uts", "must be host, or be left out")
    } else if service.uts == "host" && !service.hostname.is_empty() {
        (
            "uts",
            "cannot be combined with hostname: remove one of them",
        )
    } else {
        return Ok(());
    };
    Err(invalid(problem).within(key))
}
