//! Docker's legacy `--link`, which gives containers names on the default bridge, where there is no
//! DNS. The network module writes the resulting hosts files.
//!
//! A link is stored as `ID:ALIAS` with the full container ID, so renames do not affect it. Docker's
//! environment variables for linked containers are not set, because Docker is dropping them.

use super::Executor;
use super::container::Container;
use crate::backend;
use crate::error::{Error, Result};
use skep_control::model::HostConfig;
use std::sync::Arc;

/// The `NetworkMode` values that mean the default network.
const DEFAULT: [&str; 3] = ["", "default", "bridge"];

impl Executor {
    /// Resolves the links of a new container to container IDs. On a user-defined network, links
    /// belong to the endpoint instead.
    pub(super) fn resolve_links(&self, host: &mut HostConfig) -> Result<()> {
        let asked = std::mem::take(&mut host.links);
        let mode = host.network_mode.as_str();
        let sharing = match mode.split(':').next() {
            Some("host") => "host type networking",
            Some("container") => "container type network",
            _ => "",
        };
        if !asked.is_empty() && !sharing.is_empty() {
            return Err(Error::invalid(format!(
                "conflicting options: {sharing} can't be used with links. This would result in undefined behavior"
            )));
        }
        if DEFAULT.contains(&mode) {
            let found = asked.iter().map(|link| self.resolve_link(link));
            host.links = found.collect::<Result<_>>()?;
        }
        Ok(())
    }

    fn resolve_link(&self, link: &str) -> Result<String> {
        let (name, alias) = parse(link)?;
        // Not a 404, which clients would take to mean that the image is missing.
        let unknown = |e: Error| {
            let message = format!("could not get container for {name}: {}", e.message);
            Error::invalid(message)
        };
        let mut other = self.find(name).map_err(unknown)?;
        loop {
            let mode = other.life().record.create.host.network_mode.clone();
            let Some(owner) = mode.strip_prefix("container:") else {
                break;
            };
            other = self.find(owner).map_err(unknown)?;
        }
        if !is_on_default(&other) {
            return Err(Error::invalid(format!(
                "Cannot link to /{name}, as it does not belong to the default network"
            )));
        }
        Ok(format!("{}:{alias}", other.id))
    }

    /// Converts links to the form of Docker's inspect output, `/db:/web/alias`. Links to removed
    /// containers are omitted.
    pub(super) fn name_links(&self, copy: &mut backend::Container) {
        let links = std::mem::take(&mut copy.create.host.links);
        let named = links.iter().filter_map(|link| {
            let (id, alias) = link.split_once(':')?;
            let other = self.find(id).ok()?.name();
            Some(format!("/{other}:/{}/{alias}", copy.name))
        });
        copy.create.host.links = named.collect();
    }

    /// Removes the link with the given alias. The linked container is not affected.
    pub(crate) async fn unlink(&self, wanted: &str, alias: &str) -> Result<()> {
        let container = self.find(wanted)?;
        let _serial = container.serial.lock().await;
        let mut record = container.life().record.clone();
        let links = &mut record.create.host.links;
        let before = links.len();
        links.retain(|link| link.split_once(':').is_none_or(|(_, name)| name != alias));
        if links.len() == before {
            let message = format!("No such container: {wanted}/{alias}");
            return Err(Error::not_found(message));
        }
        self.keep(&container, record).await?;
        self.write_links(&container).await;
        Ok(())
    }

    /// Updates the hosts files of the containers that link to `changed`, after it was renamed or
    /// started, possibly with a new address.
    pub(super) fn tell_linked(&self, changed: &Container) {
        let to_it = format!("{}:", changed.id);
        let is_linked = |other: &Arc<Container>| {
            let life = other.life();
            let mut links = life.record.create.host.links.iter();
            links.any(|link| link.starts_with(&to_it))
        };
        for other in self.all().into_iter().filter(is_linked) {
            let executor = self.clone();
            crate::threads::spawn(async move { executor.follow_links(&other).await }).detach();
        }
    }

    async fn follow_links(&self, container: &Arc<Container>) {
        let _serial = container.serial.lock().await;
        self.write_links(container).await;
    }

    /// Rewrites a running container's hosts file to match its links.
    async fn write_links(&self, container: &Arc<Container>) {
        let links = {
            let life = container.life();
            if !life.state.is_running() {
                return;
            }
            life.record.create.host.links.clone()
        };
        let network = &self.0.network;
        if let Some(sandbox) = network.follow_links(container.id.as_str(), links).await {
            self.replace_sandbox(container, sandbox).await;
        }
    }
}

fn is_on_default(container: &Container) -> bool {
    let life = container.life();
    let create = &life.record.create;
    DEFAULT.contains(&create.host.network_mode.as_str())
        || create.networking.endpoints_config.contains_key("bridge")
}

/// Parses `NAME[:ALIAS]`, or a link in inspect format, into name and alias.
fn parse(link: &str) -> Result<(&str, &str)> {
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
        for (link, wanted) in [
            ("db", ("db", "db")),
            ("db:data", ("db", "data")),
            ("/db:/web/data", ("db", "data")),
        ] {
            assert_eq!(parse(link).expect("is valid"), wanted);
        }
        for link in ["", "db:", ":data", "db:a:b", "db:a b"] {
            let refused = parse(link).expect_err("is wrong").message;
            assert_eq!(refused, format!("bad format for links: {link}"));
        }
    }
}
