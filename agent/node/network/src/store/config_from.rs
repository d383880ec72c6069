//! Networks that take their settings from a config-only network.
//!
//! A config-only network cannot be joined. It holds node-specific settings, such as the parent
//! interface and subnets, for the networks that refer to it.
//!
//! Invariant: a swarm network that refers to one uses the settings of this node's config-only
//! network, and has none if that does not exist.

use super::Catalog;
use skep_base::error::{Error, Result};
use skep_control::request::check_ipam;
use skep_model::{Network as NetworkRecord, NetworkSpec};

/// Validates the spec of a config-only network.
pub(super) fn check_template(spec: &mut NetworkSpec) -> Result<()> {
    if spec.settings_of().is_some() {
        return Err(Error::forbidden(
            "a configuration network cannot depend on another configuration network",
        ));
    }
    if spec.ingress || spec.internal || spec.attachable {
        return Err(Error::forbidden(
            "configuration network can only contain network specific fields. Network operator fields like [ ingress | internal | attachable | scope ] are not supported.",
        ));
    }
    check_ipam(&spec.ipam)?;
    spec.driver = "null".into();
    Ok(())
}

impl Catalog {
    /// Copies the settings of the referenced config-only network into a new network's spec.
    pub(super) fn inherit(&self, spec: &mut NetworkSpec) -> Result<()> {
        let Some(from) = spec.settings_of() else {
            return Ok(());
        };
        let ipam = &spec.ipam;
        let has_addresses = !ipam.config.is_empty() || !ipam.options.is_empty();
        let has_families = spec.enable_ipv4 == Some(false) || spec.enable_ipv6 == Some(true);
        if has_addresses || has_families || !spec.labels.is_empty() {
            return Err(Error::forbidden(
                "user-specified configurations are not supported if the network depends on a configuration network",
            ));
        }
        if !spec.options.is_empty() {
            return Err(Error::forbidden(
                "network driver options are not supported if the network depends on a configuration network",
            ));
        }
        let template = self.template(from)?;
        copy_settings(spec, &template.spec);
        Ok(())
    }

    /// Reapplies this node's current config-only networks to the swarm networks.
    pub(super) fn reapply_templates(&mut self) {
        let mut cluster = std::mem::take(&mut self.cluster);
        for record in cluster.values_mut() {
            if let Some(from) = record.spec.settings_of()
                && let Ok(template) = self.template(from)
            {
                copy_settings(&mut record.spec, &template.spec);
            }
        }
        self.cluster = cluster;
    }

    fn template(&self, name: &str) -> Result<&NetworkRecord> {
        let mut local = self.local.values();
        local
            .find(|record| record.spec.config_only && record.spec.name == name)
            .ok_or_else(|| {
                Error::not_found(format!("configuration network \"{name}\" does not exist"))
            })
    }

    /// Finds a network and checks that containers can join it.
    pub(crate) fn find_joinable(&self, reference: &str) -> Result<&NetworkRecord> {
        let record = self.find(reference)?;
        if record.spec.config_only {
            return Err(Error::forbidden(
                "cannot create endpoint on configuration-only network",
            ));
        }
        let is_swarm = !self.is_local(&record.id);
        if let Some(from) = record.spec.settings_of().filter(|_| is_swarm)
            && self.template(from)?.spec.ipam.config.is_empty()
        {
            return Err(Error::invalid(format!(
                "configuration network \"{from}\" has no subnet on this node: create it with --subnet"
            )));
        }
        Ok(record)
    }

    /// Whether other networks have their settings from this one.
    pub(crate) fn is_inherited(&self, record: &NetworkRecord) -> bool {
        let name = record.spec.name.as_str();
        record.spec.config_only
            && self
                .all()
                .any(|other| other.spec.settings_of() == Some(name))
    }
}

fn copy_settings(spec: &mut NetworkSpec, template: &NetworkSpec) {
    spec.enable_ipv4 = template.enable_ipv4;
    spec.enable_ipv6 = template.enable_ipv6;
    spec.ipam = template.ipam.clone();
    spec.options = template.options.clone();
    spec.labels = template.labels.clone();
}
