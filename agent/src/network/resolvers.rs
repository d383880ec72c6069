//! Derives a container's `resolv.conf` from the node's.

use super::core::{Core, HostFiles, read};
use super::files::Resolvers;
use super::{Attach, Network, Sandbox};

impl Network {
    /// Returns the contents of the host files from which `resolv.conf` is derived.
    pub(crate) fn resolver_files() -> Vec<String> {
        let files = HostFiles::default();
        vec![
            read(&files.resolv_conf),
            read(&files.resolv_conf_behind_stub),
        ]
    }

    /// Regenerates a running container's `resolv.conf`. Returns the text if it changed.
    pub(crate) async fn renew_resolvers(&self, container: &str) -> Option<String> {
        let container = container.to_owned();
        self.act(move |core| core.renew_resolvers(&container)).await
    }
}

impl Core {
    fn renew_resolvers(&mut self, container: &str) -> Option<String> {
        let mut owner = self.containers.get(container)?;
        // A chain of `container:` modes cannot be longer than the number of containers.
        for _ in 0..self.containers.len() {
            match owner.wish.mode.strip_prefix("container:") {
                Some(other) => owner = self.containers.get(other)?,
                None => break,
            }
        }
        let text = self.resolv_conf(&owner.wish, &owner.sandbox);
        let known = &mut self.containers.get_mut(container)?.sandbox.resolv_conf;
        (std::mem::replace(known, text.clone()) != text).then_some(text)
    }

    pub(super) fn resolv_conf(&self, wish: &Attach, sandbox: &Sandbox) -> String {
        let mut resolvers = Resolvers::parse(&read(&self.host_files.resolv_conf));
        let (is_host, is_named) = (sandbox.netns.is_none(), self.has_names(sandbox));
        if !is_host && !is_named && resolvers.servers == ["127.0.0.53"] {
            resolvers = Resolvers::parse(&read(&self.host_files.resolv_conf_behind_stub));
        }
        let resolvers = resolvers.overridden(&wish.dns, &wish.dns_search, &wish.dns_options);
        match (is_named, is_host || !wish.dns.is_empty()) {
            (true, _) => resolvers.embedded().text(),
            (false, false) => resolvers.without_loopback().text(),
            (false, true) => resolvers.text(),
        }
    }
}
