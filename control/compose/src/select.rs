//! Selects the services of active profiles and resolves `extends`, within a file and across files.

use super::copies::Copies;
use super::error::{ComposeError, Position, closest_match};
use super::merge_tags::KeyPath;
use super::model::{Service, Stack};
use super::resolve;
use super::section::Section;
use super::yaml::node::{Entry, MergeMode, Node, Value};
use std::collections::{BTreeMap, BTreeSet};

/// The resolved services of `extends` files, by absolute file path.
pub(super) type Bases = BTreeMap<String, BTreeMap<String, Service>>;

/// Maximum number of services in one chain of `extends`.
const CHAIN_MAX: usize = 1_000;

/// The `profiles` and `extends` settings of a file's services, by service name.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) profiles: BTreeMap<String, Vec<String>>,
    /// The base of each service that has `extends`.
    bases: BTreeMap<String, (Position, Base)>,
    /// The paths tagged `!reset` or `!override`, at which earlier values are discarded.
    pub(super) replaced: Vec<KeyPath>,
    /// The services to omit, as computed by [`left_out`].
    pub(super) inactive: BTreeSet<String>,
}

/// A service that another one extends.
#[derive(Debug)]
pub(super) struct Base {
    service: String,
    /// The position of the reference and the file's path. `None` means the same file.
    pub(super) file: Option<(Position, String)>,
}

impl Selection {
    /// Removes `profiles` and `extends` from the services and returns them.
    pub(super) fn extract(services: &mut [Entry]) -> Result<Self, ComposeError> {
        let mut selection = Self::default();
        for service in services {
            let Value::Map(entries) = &mut service.node.value else {
                continue;
            };
            if service.node.merge == MergeMode::Reset {
                continue;
            }
            let name = &service.key;
            let mut take = |key: &str| {
                let at = entries.iter().position(|entry| entry.key == key);
                at.map(|at| entries.remove(at))
            };
            if let Some(profiles) = take("profiles") {
                if profiles.node.merge != MergeMode::Combine {
                    selection.replaced.push(profiles_path(name));
                }
                if profiles.node.merge != MergeMode::Reset {
                    let names = string_list(&profiles.node);
                    let names = names.map_err(|error| error.within("profiles").within(name))?;
                    selection.profiles.insert(name.clone(), names);
                }
            }
            if let Some(extends) = take("extends") {
                let base = extends.node.reject_merge_tag();
                let base = base.and_then(|()| Base::read(&extends.node));
                let base = base.map_err(|error| error.within("extends").within(name))?;
                selection
                    .bases
                    .insert(name.clone(), (extends.position, base));
            }
        }
        Ok(selection)
    }

    /// Clears an earlier file's profiles where this file resets or overrides them.
    pub(super) fn replace_profiles(&self, earlier: &mut Self) {
        earlier.profiles.retain(|service, _| {
            let path = profiles_path(service);
            let mut replaced = self.replaced.iter();
            !replaced.any(|replaced| path.starts_with(replaced))
        });
    }

    /// Resolves `extends` in the file's services, then removes the inactive ones. `dir` is the
    /// base directory for the file's paths.
    pub(super) fn apply(
        self,
        stack: &mut Stack,
        bases: &Bases,
        dir: &str,
        copies: &mut Copies,
    ) -> Result<(), ComposeError> {
        let mut scope = ExtendsScope {
            local: &stack.services,
            bases,
            dir,
            merged: BTreeMap::new(),
            copies,
        };
        for name in self.bases.keys() {
            for link in self.unmerged_chain(&scope, name)?.into_iter().rev() {
                self.merge_base(&mut scope, link)?;
            }
        }
        let merged = scope.merged.into_iter();
        let merged: Vec<_> = merged.map(|(name, (service, _))| (name, service)).collect();
        stack.services.extend(merged);
        let inactive = &self.inactive;
        stack.services.retain(|name, _| !inactive.contains(name));
        Ok(())
    }

