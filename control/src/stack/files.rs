//! Gives each name of a secret or config the version that a deploy or a revision asks for.
//!
//! Invariant: a version keeps its ID when it is superseded and when it returns, so that the tasks
//! that still use it are not replaced.

use super::*;
use crate::request::{check_file, superseded};

/// Creates a secret or config, or updates it. `rotates` is the default of [`ROTATE_LABEL`].
pub(super) fn put(
    transaction: &mut Transaction<'_, '_>,
    (stack, rotates): (&str, bool),
    kind: FileKind,
    spec: FileSpec,
) -> Result<(), ApiError> {
    let object = format!("{} {}", kind.noun(), spec.name);
    check_file(kind, &spec).map_err(|error| ApiError::invalid(format!("{object}: {error}")))?;
    let is_same = |it: &FileSpec| it.data == spec.data && it.templating == spec.templating;
    let mut verb = "Creating";
    if let Some(current) = transaction.state().file_named(kind, &spec.name) {
        if current.spec == spec {
            return Ok(());
        }
        let owner = current.spec.labels.get(STACK_LABEL);
        let rotates = label_bool(&spec.labels, ROTATE_LABEL)
            .unwrap_or(rotates && owner.is_none_or(|owner| owner == stack));
        if is_same(&current.spec) || !rotates {
            let request = Request::FileUpdate {
                kind,
                file: current.id.to_string(),
                version: current.meta.version.index,
                spec: Box::new(spec),
            };
            return transaction.request(&object, request);
        }
        retire(transaction, kind, &spec.name);
        verb = "Updating";
    }
    transaction.report.actions.push(format!("{verb} {object}"));
    let is_older = |it: &&StoredFile| {
        it.spec.labels.get(VERSION_LABEL) == Some(&spec.name) && is_same(&it.spec)
    };
    let older = transaction.state().files(kind).find(is_older).cloned();
    let Some(older) = older else {
        let spec = Box::new(spec);
        return transaction.request(&object, Request::FileCreate { kind, spec });
    };
    rename(transaction, StoredFile { spec, ..older });
    Ok(())
}

/// Gives a superseded version its name back, unless that now belongs to someone else.
pub(super) fn restore(transaction: &mut Transaction<'_, '_>, stack: &str, wanted: &StackFile) {
    let state = transaction.state();
    let StackFile { kind, name, id } = wanted;
    let current = state.file_named(*kind, name);
    if current.is_some_and(|it| it.id == *id || !belongs_to(&it.spec.labels, stack)) {
        return;
    }
    let Some(mut file) = state.file(id).cloned() else {
        return;
    };
    file.spec.name.clone_from(name);
    file.spec.labels.remove(VERSION_LABEL);
    retire(transaction, *kind, name);
    rename(transaction, file);
    let action = format!("Restoring {} {name}", kind.noun());
    transaction.report.actions.push(action);
}

/// Frees a name. Its version stays for as long as a task or a revision needs it.
pub(super) fn retire(transaction: &mut Transaction<'_, '_>, kind: FileKind, name: &str) {
    let state = transaction.state();
    if let Some(older) = state.file_named(kind, name).map(|it| superseded(state, it)) {
        rename(transaction, older);
    }
}

/// Only a removal takes the old name out of the state's index.
fn rename(transaction: &mut Transaction<'_, '_>, file: StoredFile) {
    let removal = Change::RemoveFile(file.id.clone());
    transaction.apply([removal, Change::PutFile(Box::new(file))]);
}

/// Looks up by name each secret and config of a service that has no valid ID.
pub(super) fn resolve(state: &State, spec: &mut ServiceSpec) {
    let look_up = |kind, name: &str, id: &mut String| {
        if state.file(&id.as_str().into()).is_none()
            && let Some(file) = state.file_named(kind, name)
        {
            *id = file.id.to_string();
        }
    };
    let container = &mut spec.task_template.container_spec;
    for it in &mut container.secrets {
        look_up(FileKind::Secret, &it.secret_name, &mut it.secret_id);
    }
    for it in &mut container.configs {
        look_up(FileKind::Config, &it.config_name, &mut it.config_id);
    }
    let privileges = container.privileges.iter_mut();
    for it in privileges.flat_map(|it| &mut it.credential_spec) {
        look_up(FileKind::Config, &it.config.clone(), &mut it.config);
    }
}

/// Gives a service the present version of each secret and config among `names`.
pub(super) fn refresh(state: &State, spec: &mut ServiceSpec, names: &BTreeSet<(FileKind, String)>) {
    let container = &mut spec.task_template.container_spec;
    for secret in &mut container.secrets {
        if names.contains(&(FileKind::Secret, secret.secret_name.clone())) {
            secret.secret_id.clear();
        }
    }
    for config in &mut container.configs {
        if names.contains(&(FileKind::Config, config.config_name.clone())) {
            config.config_id.clear();
        }
    }
    resolve(state, spec);
}
