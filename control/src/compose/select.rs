//! Selects the services of active profiles and resolves `extends`, within a file and across files.

use super::model::{Service, Stack};
use super::node::{Entry, Merge, Node, Value};
use super::part::Part;
use super::problem::{Place, Problem, nearest};
use super::replace::Path;
use super::resolve;
use std::collections::{BTreeMap, BTreeSet};

/// The resolved services of `extends` files, by absolute file path.
pub(super) type Bases = BTreeMap<String, BTreeMap<String, Service>>;

/// Maximum number of services in one chain of `extends`.
const CHAIN_MAX: usize = 1_000;
/// Maximum bytes that `extends` may copy within one file, as estimated by [`size_of_service`].
const COPIED_BYTES_MAX: usize = 64 << 20;

/// The `profiles` and `extends` settings of a file's services, by service name.
#[derive(Debug, Default)]
pub(super) struct Selection {
    profiles: BTreeMap<String, Vec<String>>,
    /// The base of each service that has `extends`.
    bases: BTreeMap<String, (Place, Base)>,
    /// The paths tagged `!reset` or `!override`, at which earlier values are discarded.
    pub(super) replaced: Vec<Path>,
    /// The services to omit, as computed by [`left_out`].
    pub(super) left_out: BTreeSet<String>,
}

/// A service that another one extends.
#[derive(Debug)]
pub(super) struct Base {
    service: String,
    /// The position of the reference and the file's path. `None` means the same file.
    pub(super) file: Option<(Place, String)>,
}

impl Selection {
    /// Removes `profiles` and `extends` from the services and returns them.
    pub(super) fn take(services: &mut [Entry]) -> Result<Self, Problem> {
        let mut selection = Self::default();
        for service in services {
            let Value::Map(entries) = &mut service.node.value else {
                continue;
            };
            if service.node.merge == Merge::Neither {
                continue;
            }
            let name = &service.key;
            let mut take = |word: &str| {
                let at = entries.iter().position(|entry| entry.key == word);
                at.map(|at| entries.remove(at))
            };
            if let Some(profiles) = take("profiles") {
                if profiles.node.merge != Merge::Both {
                    selection.replaced.push(profiles_of(name));
                }
                if profiles.node.merge != Merge::Neither {
                    let names = texts(&profiles.node);
                    let names = names.map_err(|problem| problem.within("profiles").within(name))?;
                    selection.profiles.insert(name.clone(), names);
                }
            }
            if let Some(extends) = take("extends") {
                let base = extends.node.merges();
                let base = base.and_then(|()| Base::read(&extends.node));
                let base = base.map_err(|problem| problem.within("extends").within(name))?;
                selection.bases.insert(name.clone(), (extends.place, base));
            }
        }
        Ok(selection)
    }

    /// Clears an earlier file's profiles where this file resets or overrides them.
    pub(super) fn replace_profiles(&self, earlier: &mut Self) {
        earlier.profiles.retain(|service, _| {
            let path = profiles_of(service);
            let mut replaced = self.replaced.iter();
            !replaced.any(|replaced| path.starts_with(replaced))
        });
    }

    /// Resolves `extends` in the file's services, then removes the inactive ones. `folder` is the
    /// base directory for the file's paths.
    pub(super) fn apply(
        self,
        stack: &mut Stack,
        bases: &Bases,
        folder: &str,
    ) -> Result<(), Problem> {
        let mut known = Known {
            own: &stack.services,
            bases,
            folder,
            whole: BTreeMap::new(),
            copied_bytes: 0,
        };
        for name in self.bases.keys() {
            for link in self.chain(&known, name)?.into_iter().rev() {
                self.extend(&mut known, link)?;
            }
        }
        let whole = known.whole.into_iter();
        let whole: Vec<_> = whole.map(|(name, (service, _))| (name, service)).collect();
        stack.services.extend(whole);
        let left_out = &self.left_out;
        stack.services.retain(|name, _| !left_out.contains(name));
        Ok(())
    }