    /// Returns `name` and the services that it extends, as far as they are not
    /// merged yet.
    fn unmerged_chain<'a>(
        &'a self,
        scope: &ExtendsScope<'_>,
        name: &'a str,
    ) -> Result<Vec<&'a str>, ComposeError> {
        let mut chain = Vec::new();
        let mut seen = BTreeSet::new();
        let mut next = Some(name);
        while let Some(name) = next.filter(|name| !scope.merged.contains_key(*name))
            && let Some((position, base)) = self.bases.get(name)
        {
            if !seen.insert(name) {
                let error =
                    ComposeError::new(*position, "leads back to the service itself".to_owned());
                return Err(error.within("extends").within(name));
            }
            chain.push(name);
            next = base.file.is_none().then_some(&base.service);
        }
        Ok(chain)
    }

    /// Merges a service with its base, which is merged already.
    fn merge_base(&self, scope: &mut ExtendsScope<'_>, name: &str) -> Result<(), ComposeError> {
        let Some((position, base)) = self.bases.get(name) else {
            return Ok(());
        };
        let fail = |message: String| {
            Err(ComposeError::new(*position, message)
                .within("extends")
                .within(name))
        };
        let (location, services) = match &base.file {
            None => ("the same file", scope.local),
            Some((_, file)) => match scope.bases.get(&resolve::absolute_path(scope.dir, file)) {
                Some(services) => (file.as_str(), services),
                None => return fail(format!("names {file}, which was not read")),
            },
        };
        let Some(parent) = services.get(&base.service) else {
            let hint = match closest_match(&base.service, services.keys().map(String::as_str)) {
                Some(scope) => format!("did you mean {scope}?"),
                None => format!("define it in {location}"),
            };
            return fail(format!("undefined service {:?}: {hint}", base.service));
        };
        let merged = scope
            .merged
            .get(&base.service)
            .filter(|_| base.file.is_none());
        let (parent, depth) = merged.map_or((parent, 1), |(service, depth)| (service, depth + 1));
        if depth > CHAIN_MAX {
            return fail(format!(
                "the limit \"chain of extends\" is {CHAIN_MAX} services"
            ));
        }
        if let Err(message) = scope.copies.add("extends", parent) {
            return fail(message);
        }
        let mut service = parent.clone();
        for path in &self.replaced {
            if let [section, owner, field @ ..] = path.as_slice()
                && section == "services"
                && owner == name
                && !field.is_empty()
            {
                service.reset(field);
            }
        }
        service.merge_from(scope.local.get(name).cloned().unwrap_or_default());
        scope.merged.insert(name.to_owned(), (service, depth));
        Ok(())
    }
}

/// Returns the services that are in no active profile, considering all files. `active` is a
/// comma-separated list of profiles, where `*` means all.
pub(super) fn inactive_services<'a>(
    files: impl Iterator<Item = &'a Selection>,
    active: &str,
) -> BTreeSet<String> {
    let mut profiles: BTreeMap<&String, Vec<&String>> = BTreeMap::new();
    for (service, names) in files.flat_map(|file| &file.profiles) {
        profiles.entry(service).or_default().extend(names);
    }
    let active: BTreeSet<&str> = active.split(',').map(str::trim).collect();
    profiles.retain(|_, names| {
        let is_active = names.iter().any(|name| active.contains(name.as_str()));
        !is_active && !names.is_empty() && !active.contains("*")
    });
    profiles.into_keys().cloned().collect()
}

/// Returns the path of a service's `profiles` key.
fn profiles_path(service: &str) -> KeyPath {
    ["services", service, "profiles"].map(str::to_owned).into()
}

fn string_list(node: &Node) -> Result<Vec<String>, ComposeError> {
    let text = |item: &Node| item.text().map(str::to_owned);
    node.items()?.iter().map(text).collect()
}

/// The services that `extends` can refer to.
struct ExtendsScope<'a> {
    local: &'a BTreeMap<String, Service>,
    bases: &'a Bases,
    dir: &'a str,
    /// The services merged so far, each with the length of its chain.
    merged: BTreeMap<String, (Service, usize)>,
    copies: &'a mut Copies,
}

impl Base {
    /// Parses `extends: base` or `extends: {service: base, file: common.yml}`.
    pub(super) fn read(node: &Node) -> Result<Self, ComposeError> {
        let Value::Map(entries) = &node.value else {
            let service = node.text()?.to_owned();
            return Ok(Self {
                service,
                file: None,
            });
        };
        let mut service = None;
        let mut file = None;
        for entry in entries {
            match entry.key.as_str() {
                "service" => service = Some(entry.node.text()?.to_owned()),
                "file" => file = Some((entry.node.position, entry.node.text()?.to_owned())),
                other => {
                    let message = format!("Additional property {other} is not allowed");
                    return Err(ComposeError::new(entry.position, message));
                }
            }
        }
        let service = service.ok_or_else(|| node.error("does not specify a service"))?;
        Ok(Self { service, file })
    }
}
