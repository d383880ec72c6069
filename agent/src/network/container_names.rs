//! Publishes the DNS names of this node's containers on overlay networks to the other nodes.
//!
//! Task names are derived from their services, so a task is only published if it has a custom
//! hostname.
//!
//! Invariant: the subscriber is notified of every change, but several changes may be coalesced into
//! one notification.

use super::core::Core;
use skep_control::model::{ContainerId, ContainerNames, NetworkId};
use smol::channel::{Receiver, Sender, bounded};

/// The limit on published names, in bytes, because the node's record has a size limit. Further
/// names resolve only on this node.
const BYTES_MAX: usize = 64 << 10;

/// The last published names and their subscriber.
#[derive(Default)]
pub(super) struct Called {
    said: Vec<ContainerNames>,
    listener: Option<Sender<Vec<ContainerNames>>>,
}

impl Core {
    /// Returns a channel that receives all names now and after every change.
    pub(super) fn listen_to_names(&mut self) -> Receiver<Vec<ContainerNames>> {
        let (to, from) = bounded(1);
        self.called = Called {
            listener: Some(to),
            ..Called::default()
        };
        self.tell_names();
        from
    }

    pub(super) fn tell_names(&mut self) {
        let Some(listener) = self.called.listener.clone() else {
            return;
        };
        let names = self.names();
        // This replaces a message that has not been received yet.
        if names != self.called.said && listener.force_send(names.clone()).is_ok() {
            self.called.said = names;
        }
    }

    fn names(&self) -> Vec<ContainerNames> {
        let mut names = Vec::new();
        let mut bytes = 0;
        for (container, attached) in &self.containers {
            let wish = &attached.wish;
            // The default hostname is the short ID, which other nodes already know.
            if wish.is_task && container.starts_with(&wish.hostname) {
                continue;
            }
            for endpoint in attached.sandbox.endpoints.values() {
                let network = self.catalog.get(&endpoint.network_id);
                if !network.is_some_and(|network| network.is_overlay()) {
                    continue;
                }
                let called = match wish.is_task {
                    // A reverse lookup returns the first name.
                    true => vec![wish.name.clone(), wish.hostname.clone()],
                    false => endpoint.dns_names.clone(),
                };
                bytes += called.iter().map(String::len).sum::<usize>();
                if bytes > BYTES_MAX {
                    log::warn!(
                        "network: the names of container {container} and of those behind it are known on this node alone: there are too many"
                    );
                    return names;
                }
                names.push(ContainerNames {
                    container: ContainerId(container.clone()),
                    network: NetworkId(endpoint.network_id.clone()),
                    names: called,
                });
            }
        }
        names
    }
}
