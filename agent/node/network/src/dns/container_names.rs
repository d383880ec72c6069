//! Publishes the DNS names of this node's containers on overlay networks to the other nodes.
//!
//! Task names are derived from their services, so a task is only published if it has a custom
//! hostname.
//!
//! Invariant: the subscriber is notified of every change, but several changes may be coalesced into
//! one notification.

use crate::sandbox::containers::Containers;
use crate::store::Catalog;
use skep_control::model::{ContainerId, ContainerNames, NetworkId};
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
        // The default hostname is the short ID, which other nodes already know.
        if request.is_task && container.starts_with(&request.hostname) {
            continue;
        }
        for endpoint in attached.sandbox.endpoints.values() {
            let network = catalog.get(&endpoint.network_id);
            if !network.is_some_and(|network| network.is_overlay()) {
                continue;
            }
            let dns_names = match request.is_task {
                // A reverse lookup returns the first name.
                true => vec![request.name.clone(), request.hostname.clone()],
                false => endpoint.dns_names.clone(),
            };
            bytes += dns_names.iter().map(String::len).sum::<usize>();
            if bytes > BYTES_MAX {
                log::warn!(
                    "network: too many container names to publish: those of container {container} and later ones resolve only on this node"
                );
                return names;
            }
            names.push(ContainerNames {
                container: ContainerId(container.clone()),
                network: NetworkId(endpoint.network_id.clone()),
                names: dns_names,
            });
        }
    }
    names
}
