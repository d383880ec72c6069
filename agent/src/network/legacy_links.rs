//! Docker's legacy `--link`. The default bridge has no DNS, so linked containers are listed in the
//! linking container's hosts file.

use super::attach::{Attach, Sandbox};
use super::core::Core;
use super::endpoint;

/// The network that uses links instead of DNS.
const DEFAULT: &str = "bridge";

impl Core {
    /// Returns the containers that this one links to, in `--add-host` format. Skips those that are
    /// not running.
    pub(super) fn linked(&self, wish: &Attach) -> Vec<String> {
        let mut lines = Vec::new();
        for (id, alias) in wish.links.iter().filter_map(|link| link.split_once(':')) {
            let Some(other) = self.containers.get(id) else {
                continue;
            };
            let Some(endpoint) = other.sandbox.endpoints.get(DEFAULT) else {
                continue;
            };
            let mut names = vec![alias];
            for name in [other.wish.hostname.as_str(), other.wish.name.as_str()] {
                if !names.contains(&name) {
                    names.push(name);
                }
            }
            let names = names.join(" ");
            let addresses = endpoint::addresses(endpoint);
            lines.extend(addresses.iter().map(|at| format!("{names}:{}", at.address)));
        }
        lines
    }

    /// Regenerates a container's hosts file from the current addresses of its links. Returns the
    /// updated sandbox if the file changed.
    pub(super) fn follow_links(&mut self, container: &str, links: Vec<String>) -> Option<Sandbox> {
        let attached = self.containers.get_mut(container)?;
        attached.wish.links = links;
        let (wish, mut sandbox) = (attached.wish.clone(), attached.sandbox.clone());
        self.write_texts(&wish, &mut sandbox);
        let attached = self.containers.get_mut(container)?;
        if attached.sandbox.hosts == sandbox.hosts {
            return None;
        }
        attached.sandbox = sandbox.clone();
        Some(sandbox)
    }
}
