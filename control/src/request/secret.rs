//! Creates, updates and removes secrets and configs, and validates services' references to them.

use super::*;
use crate::catalog::{self, CatalogTemplate};

/// Maximum name length, as in Swarm.
const NAME_LEN_MAX: usize = 64;
/// Maximum total size of all secrets, configs and registry logins, in bytes. Every manager holds
/// them in memory and in its log. A snapshot is sent in one frame of at most 64 MiB, and beyond
/// that a new or lagging manager could not catch up.
pub(super) const TOTAL_BYTES_MAX: usize = 32 << 20;
/// Docker's template driver.
const GOLANG: &str = "golang";

pub(super) fn create(context: &mut Context<'_>, kind: FileKind, spec: FileSpec) -> Outcome {
    check(kind, &spec)?;
    let noun = kind.noun();
    if context.state.file_named(kind, &spec.name).is_some() {
        let message = format!("{noun} {} already exists", spec.name);
        return Err(ApiError::conflict(message));
    }
    check_capacity(context.state, spec.data.len())?;
    let id = FileId::from(context.random.id());
    let file = StoredFile {
        id: id.clone(),
        meta: Meta::default(),
        kind,
        spec,
    };
    Ok(Accepted {
        changes: vec![Change::PutFile(Box::new(file))],
        reply: RequestReply::File(id),
    })
}

/// Updates a secret or config. `spec` may omit the content, as clients do that cannot read it. New
/// content is accepted only with the rotation label.
pub(super) fn update(
    context: &mut Context<'_>,
    kind: FileKind,
    name_or_id: &str,
    version: u64,
    spec: FileSpec,
) -> Outcome {
    let current = context.state.find_file(kind, name_or_id)?;
    check_version(version, current.meta.version)?;
    let before = &current.spec;
    let is_same =
        spec.templating == before.templating && (lacks_data(&spec) || spec.data == before.data);
    let is_same_name = spec.name == before.name;
    if !is_same && is_same_name && is_rotatable(&spec.labels) {
        check(kind, &spec)?;
        check_capacity(context.state, spec.data.len())?;
        return Ok(rotate(context, current, spec));
    }
    if !is_same || !is_same_name {
        let message = format!(
            "only updates to Labels are allowed: make another {} and have services use that, \
             or give it the label {ROTATE_LABEL}=true",
            kind.noun()
        );
        return Err(ApiError::invalid(message));
    }
    let mut file = current.clone();
    file.spec.labels = spec.labels;
    Ok(Accepted {
        changes: vec![Change::PutFile(Box::new(file))],
        reply: RequestReply::Done,
    })
}

/// Creates a new file under the current name. The previous version is renamed and kept for running
/// tasks and rollbacks, until [`outdated`] removes it.
fn rotate(context: &mut Context<'_>, current: &StoredFile, spec: FileSpec) -> Accepted {
    let older = superseded(context.state, current);
    let newer = StoredFile {
        id: FileId::from(context.random.id()),
        meta: Meta::default(),
        kind: current.kind,
        spec,
    };
    Accepted {
        // Order matters: the rename frees the name for the new file.
        changes: [older, newer]
            .map(|file| Change::PutFile(Box::new(file)))
            .into(),
        reply: RequestReply::Done,
    }
}

/// Returns `current` under the name and label of an older version.
pub(crate) fn superseded(state: &State, current: &StoredFile) -> StoredFile {
    let name = &current.spec.name;
    let mut older = current.clone();
    let numbers = current.meta.version.index..;
    let mut names = numbers.map(|number| format!("{name}.{number}"));
    let is_free = |name: &String| state.file_named(current.kind, name).is_none();
    older.spec.name = names.find(is_free).unwrap_or_default();
    let labels = &mut older.spec.labels;
    labels.insert(VERSION_LABEL.to_owned(), name.clone());
    older
}

/// Removes superseded versions that nothing in `state` references.
pub(crate) fn unused_versions(state: &State) -> Vec<Change> {
    outdated(state, &Service::default())
}

/// Removes superseded versions that no service spec, previous spec or revision references once
/// `service` is stored.
pub(super) fn outdated(state: &State, service: &Service) -> Vec<Change> {
    let older = [FileKind::Secret, FileKind::Config]
        .into_iter()
        .flat_map(|kind| state.files(kind))
        .filter(|file| file.spec.labels.contains_key(VERSION_LABEL));
    let mut older: BTreeSet<&str> = older.map(|file| file.id.as_str()).collect();
    if older.is_empty() {
        return Vec::new();
    }
    let others = state.services().filter(|other| other.id != service.id);
    let specs = others
        .chain([service])
        .flat_map(|it| [Some(&it.spec), it.previous_spec.as_ref()]);
    let specs = specs.flatten().map(|spec| &spec.task_template);
    for task in specs.chain(state.revisions().map(|revision| &revision.task)) {
        for file in task.container_spec.files() {
            older.remove(file.id);
        }
    }
    if !older.is_empty() {
        for id in state.revision_files() {
            older.remove(id.as_str());
        }
    }
    let unused = older.into_iter().map(FileId::from);
    unused.map(Change::RemoveFile).collect()
}

