//! Docker's legacy `--link`, which gives containers names on the default bridge, where there is no
//! DNS. The network module writes the resulting hosts files.
//!
//! A link is stored as `ID:ALIAS` with the full container ID, so renames do not affect it. Docker's
//! environment variables for linked containers are not set, because Docker is dropping them.

use super::NetworkService;
use crate::container::Container;
use skep_base::error::{Error, Result};
use skep_model::HostConfig;
use std::sync::Arc;

/// The `NetworkMode` values that mean the default network.
const DEFAULT_NETWORK_MODES: [&str; 3] = ["", "default", "bridge"];

impl NetworkService {
    /// Resolves the links of a new container to container IDs. On a user-defined network, links
    /// belong to the endpoint instead.
    pub(crate) fn resolve_links(&self, host: &mut HostConfig) -> Result<()> {
        let requested = std::mem::take(&mut host.links);
        let mode = host.network_mode.as_str();
        let sharing = match mode.split(':').next() {
            Some("host") => "host type networking",
            Some("container") => "container type network",
            _ => "",
        };
        if !requested.is_empty() && !sharing.is_empty() {
            return Err(Error::invalid(format!(
                "conflicting options: {sharing} can't be used with links. This would result in undefined behavior"
            )));
        }
        if DEFAULT_NETWORK_MODES.contains(&mode) {
            let found = requested.iter().map(|link| self.resolve_link(link));
            host.links = found.collect::<Result<_>>()?;
        }
        Ok(())
    }

    fn resolve_link(&self, link: &str) -> Result<String> {
        let (name, alias) = parse_link(link)?;
        // Not a 404, which clients would take to mean that the image is missing.
        let unknown = |e: Error| {
            let message = format!("could not get container for {name}: {}", e.message);
            Error::invalid(message)
        };
        let mut other = self.containers.find(name).map_err(unknown)?;
        loop {
            let mode = other.lock().record.create.host.network_mode.clone();
            let Some(owner) = mode.strip_prefix("container:") else {
                break;
            };
            other = self.containers.find(owner).map_err(unknown)?;
        }
        if !is_on_default_bridge(&other) {
            return Err(Error::invalid(format!(
                "Cannot link to /{name}, as it does not belong to the default network"
            )));
        }
        Ok(format!("{}:{alias}", other.id))
    }

    /// Converts links to the form of Docker's inspect output, `/db:/web/alias`. Links to removed
    /// containers are omitted.
    pub(crate) fn format_links(&self, snapshot: &mut skep_backend::Container) {
        let links = std::mem::take(&mut snapshot.create.host.links);
        let named = links.iter().filter_map(|link| {
            let (id, alias) = link.split_once(':')?;
            let other = self.containers.find(id).ok()?.name();
            Some(format!("/{other}:/{}/{alias}", snapshot.name))
        });
        snapshot.create.host.links = named.collect();
    }

    /// Removes the link with the given alias. The linked container is not affected.
    pub async fn unlink(&self, name_or_id: &str, alias: &str) -> Result<()> {
        let container = self.containers.find(name_or_id)?;
        let _guard = container.op_lock.lock().await;
        let mut record = container.lock().record.clone();
        let links = &mut record.create.host.links;
        let before = links.len();
        links.retain(|link| link.split_once(':').is_none_or(|(_, name)| name != alias));
        if links.len() == before {
            let message = format!("No such container: {name_or_id}/{alias}");
            return Err(Error::not_found(message));
        }
        self.record_log.save_record(&container, record).await?;
        self.write_links(&container).await;
        Ok(())
    }

    /// Updates the hosts files of the containers that link to `changed`, after it was renamed or
    /// started, possibly with a new address.
    pub(crate) fn update_linked(&self, changed: &Container) {
        let prefix = format!("{}:", changed.id);
        let is_linked = |other: &Arc<Container>| {
            let inner = other.lock();
            let mut links = inner.record.create.host.links.iter();
            links.any(|link| link.starts_with(&prefix))
        };
        for other in self.containers.all().into_iter().filter(is_linked) {
            let service = self.clone();
            skep_base::threads::spawn(async move { service.refresh_links(&other).await }).detach();
        }
    }

    async fn refresh_links(&self, container: &Arc<Container>) {
        let _guard = container.op_lock.lock().await;
        self.write_links(container).await;
    }

    /// Rewrites a running container's hosts file to match its links.
    async fn write_links(&self, container: &Arc<Container>) {
        let links = {
            let inner = container.lock();
            if !inner.state.is_running() {
                return;
            }
            inner.record.create.host.links.clone()
        };
        let network = &self.network;
        if let Some(sandbox) = network.update_links(container.id.as_str(), links).await {
            self.replace_sandbox(container, sandbox).await;
        }
    }
}

fn is_on_default_bridge(container: &Container) -> bool {
    let inner = container.lock();
    let create = &inner.record.create;
    DEFAULT_NETWORK_MODES.contains(&create.host.network_mode.as_str())
        || create.networking.endpoints_config.contains_key("bridge")
}

/// Parses `NAME[:ALIAS]`, or a link in inspect format, into name and alias.
fn parse_link(link: &str) -> Result<(&str, &str)> {
    let (name, alias) = link.split_once(':').unwrap_or((link, link));
    let (name, alias) = match name.strip_prefix('/') {
        Some(name) => (name, alias.rsplit('/').next().unwrap_or(alias)),
        None => (name, alias),
    };
    // The alias is written to a hosts file as one field.
    let is_word = |c: char| !c.is_whitespace() && !":=/".contains(c);
    if name.is_empty() || alias.is_empty() || !alias.chars().all(is_word) {
        return Err(Error::invalid(format!("bad format for links: {link}")));
    }
    Ok((name, alias))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_three_link_forms_and_rejects_malformed_ones() {
        for (link, expected) in [
            ("db", ("db", "db")),
            ("db:data", ("db", "data")),
            ("/db:/web/data", ("db", "data")),
        ] {
            assert_eq!(parse_link(link).expect("is valid"), expected);
        }
        for link in ["", "db:", ":data", "db:a:b", "db:a b"] {
            let message = parse_link(link).expect_err("is wrong").message;
            assert_eq!(message, format!("bad format for links: {link}"));
        }
    }
}
