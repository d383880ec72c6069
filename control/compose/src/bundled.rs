//! The stack file that a bundle carries. Unlike the form that Docker's client prints, it loses
//! nothing.

use super::section::Section;
use super::yaml::node::{Entry, Node, Value};
use super::{ComposeError, Stack, hooks, site_variables, yaml};
use skep_model::stack::ReleaseNumber;

/// The top-level key of the [`BundleSettings`].
const SETTINGS_KEY: &str = "x-skep-bundle";

/// A top-level key that the bundles of 0.5.0 and earlier may have. It means nothing, and is skipped.
pub(super) const GUARD_KEY: &str = "needs-a-skep-newer-than-0.2.0";

/// The first version that applies the keys of [`Stack::drop_keys_beyond_floor`].
const KEYS_SINCE: &str = "0.6.0";

/// How a bundle asks to be deployed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BundleSettings {
    /// Without it, the bundle's file names the stack.
    pub stack: Option<String>,
    pub prune: bool,
    pub rollback_on_failure: bool,
    /// The number in the name of the file that it was written to.
    pub release: ReleaseNumber,
}

impl Stack {
    /// Returns the stack with extension fields for what its own fields do not print.
    pub(super) fn lossless(&self) -> Self {
        let mut stack = self.clone();
        let ports = stack.services.values_mut().flat_map(|it| &mut it.ports.0);
        for port in ports.filter(|port| !port.host_ip.0.is_empty()) {
            // The field itself is never printed.
            port.extensions.set("host_ip", Value::text(&port.host_ip.0));
        }
        for service in stack
            .services
            .values_mut()
            .filter(|it| !it.ulimits.is_empty())
        {
            // The field itself is printed without its zeros, and then cannot be read.
            let limits = std::mem::take(&mut service.ulimits)
                .into_iter()
                .map(|(name, it)| {
                    (
                        name,
                        Value::map([("soft", it.soft.print()), ("hard", it.hard.print())]),
                    )
                });
            service.extensions.set("ulimits", Value::map(limits));
        }
        stack.services.values_mut().for_each(hooks::restore_keys);
        stack
    }

    /// Removes the keys that 0.5.0 ignores. Its bundles have some of them, and mean a container without.
    pub fn drop_keys_beyond_floor(&mut self) {
        let is_compose = self.is_compose();
        for service in self.services.values_mut() {
            if is_compose {
                service.domainname.clear();
                service.mac_address.clear();
            }
            service.cgroup.clear();
            service.cpu_shares = 0;
            service.cpuset.0.clear();
            service.mem_swappiness = None;
            service.oom_kill_disable = false;
            service.platform.clear();
            service.uts.clear();
            for attachment in service.networks.0.values_mut().flatten() {
                attachment.interface_name.clear();
                attachment.mac_address.clear();
            }
            for bind in service
                .volumes
                .0
                .iter_mut()
                .flat_map(|mount| &mut mount.bind)
            {
                bind.recursive.clear();
            }
        }
    }

    /// Prints the stack for a bundle. `settings` replace any that it has.
    pub fn to_bundle_yaml(&self, settings: &BundleSettings) -> String {
        let mut stack = self.lossless();
        // A node of 0.5.0 must refuse the bundle, and not deploy it without these keys.
        let mut for_floor = stack.clone();
        for_floor.drop_keys_beyond_floor();
        if for_floor != stack {
            KEYS_SINCE.clone_into(&mut stack.needs_version.0);
        }
        stack.extensions.reset(&[SETTINGS_KEY.to_owned()]);
        if *settings != BundleSettings::default() {
            let name = settings.stack.iter().map(|it| ("stack", Value::text(it)));
            let release = Some(&settings.release).filter(|number| !number.is_empty());
            let release = release.map(|number| ("release", Value::text(number.to_string())));
            let value = Value::map(name.chain(release).chain([
                ("prune", Value::Bool(settings.prune)),
                (
                    "rollback_on_failure",
                    Value::Bool(settings.rollback_on_failure),
                ),
            ]));
            stack.extensions.set(SETTINGS_KEY, value);
        }
        let text = yaml::print::print_document::<true>(&stack.print());
        if !site_variables::is_open(&text) {
            return text;
        }
        stack.guard_open_variables();
        yaml::print::print_document::<true>(&stack.print())
    }

    /// Returns the settings of a stack that was read from a bundle.
    pub fn bundle_settings(&self) -> Result<BundleSettings, ComposeError> {
        let mut settings = BundleSettings::default();
        let mut extensions = self.extensions.to_entries();
        let Some((_, value)) = extensions.find(|(key, _)| key == SETTINGS_KEY) else {
            return Ok(settings);
        };
        for Entry { key, node, .. } in Node::from(value).entries()? {
            match key.as_str() {
                "stack" => settings.stack = Some(node.text()?.to_owned()),
                "release" => settings.release = ReleaseNumber::parse(&node.scalar()?),
                "prune" => settings.prune = node.boolean()?,
                "rollback_on_failure" => settings.rollback_on_failure = node.boolean()?,
                // A later version may record more.
                _ => {}
            }
        }
        Ok(settings)
    }
}
