//! Publishes the DNS names of this node's containers on overlay networks to the other nodes.
//!
//! Task names are derived from their services, so a task is only published if it has a custom
//! hostname.
//!
//! Invariant: the subscriber is notified of every change, but several changes may be coalesced into
//! one notification.

use crate::sandbox::containers::Containers;
use crate::store::Catalog;
use skep_model::{ContainerId, ContainerNames, NetworkId};
use smol::channel::{Receiver, Sender, bounded};

/// The limit on published names, in bytes, because the node's record has a size limit. Further
/// names resolve only on this node.
const BYTES_MAX: usize = 64 << 10;

/// The last published names and their subscriber.
#[derive(Default)]
pub(crate) struct ContainerNamePublisher {
    published: Vec<ContainerNames>,
    subscriber: Option<Sender<Vec<ContainerNames>>>,
}

impl ContainerNamePublisher {
    /// Replaces the subscriber. It receives the names from the next [`Self::publish`] on.
    pub(crate) fn subscribe(&mut self) -> Receiver<Vec<ContainerNames>> {
        let (sender, receiver) = bounded(1);
        self.subscriber = Some(sender);
        self.published.clear();
        receiver
    }

    /// Sends the containers' names to the subscriber if they have changed.
    pub(crate) fn publish(&mut self, catalog: &Catalog, containers: &Containers) {
        let Some(subscriber) = &self.subscriber else {
            return;
        };
        let names = container_names(catalog, containers);
        // This replaces a message that has not been received yet.
        if names != self.published && subscriber.force_send(names.clone()).is_ok() {
            self.published = names;
        }
    }
}

fn container_names(catalog: &Catalog, containers: &Containers) -> Vec<ContainerNames> {
    let mut names = Vec::new();
    let mut bytes = 0;
    for (container, attached) in containers.iter() {
        let request = &attached.request;
        // The default hostname is the short ID, which other nodes already know. They know no other
        // prefix of the ID, and one ID in 256 begins with a hostname such as `db`.
        let id = ContainerId(container.clone());
        if request.is_task && (request.hostname.is_empty() || request.hostname == id.short()) {
            continue;
        }
        for endpoint in attached.sandbox.endpoints.values() {
            let network = catalog.get(&endpoint.network_id);
            if !network.is_some_and(|network| network.is_overlay()) {
                continue;
            }
            let dns_names = if request.is_task {
                // A reverse lookup returns the first name.
                vec![request.name.clone(), request.hostname.clone()]
            } else {
                endpoint.dns_names.clone()
            };
            bytes += dns_names.iter().map(String::len).sum::<usize>();
            if bytes > BYTES_MAX {
                log::warn!(
                    "network: too many container names to publish: those of container {container} and later ones resolve only on this node"
                );
                return names;
            }
            names.push(ContainerNames {
                container: id.clone(),
                network: NetworkId(endpoint.network_id.clone()),
                names: dns_names,
            });
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sandbox::{AttachRequest, Sandbox};
    use skep_model::{EndpointSettings, Network};

    #[test]
    fn a_custom_hostname_is_published_even_if_the_container_id_begins_with_it() {
        let (mut catalog, dir) = crate::store::tests::catalog(&[]);
        std::fs::remove_dir_all(dir).unwrap();
        let mut overlay = Network {
            id: "net".into(),
            ..Network::default()
        };
        overlay.spec.driver = "overlay".into();
        overlay.spec.scope = "swarm".into();
        catalog.set_cluster(vec![overlay]);
        let endpoint = EndpointSettings {
            network_id: "net".into(),
            ..EndpointSettings::default()
        };
        let mut sandbox = Sandbox::default();
        sandbox.endpoints.insert("net".into(), endpoint);

        let id = "db123456".repeat(8);
        for (hostname, is_published) in [
            ("kafka", true),
            ("db", true),
            (&id[..11], true),
            (&id[..12], false),
            (&id[..13], true),
            ("", false),
        ] {
            let request = AttachRequest {
                container: id.clone(),
                name: "task".into(),
                hostname: hostname.into(),
                is_task: true,
                ..AttachRequest::default()
            };
            let mut containers = Containers::default();
            containers.insert(request, sandbox.clone());
            let published = container_names(&catalog, &containers);
            let mut names = published.iter().flat_map(|container| &container.names);
            let is_found = names.any(|name| name == hostname);
            assert_eq!(is_found, is_published, "{hostname:?}");
        }
    }
}