pub(super) fn remove(context: &Context<'_>, kind: FileKind, name_or_id: &str) -> Outcome {
    let file = context.state.find_file(kind, name_or_id)?;
    let uses = |service: &&Service| {
        let container = &service.spec.task_template.container_spec;
        container.files().any(|it| it.id == file.id.as_str())
    };
    let users = context.state.services().filter(uses);
    let users: Vec<&str> = users.map(|service| service.spec.name.as_str()).collect();
    if !users.is_empty() {
        let services = match users.len() {
            1 => "service",
            _ => "services",
        };
        let noun = kind.noun();
        let name = &file.spec.name;
        let users = users.join(", ");
        let message = format!("{noun} '{name}' is in use by the following {services}: {users}");
        return Err(ApiError::invalid(message));
    }
    Ok(Accepted {
        changes: vec![Change::RemoveFile(file.id.clone())],
        reply: RequestReply::Done,
    })
}

/// Checks that every referenced secret and config exists and that their targets do not conflict.
pub(super) fn check_references(state: &State, spec: &ContainerSpec) -> Result<(), ApiError> {
    for kind in [FileKind::Secret, FileKind::Config] {
        let noun = kind.noun();
        let of_kind = || spec.files().filter(|file| file.kind == kind);
        let is_missing = |file: &FileReference<'_>| {
            let stored = state.file(&FileId::from(file.id));
            stored.is_none_or(|stored| stored.kind != kind || stored.is_login())
        };
        let missing = of_kind().filter(is_missing);
        let missing: Vec<&str> = missing
            .map(|file| [file.name, file.id][usize::from(file.name.is_empty())])
            .collect();
        if !missing.is_empty() {
            let plural = if missing.len() == 1 { "" } else { "s" };
            let message = format!("{noun}{plural} not found: {}", missing.join(", "));
            return Err(ApiError::invalid(message));
        }
        let mut targets: BTreeMap<&str, &str> = BTreeMap::new();
        for file in of_kind() {
            let Some(target) = file.target else { continue };
            if target.name.is_empty() {
                let message =
                    format!("malformed file {noun} reference, invalid target file name provided");
                return Err(ApiError::invalid(message));
            }
            if let Some(other) = targets.insert(&target.name, file.name) {
                let message = format!(
                    "{noun} references '{other}' and '{}' have a conflicting target: '{}'",
                    file.name, target.name
                );
                return Err(ApiError::invalid(message));
            }
        }
    }
    Ok(())
}

fn lacks_data(spec: &FileSpec) -> bool {
    spec.data.is_empty() && !spec.labels.contains_key(skep_model::EMPTY_LABEL)
}

pub(crate) fn check(kind: FileKind, spec: &FileSpec) -> Result<(), ApiError> {
    let name = &spec.name;
    if name.is_empty() {
        return Err(ApiError::invalid("name must be provided"));
    }
    let is_outer = |c: char| c.is_ascii_alphanumeric();
    let is_inner = |c: char| is_outer(c) || matches!(c, '-' | '_' | '.');
    if name.len() > NAME_LEN_MAX
        || !name.chars().all(is_inner)
        || !name.starts_with(is_outer)
        || !name.ends_with(is_outer)
    {
        let message = format!(
            "invalid name, only {NAME_LEN_MAX} [a-zA-Z0-9-_.] characters allowed, and the start and end character must be [a-zA-Z0-9]"
        );
        return Err(ApiError::invalid(message));
    }
    let noun = kind.noun();
    let max = kind.bytes_max();
    if lacks_data(spec) || spec.data.len() >= max {
        let message = format!("{noun} data must be larger than 0 and less than {max} bytes");
        return Err(ApiError::invalid(message));
    }
    check_template(kind, spec).map_err(ApiError::invalid)
}

fn check_template(kind: FileKind, spec: &FileSpec) -> Result<(), String> {
    let name = &spec.name;
    let driver = spec.templating.as_ref();
    match (driver.map(|driver| driver.name.as_str()), kind) {
        (None | Some(GOLANG), _) => Ok(()),
        (Some(catalog::DRIVER), FileKind::Config) => {
            let text = std::str::from_utf8(&spec.data).map_err(|_| "not valid UTF-8".to_owned());
            let parsed = text.and_then(CatalogTemplate::parse).map(drop);
            parsed.map_err(|cause| format!("config {name} is not a valid template: {cause}"))
        }
        // A template's errors quote it, and anyone who may list tasks can read them.
        (Some(catalog::DRIVER), FileKind::Secret) => Err(format!(
            "secret {name}: template driver catalog is for configs: put the template in a \
             config, and let it name the secret's file"
        )),
        (Some(other), FileKind::Config) => Err(format!(
            "template driver {other:?} is not known: use {GOLANG}, catalog, or none"
        )),
        (Some(other), FileKind::Secret) => Err(format!(
            "template driver {other:?} is not known: use {GOLANG}, or none"
        )),
    }
}

/// Checks that `added` additional bytes fit within `TOTAL_BYTES_MAX`.
pub(super) fn check_capacity(state: &State, added: usize) -> Result<(), ApiError> {
    let used = state.file_bytes();
    if used + added > TOTAL_BYTES_MAX {
        let message = format!(
            "a swarm's secrets, configs and registry credentials may hold {TOTAL_BYTES_MAX} bytes \
             together, and {used} are taken: remove some that no service uses, or put large \
             files in images or volumes"
        );
        return Err(ApiError::invalid(message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_file_size_is_limited() {
        let mut state = State::default();
        let mut file = StoredFile::default();
        file.spec.data = vec![7; TOTAL_BYTES_MAX - 10];
        state.apply(1, WallTime(1), vec![Change::PutFile(Box::new(file))]);
        assert_eq!(check_capacity(&state, 10), Ok(()));
        let error = check_capacity(&state, 11).unwrap_err();
        assert!(error.message.contains("remove some"), "{error}");
    }
}
