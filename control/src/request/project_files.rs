//! Stores the files from which a project was deployed.

use super::*;
use crate::volumes::data::ServiceData;
use skep_model::project_files::{FILE_BYTES_MAX, FILES_MAX, ProjectFiles};
use skep_model::stack::StackHistory;

/// The most bytes of one project's record, with its paths and its encoding.
const RECORD_BYTES_MAX: usize = 2 * FILE_BYTES_MAX;
/// The most versions of a project's files beside the latest.
const EARLIER_MAX: usize = 3;

pub(super) fn evaluate(
    state: &State,
    stack: &str,
    mut files: ProjectFiles,
    replaces: bool,
) -> Outcome {
    files.revisions.clear();
    files.earlier.clear();
    files.services = state.project_services(stack);
    check(stack, &files)?;
    let earlier: Option<ProjectFiles> = state.record(stack);
    let mut changes = Vec::new();
    if replaces || earlier.is_none() {
        // A second checkout that lacks a secret's file must not cost the fleet its copy.
        let mut copies = earlier.clone().unwrap_or_default().files;
        let mut merged = files.clone();
        for path in &files.unread {
            if let Some(file) = copies.remove(path) {
                merged.unread.remove(path);
                merged.files.insert(path.clone(), file);
            }
        }
        if check(stack, &merged).is_ok() {
            files = merged;
        }
        let history: StackHistory = state.record(stack).unwrap_or_default();
        changes = put_what_fits(state, stack, with_earlier(files, earlier, &history))?;
    }
    Ok(Accepted {
        changes,
        reply: RequestReply::Done,
    })
}

/// Returns the record of the current revision's `files`, with those in the `stored` one that a
/// rollback may return to.
fn with_earlier(
    mut files: ProjectFiles,
    stored: Option<ProjectFiles>,
    history: &StackHistory,
) -> ProjectFiles {
    let current = history.revision(history.rollout.revision);
    let mut all: Vec<ProjectFiles> = stored.into_iter().collect();
    let older = all
        .first_mut()
        .map(|latest| std::mem::take(&mut latest.earlier));
    all.extend(older.unwrap_or_default());
    let mut own: BTreeSet<u64> = current
        .map(|revision| revision.number)
        .into_iter()
        .collect();
    let mut earlier = Vec::new();
    for mut other in all {
        let mut revisions = std::mem::take(&mut other.revisions);
        revisions.retain(|number| {
            *number != history.rollout.revision && history.revision(*number).is_some()
        });
        if other == files {
            own.extend(revisions);
        } else if !revisions.is_empty() {
            earlier.push(ProjectFiles { revisions, ..other });
        }
    }
    // A plain rollback returns to the previous revision, so its files are the last to give way.
    let previous = current.and_then(|revision| revision.previous);
    earlier.sort_by_key(|other| previous.is_none_or(|number| !other.revisions.contains(&number)));
    earlier.truncate(EARLIER_MAX);
    files.revisions = own;
    files.earlier = earlier;
    while record_bytes(&files) > RECORD_BYTES_MAX && files.earlier.pop().is_some() {}
    files
}

fn record_bytes(files: &ProjectFiles) -> usize {
    serde_json::to_vec(files).map_or(usize::MAX, |json| json.len())
}

fn check(stack: &str, files: &ProjectFiles) -> Result<(), ApiError> {
    let is_malformed = |path: &&String| files.absolute(path).is_none();
    let unreadable = files
        .files
        .iter()
        .filter(|(_, file)| file.bytes().is_none());
    let mut paths = files.files.keys().chain(&files.mounted);
    let malformed = paths.find(is_malformed);
    if let Some(path) = malformed.or(unreadable.map(|(path, _)| path).next()) {
        return Err(ApiError::invalid(format!(
            "the file {path:?} of project {stack} has a malformed path or content"
        )));
    }
    if files.files.len().max(files.mounted.len()) > FILES_MAX
        || files.bytes() > FILE_BYTES_MAX
        || record_bytes(files) > RECORD_BYTES_MAX
    {
        return Err(ApiError::invalid(format!(
            "project {stack} exceeds the limit of {FILES_MAX} Compose and env files with {} KiB: use fewer or smaller ones",
            FILE_BYTES_MAX >> 10
        )));
    }
    Ok(())
}

/// The stored files must not pass for the current ones, so a project without room names its largest files in place
/// of having them.
fn put_what_fits(
    state: &State,
    stack: &str,
    mut files: ProjectFiles,
) -> Result<Vec<Change>, ApiError> {
    loop {
        let refusal = match put(state, stack, &files) {
            Ok(changes) => return Ok(changes),
            Err(refusal) => refusal,
        };
        if files.earlier.pop().is_none() {
            let largest = files
                .files
                .iter()
                .max_by_key(|(_, file)| file.bytes().map(|bytes| bytes.len()));
            let (path, _) = largest.ok_or(refusal)?;
            let path = path.clone();
            files.files.remove(&path);
            files.left_out.insert(path);
        }
    }
}

