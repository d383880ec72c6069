//! Publishes Docker events for containers, and for the networks and volumes that they use.

use crate::container::Container;
use crate::time::now;
use skep_backend::{Event, EventKind, EventLog};
use skep_model::{Labels, NetworkId};

/// Networks that every node has and that cannot be removed.
const PREDEFINED: [&str; 3] = ["bridge", "host", "none"];

/// Publishes events to the node's event log. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Events {
    log: EventLog,
}

impl Events {
    pub(crate) fn new(log: EventLog) -> Self {
        Self { log }
    }

    /// Publishes a container event. Its attributes are the container's labels, image and name, plus
    /// `extra`.
    pub(crate) fn emit(&self, container: &Container, action: &str, extra: &[(&str, String)]) {
        let mut attributes = {
            let inner = container.lock();
            let mut attributes = inner.record.create.config.labels.clone();
            attributes.insert("image".into(), inner.record.create.config.image.clone());
            let name = inner.record.shown_name();
            attributes.insert("name".into(), name.to_owned());
            attributes
        };
        for (key, value) in extra {
            attributes.insert((*key).to_owned(), value.clone());
        }
        self.publish(
            EventKind::Container,
            action,
            container.id.as_str(),
            attributes,
        );
    }

    /// Publishes a `connect` or `disconnect` event for each network of a container.
    pub(crate) fn emit_network_events(&self, container: &Container, action: &str) {
        let endpoints: Vec<(String, String)> = container
            .lock()
            .sandbox
            .endpoints
            .iter()
            .map(|(name, endpoint)| (name.clone(), endpoint.network_id.clone()))
            .collect();
        for (name, id) in endpoints {
            let kind = match name.as_str() {
                "host" => "host",
                "none" => "null",
                _ => "bridge",
            };
            let attributes = Labels::from([
                ("container".to_owned(), container.id.0.clone()),
                ("name".to_owned(), name),
                ("type".to_owned(), kind.to_owned()),
            ]);
            self.publish(EventKind::Network, action, &id, attributes);
        }
    }

    /// Publishes an event for one network. `container` is the one that joined or left it, if any.
    pub(crate) fn emit_network_event(
        &self,
        id: &NetworkId,
        name: &str,
        driver: &str,
        action: &str,
        container: Option<&Container>,
    ) {
        let kind = match driver {
            "" if PREDEFINED.contains(&name) => name,
            "" => "bridge",
            driver => driver,
        };
        let mut attributes = Labels::from([
            ("name".to_owned(), name.to_owned()),
            ("type".to_owned(), kind.to_owned()),
        ]);
        if let Some(container) = container {
            attributes.insert("container".into(), container.id.0.clone());
        }
        self.publish(EventKind::Network, action, id.as_str(), attributes);
    }

    /// Publishes a `mount` or `unmount` event for each volume of a container.
    pub(crate) fn emit_mount_events(&self, container: &Container, action: &str) {
        let mounts = container.lock().record.mounts.clone();
        for mount in mounts.iter().filter(|mount| mount.kind == "volume") {
            let mut attributes = Labels::from([
                ("container".to_owned(), container.id.0.clone()),
                ("driver".to_owned(), "local".to_owned()),
            ]);
            if action == "mount" {
                attributes.insert("destination".into(), mount.destination.clone());
                attributes.insert("propagation".into(), mount.propagation.clone());
                attributes.insert("read/write".into(), mount.writable.to_string());
            }
            self.publish(EventKind::Volume, action, &mount.name, attributes);
        }
    }

    pub(crate) fn emit_volume_event(&self, name: &str, action: &str) {
        let attributes = Labels::from([("driver".to_owned(), "local".to_owned())]);
        self.publish(EventKind::Volume, action, name, attributes);
    }

    pub(crate) fn publish(&self, kind: EventKind, action: &str, id: &str, attributes: Labels) {
        self.log.publish(Event {
            kind,
            action: action.to_owned(),
            id: id.to_owned(),
            attributes,
            swarm: false,
            time: now(),
        });
    }
}
