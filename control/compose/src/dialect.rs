//! Chooses between the two meanings of a file, and names the keys in which they differ.
//!
//! Where `docker stack` refuses a key or makes a task that never starts, both have Compose's meaning.

use super::error::ComposeError;
use super::model::{Service, Stack};
use super::site_variables::{self, SITE_KEY};
use super::yaml::node::{Node, Value};
use super::{File, Surroundings, interpolate, yaml};
use std::collections::BTreeSet;

/// The top-level key that chooses the meaning.
pub(super) const SWITCH_KEY: &str = "x-skep-compose";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Dialect {
    /// The meaning of `docker stack`.
    #[default]
    Stack,
    /// The meaning of `docker compose`.
    Compose,
}

/// What files say of themselves. Reading them depends on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Header {
    pub dialect: Option<Dialect>,
    /// The project's name.
    pub name: Option<String>,
    /// The variables that a bundle leaves to each site.
    pub site_variables: BTreeSet<String>,
}

impl Header {
    /// Reads the files that the user named. A later one overrides an earlier one.
    pub fn read(files: &[File], context: &Surroundings) -> Result<Self, ComposeError> {
        let mut header = Self::default();
        for file in files.iter().filter(|file| file.folder.is_none()) {
            // Syntax errors are reported when the whole file is read.
            let (entries, _) = yaml::read::read_document(&file.text).unwrap_or_default();
            for mut entry in entries
                .into_iter()
                .filter(|entry| [SWITCH_KEY, SITE_KEY, "name"].contains(&&*entry.key))
            {
                let read = header.set(&entry.key, &mut entry.node, context);
                read.map_err(|problem| problem.within(&entry.key).in_file(&file.name))?;
            }
        }
        Ok(header)
    }

    fn set(
        &mut self,
        key: &str,
        node: &mut Node,
        context: &Surroundings,
    ) -> Result<(), ComposeError> {
        if context.interpolates {
            let lookup = |name: &str| context.variable(name);
            interpolate::interpolate(node, Dialect::Compose, &lookup, &mut Vec::new())?;
        }
        match key {
            SWITCH_KEY if node.boolean()? => self.dialect = Some(Dialect::Compose),
            SWITCH_KEY => self.dialect = Some(Dialect::Stack),
            SITE_KEY => self
                .site_variables
                .extend(site_variables::read_names(node)?),
            _ => self.name = node.scalar().ok().filter(|name| !name.is_empty()),
        }
        Ok(())
    }
}

impl Stack {
    /// Returns true if the stack has Compose's meaning.
    pub fn is_compose(&self) -> bool {
        self.extensions
            .get(SWITCH_KEY)
            .is_some_and(|it| it.value == Value::Bool(true))
    }
}

/// Returns the one warning for a stack to which Compose would give another meaning. `keys` has
/// those that were found while reading.
pub(super) fn warning(stack: &Stack, mut keys: BTreeSet<String>) -> Option<String> {
    keys.extend(
        stack
            .services
            .values()
            .flat_map(differences)
            .map(str::to_owned),
    );
    let keys = Vec::from_iter(keys).join(", ");
    (!keys.is_empty()).then(|| {
        format!(
            "these keys have the meaning of docker stack, not of Compose: {keys}. For Compose's \
             meaning, use --compose or add {SWITCH_KEY}: true; to keep this one, add {SWITCH_KEY}: false"
        )
    })
}

fn differences(service: &Service) -> impl Iterator<Item = &'static str> {
    let has_policy = service.deploy.restart_policy.is_some();
    let is_ordered = service
        .deploy
        .labels
        .0
        .contains_key(skep_model::DEPENDS_LABEL);
    let mut mounts = service.volumes.0.iter();
    let mut awaited = service.depends_on.0.iter();
    let is_ignored = |mode: &str| !["", "host", "default", "private"].contains(&mode);
    [
        ("network_mode (ignored)", is_ignored(&service.network_mode)),
        ("pid (ignored)", is_ignored(&service.pid.0)),
        ("ipc (ignored)", is_ignored(&service.ipc)),
        (
            "restart (\"no\" restarts too)",
            service.restart == "no" && !has_policy,
        ),
        (
            "depends_on (no start order)",
            !is_ordered && awaited.any(|it| it.condition.is_none()),
        ),
        (
            "volumes (a restart empties an anonymous one)",
            mounts.any(|it| it.kind == "volume" && it.source.is_empty()),
        ),
    ]
    .into_iter()
    .filter_map(|(key, differs)| differs.then_some(key))
}
