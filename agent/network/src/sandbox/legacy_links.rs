//! Docker's legacy `--link`. The default bridge has no DNS, so linked containers are listed in the
//! linking container's hosts file.

use super::{AttachRequest, Sandbox, endpoint};
use crate::controller::NetworkController;

/// The network that uses links instead of DNS.
const DEFAULT_NETWORK: &str = "bridge";

impl NetworkController {
    /// Returns the containers that this one links to, in `--add-host` format. Skips those that are
    /// not running.
    pub(super) fn linked_hosts(&self, request: &AttachRequest) -> Vec<String> {
        let mut lines = Vec::new();
        for (id, alias) in request.links.iter().filter_map(|link| link.split_once(':')) {
            let Some(other) = self.containers.get(id) else {
                continue;
            };
            let Some(endpoint) = other.sandbox.endpoints.get(DEFAULT_NETWORK) else {
                continue;
            };
            let mut names = vec![alias];
            for name in [other.request.hostname.as_str(), other.request.name.as_str()] {
                if !names.contains(&name) {
                    names.push(name);
                }
            }
            let names = names.join(" ");
            let addresses = endpoint::addresses(endpoint);
            lines.extend(
                addresses
                    .iter()
                    .map(|prefix| format!("{names}:{}", prefix.addr())),
            );
        }
        lines
    }

    /// Regenerates a container's hosts file from the current addresses of its links. Returns the
    /// updated sandbox if the file changed.
    pub(crate) fn update_links(&mut self, container: &str, links: Vec<String>) -> Option<Sandbox> {
        let attached = self.containers.get_mut(container)?;
        attached.request.links = links;
        let (request, mut sandbox) = (attached.request.clone(), attached.sandbox.clone());
        self.render_etc_files(&request, &mut sandbox);
        let attached = self.containers.get_mut(container)?;
        if attached.sandbox.hosts == sandbox.hosts {
            return None;
        }
        attached.sandbox = sandbox.clone();
        Some(sandbox)
    }
}
