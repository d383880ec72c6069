//! Derives a container's `resolv.conf` from the node's.

use super::etc_files::ResolvConf;
use crate::controller::{HostFiles, NetworkController, read_or_empty};
use crate::{AttachRequest, Network, Sandbox};

impl Network {
    /// Returns the contents of the host files from which `resolv.conf` is derived.
    pub fn resolver_files() -> Vec<String> {
        let files = HostFiles::default();
        vec![
            read_or_empty(&files.resolv_conf),
            read_or_empty(&files.resolv_conf_behind_stub),
        ]
    }

    /// Regenerates a running container's `resolv.conf`. Returns the text if it changed.
    pub async fn refresh_resolv_conf(&self, container: &str) -> Option<String> {
        let container = container.to_owned();
        self.with_controller(move |controller| controller.refresh_resolv_conf(&container))
            .await
    }
}

impl NetworkController {
    fn refresh_resolv_conf(&mut self, container: &str) -> Option<String> {
        let mut owner = self.containers.get(container)?;
        // A chain of `container:` modes cannot be longer than the number of containers.
        for _ in 0..self.containers.len() {
            match owner.request.mode.strip_prefix("container:") {
                Some(other) => owner = self.containers.get(other)?,
                None => break,
            }
        }
        let text = self.resolv_conf(&owner.request, &owner.sandbox);
        let stored = &mut self.containers.get_mut(container)?.sandbox.resolv_conf;
        (std::mem::replace(stored, text.clone()) != text).then_some(text)
    }

    pub(crate) fn resolv_conf(&self, request: &AttachRequest, sandbox: &Sandbox) -> String {
        let mut resolvers = ResolvConf::parse(&read_or_empty(&self.host_files.resolv_conf));
        let (is_host, has_dns) = (sandbox.netns.is_none(), self.has_dns(sandbox));
        if !is_host && !has_dns && resolvers.servers == ["127.0.0.53"] {
            resolvers = ResolvConf::parse(&read_or_empty(&self.host_files.resolv_conf_behind_stub));
        }
        let resolvers =
            resolvers.with_overrides(&request.dns, &request.dns_search, &request.dns_options);
        match (has_dns, is_host || !request.dns.is_empty()) {
            (true, _) => resolvers.with_embedded().render(),
            (false, false) => resolvers.without_loopback().render(),
            (false, true) => resolvers.render(),
        }
    }
}
