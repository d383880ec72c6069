//! Gives the swarm those external networks of a project that Docker has.

use super::survey::Source;
use crate::project::obstacles::Obstacles;
use crate::project::target::Target;
use skep_bundle::specs;
use skep_client::Client;
use skep_console::exit::{CliResult, Exit};
use skep_model::stack::missing_network;
use skep_model::{ENCRYPTED_OPTION, MTU_OPTION, NetworkSpec};
use skep_project::Project;
use skep_types::network::Network;
use std::collections::BTreeSet;
use std::fmt;
use std::rc::Rc;

pub(super) struct NetworkCopy {
    hostname: String,
    spec: NetworkSpec,
}

impl fmt::Display for NetworkCopy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "external network {}, as Docker on {} has one. Docker's containers are not on it",
            self.spec.name, self.hostname
        )
    }
}

impl NetworkCopy {
    /// It becomes an overlay, as a project's own bridge does. Docker's network keeps its subnet.
    fn of(source: &Source, network: &Network) -> Self {
        let mut options = network.options.clone();
        options.retain(|key, _| key == MTU_OPTION || key == ENCRYPTED_OPTION);
        Self {
            hostname: source.hostname.clone(),
            spec: NetworkSpec {
                name: network.name.clone(),
                driver: "overlay".to_owned(),
                attachable: true,
                internal: network.internal,
                enable_ipv6: network.enable_ipv6.then_some(true),
                options,
                ..NetworkSpec::default()
            },
        }
    }

    pub(super) fn carry_out(&self, client: &Client) -> CliResult {
        let created = client.create_network(&self.spec);
        created.map(drop).map_err(|error| {
            Exit::failure(format!(
                "failed to create network {}, so nothing was deployed: {}",
                self.spec.name, error.message
            ))
        })
    }
}

/// Returns the external networks of the `services` that the swarm lacks.
pub(super) fn missing(
    project: &Project,
    target: &Target,
    services: &BTreeSet<String>,
) -> CliResult<Vec<String>> {
    let all = project.loaded.specs(&target.stack);
    let mut selected = all.map_err(|problem| problem.to_string())?;
    specs::select(&mut selected, services);
    let mut missing = Vec::new();
    for name in specs::external_networks(&selected).collect::<BTreeSet<_>>() {
        match target.client.inspect_network(name) {
            // The leader refuses one that is no overlay.
            Ok(_) => {}
            Err(error) if error.is_not_found() => missing.push(name.clone()),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(missing)
}

/// Prefers the network of the first of the `sources`.
pub(super) fn choose(
    sources: &[Rc<Source>],
    missing: &[String],
    obstacles: &mut Obstacles,
) -> Vec<NetworkCopy> {
    let mut copies = Vec::new();
    for name in missing {
        let found = sources.iter().find_map(|source| {
            let mut networks = source.survey.networks.iter();
            Some((source, networks.find(|network| network.name == *name)?))
        });
        match found {
            Some((source, network)) if matches!(network.driver.as_str(), "bridge" | "overlay") => {
                copies.push(NetworkCopy::of(source, network));
            }
            Some((source, network)) => obstacles.add(&format!(
                "Docker's network {name} on {} has the driver {}, so skep does not create it: {}",
                source.hostname,
                network.driver,
                remedy(network)
            )),
            None => obstacles.add(&missing_network(name)),
        }
    }
    copies
}

/// The addresses of a macvlan are the LAN's. A service keeps its fixed one only on a network that its
/// own file defines.
fn remedy(network: &Network) -> String {
    if network.driver != "macvlan" {
        return "use a bridge or a macvlan network".to_owned();
    }
    let pools = network.ipam.config.iter().map(|pool| {
        let keys = [
            ("subnet", &pool.subnet),
            ("gateway", &pool.gateway),
            ("ip_range", &pool.ip_range),
        ];
        let set = keys.iter().filter(|(_, value)| !value.is_empty());
        let set: Vec<String> = set
            .map(|(key, value)| format!("{key}: \"{value}\""))
            .collect();
        format!("{{{}}}", set.join(", "))
    });
    format!(
        "in place of `external`, define it in the file as `{{name: {}, driver: macvlan, driver_opts: \
         {{parent: {}}}, ipam: {{config: [{}]}}}}`",
        network.name,
        network.options.get("parent").map_or("eth0", String::as_str),
        pools.collect::<Vec<_>>().join(", ")
    )
}