/// When the quota is used up, the projects that have neither services nor data make room.
fn put(state: &State, stack: &str, files: &ProjectFiles) -> Result<Vec<Change>, ApiError> {
    if let Ok(change) = state.put_record(stack, files) {
        return Ok(change.into_iter().collect());
    }
    let with_data: BTreeSet<String> = state
        .services_with_data()
        .filter_map(|name| Some(ServiceData::of_removed(state, name)?.stack))
        .collect();
    let is_gone = |name: &&str| {
        *name != stack && !with_data.contains(*name) && state.stack_services(name).next().is_none()
    };
    let gone = state
        .record_ids::<ProjectFiles>(String::new())
        .filter(is_gone);
    let mut changes: Vec<Change> = gone
        .filter_map(|name| state.remove_record::<ProjectFiles>(name))
        .collect();
    let mut rest = state.clone();
    rest.apply(state.version() + 1, state.time(), changes.clone());
    changes.extend(rest.put_record(stack, files)?);
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::project_files::KeptFile;

    fn project(files: &[(&str, usize)]) -> ProjectFiles {
        let mut project = ProjectFiles::default();
        project.directory.path = "/srv/shop".into();
        for (path, size) in files {
            let file = KeptFile::new(&vec![1; *size]);
            project.files.insert((*path).to_owned(), file);
        }
        project
    }

    /// Returns the number of changes.
    fn keep(state: &mut State, stack: &str, files: ProjectFiles, replaces: bool) -> usize {
        let changes = evaluate(state, stack, files, replaces).unwrap().changes;
        let count = changes.len();
        state.apply(state.version() + 1, WallTime(1), changes);
        count
    }

    #[test]
    fn only_a_change_is_written_and_an_unread_file_keeps_its_copy() {
        let mut state = State::default();
        let whole = project(&[("compose.yaml", 1), ("key", 2)]);
        assert_eq!(keep(&mut state, "shop", whole.clone(), false), 1);
        assert_eq!(keep(&mut state, "shop", whole.clone(), true), 0);
        assert_eq!(keep(&mut state, "shop", project(&[]), false), 0);
        let mut second_checkout = project(&[("compose.yaml", 1)]);
        second_checkout.unread.insert("key".into());
        assert_eq!(keep(&mut state, "shop", second_checkout, true), 0);
        assert_eq!(state.record("shop"), Some(whole));
        assert_eq!(state.files(FileKind::Secret).count(), 0);
    }

    #[test]
    fn a_rollback_returns_to_the_files_of_its_revision() {
        let mut state = State::default();
        let mut history = StackHistory::default();
        let run = |state: &mut State, history: &mut StackHistory, number| {
            if history.revision(number).is_none() {
                history.revisions.push(skep_model::stack::StackRevision {
                    number,
                    previous: Some(history.rollout.revision),
                    ..Default::default()
                });
            }
            history.rollout.revision = number;
            let change = state.put_record("shop", history).unwrap();
            state.apply(
                state.version() + 1,
                WallTime(1),
                change.into_iter().collect(),
            );
        };
        let size = |state: &State| state.project_files().next().unwrap().1.bytes();
        for number in 1..=9 {
            run(&mut state, &mut history, number);
            let files = project(&[(".env", number as usize)]);
            assert_eq!(keep(&mut state, "shop", files.clone(), true), 1);
            assert_eq!(keep(&mut state, "shop", files, true), 0);
            assert_eq!(size(&state), number as usize);
            run(&mut state, &mut history, 1);
            assert_eq!(size(&state), 1, "after revision {number}");
        }
    }

    #[test]
    fn paths_and_sizes_are_checked() {
        for (path, size, is_valid) in [
            (".env", FILE_BYTES_MAX, true),
            ("../../etc/shop.env", 1, true),
            (".env", FILE_BYTES_MAX + 1, false),
            ("../../../shop.env", 1, false),
            ("a/../../b", 1, false),
            ("/etc/passwd", 1, false),
            ("..", 1, false),
        ] {
            let outcome = evaluate(&State::default(), "shop", project(&[(path, size)]), true);
            assert_eq!(outcome.is_ok(), is_valid, "{path}");
        }
    }

    #[test]
    fn a_project_without_room_has_its_current_small_files_and_names_the_others() {
        let mut state = State::default();
        for number in 0..6 {
            let mut service = Service {
                id: number.to_string().as_str().into(),
                ..Service::default()
            };
            service.spec.name = number.to_string();
            service
                .spec
                .labels
                .insert(STACK_LABEL.into(), number.to_string());
            state.apply(
                state.version() + 1,
                WallTime(1),
                vec![Change::PutService(Box::new(service))],
            );
            let size = if number == 0 { 1 } else { FILE_BYTES_MAX };
            keep(
                &mut state,
                &number.to_string(),
                project(&[("compose.yaml", size)]),
                true,
            );
        }
        keep(
            &mut state,
            "0",
            project(&[("compose.yaml", 2), (".env", FILE_BYTES_MAX - 2)]),
            true,
        );
        let stored: ProjectFiles = state.record("0").unwrap();
        assert_eq!(stored.bytes(), 2);
        assert_eq!(stored.left_out, [".env".to_owned()].into());
    }

    #[test]
    fn only_projects_without_services_make_room() {
        let mut state = State::default();
        let mut service = Service::default();
        service.spec.labels.insert(STACK_LABEL.into(), "0".into());
        state.apply(1, WallTime(1), vec![Change::PutService(Box::new(service))]);
        for number in 0..8 {
            let files = project(&[(".env", FILE_BYTES_MAX)]);
            keep(&mut state, &number.to_string(), files, true);
        }
        let kept: Vec<&str> = state.record_ids::<ProjectFiles>(String::new()).collect();
        assert_eq!(kept, ["0", "5", "6", "7"]);
    }
}