    /// Returns `name` and the services that it extends, as far as they are not
    /// merged yet.
    fn chain<'a>(&'a self, known: &Known<'_>, name: &'a str) -> Result<Vec<&'a str>, Problem> {
        let (mut chain, mut seen) = (Vec::new(), BTreeSet::new());
        let mut next = Some(name);
        while let Some(name) = next.filter(|name| !known.whole.contains_key(*name))
            && let Some((place, base)) = self.bases.get(name)
        {
            if !seen.insert(name) {
                let problem = Problem::new(*place, "leads back to the service itself".to_owned());
                return Err(problem.within("extends").within(name));
            }
            chain.push(name);
            next = base.file.is_none().then_some(&base.service);
        }
        Ok(chain)
    }

    /// Merges a service with its base, which is merged already.
    fn extend(&self, known: &mut Known<'_>, name: &str) -> Result<(), Problem> {
        let Some((place, base)) = self.bases.get(name) else {
            return Ok(());
        };
        let wrong = |what: String| Err(Problem::new(*place, what).within("extends").within(name));
        let (there, services) = match &base.file {
            None => ("the same file", known.own),
            Some((_, file)) => match known.bases.get(&resolve::absolute(known.folder, file)) {
                Some(services) => (file.as_str(), services),
                None => return wrong(format!("names {file}, which was not read")),
            },
        };
        let Some(found) = services.get(&base.service) else {
            let hint = match nearest(&base.service, services.keys().map(String::as_str)) {
                Some(known) => format!("did you mean {known}?"),
                None => format!("define it in {there}"),
            };
            return wrong(format!("undefined service {:?}: {hint}", base.service));
        };
        let merged = known
            .whole
            .get(&base.service)
            .filter(|_| base.file.is_none());
        let (found, depth) = merged.map_or((found, 1), |(service, depth)| (service, depth + 1));
        if depth > CHAIN_MAX {
            return wrong(format!(
                "the limit \"chain of extends\" is {CHAIN_MAX} services"
            ));
        }
        known.copied_bytes += size_of_service(found);
        if known.copied_bytes > COPIED_BYTES_MAX {
            let most = COPIED_BYTES_MAX >> 20;
            return wrong(format!(
                "the limit \"copied by extends\" is {most} MiB: split the stack"
            ));
        }
        let mut service = found.clone();
        for path in &self.replaced {
            if let [section, of, field @ ..] = path.as_slice()
                && section == "services"
                && of == name
                && !field.is_empty()
            {
                service.forget(field);
            }
        }
        service.lay_over(known.own.get(name).cloned().unwrap_or_default());
        known.whole.insert(name.to_owned(), (service, depth));
        Ok(())
    }
}

/// Estimates a service's memory by the length of its debug text, in bytes.
fn size_of_service(service: &Service) -> usize {
    format!("{service:?}").len()
}

/// Returns the services that are in no active profile, considering all files. `active` is a
/// comma-separated list of profiles, where `*` means all.
pub(super) fn left_out<'a>(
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
fn profiles_of(service: &str) -> Path {
    ["services", service, "profiles"].map(str::to_owned).into()
}

fn texts(node: &Node) -> Result<Vec<String>, Problem> {
    let text = |item: &Node| item.text().map(str::to_owned);
    node.items()?.iter().map(text).collect()
}

/// The services that `extends` can refer to.
struct Known<'a> {
    own: &'a BTreeMap<String, Service>,
    bases: &'a Bases,
    folder: &'a str,
    /// The services merged so far, each with the length of its chain.
    whole: BTreeMap<String, (Service, usize)>,
    copied_bytes: usize,
}

impl Base {
    /// Parses `extends: base` or `extends: {service: base, file: common.yml}`.
    pub(super) fn read(node: &Node) -> Result<Self, Problem> {
        let Value::Map(entries) = &node.value else {
            let service = node.text()?.to_owned();
            return Ok(Self {
                service,
                file: None,
            });
        };
        let (mut service, mut file) = (None, None);
        for entry in entries {
            match entry.key.as_str() {
                "service" => service = Some(entry.node.text()?.to_owned()),
                "file" => file = Some((entry.node.place, entry.node.text()?.to_owned())),
                other => {
                    let what = format!("Additional property {other} is not allowed");
                    return Err(Problem::new(entry.place, what));
                }
            }
        }
        let service = service.ok_or_else(|| node.wrong("does not specify a service"))?;
        Ok(Self { service, file })
    }
}
