//! Finds the files that a release, a restore or a failover has set aside on a node.

use super::Project;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use crate::proxy;
use crate::restore_points::{Holder, NODE_TIMEOUT};
use serde::{Deserialize, Serialize};
use skep_backend::{Peers, Volumes};
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_model::{NodeId, SECOND, SetAsideBy, WallTime};
use skep_types::timeline::{Entry, EntryKind};
use skep_units::percent_encode;
use skep_units::shell_word;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// Returns this node's kept volumes, and what a restore has kept of each `path`.
const KEPT_PATH: &str = "/skep/v1/kept-files";

pub(super) fn routes<B: Volumes>(router: &mut Router<B>) {
    router.get(KEPT_PATH, list);
}

#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct KeptFiles {
    /// A volume's name, or an absolute path.
    name: String,
    time: WallTime,
}

/// Returns true if the volume `name` has files that were taken out of one of the project's.
pub(super) fn is_of(project: &Project, name: &str) -> bool {
    // The leader may have yet to record files that were set aside a moment ago.
    let is_new = |cause: SetAsideBy<'_>| project.volumes.iter().any(|volume| cause.is_from(volume));
    project.set_aside.contains(name) || SetAsideBy::of(name).is_some_and(is_new)
}

async fn list<B: Volumes>(call: Call<B>) -> Result<Reply> {
    let paths = call.query.all_owned("path");
    Ok(response::json(&list_own(&call.node, paths).await?))
}

async fn list_own<B: Volumes>(node: &B, paths: Vec<String>) -> Result<Vec<KeptFiles>> {
    let volumes = node.volumes(false).await.into_iter();
    let kept = volumes.filter(|volume| SetAsideBy::of(&volume.name).is_some());
    let kept = kept.map(|volume| KeptFiles {
        name: volume.name,
        time: volume.created,
    });
    let mut all: Vec<KeptFiles> = kept.collect();
    unblock(move || {
        for path in paths {
            let found = kept_of_path(&path);
            all.extend(
                found.map_err(|error| Error::internal(format!("cannot read {path}: {error}")))?,
            );
        }
        Ok(all)
    })
    .await
}

/// A restore keeps a path's files beside it, or within it if it is a mount point. Blocks.
fn kept_of_path(path: &str) -> io::Result<Vec<KeptFiles>> {
    let path = Path::new(path);
    let own_name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut all = Vec::new();
    for (dir, start) in [(path.parent().unwrap_or(path), &*own_name), (path, "")] {
        let entries = match std::fs::read_dir(dir) {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                continue;
            }
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name();
            if matches!(SetAsideBy::of(&name.to_string_lossy()), Some(SetAsideBy::Restore(of)) if of == start)
            {
                all.push(KeptFiles {
                    name: entry.path().display().to_string(),
                    // The rename that has set it aside is its last change.
                    time: WallTime(entry.metadata()?.ctime().saturating_mul(SECOND)),
                });
            }
        }
    }
    Ok(all)
}

/// Asks the node `id` for the project's kept files.
pub(super) async fn entries_on<B: Peers + Volumes>(
    node: &B,
    id: NodeId,
    project: &Project,
) -> Result<Vec<Entry>> {
    let places = project.paths.iter().filter(|place| place.node == id);
    let mut paths: Vec<String> = places.map(|place| place.path.clone()).collect();
    paths.sort();
    paths.dedup();
    let query = paths
        .iter()
        .map(|path| format!("path={}", percent_encode(path)));
    let uri = format!("{KEPT_PATH}?{}", query.collect::<Vec<_>>().join("&"));
    let holder = Holder::find(node, id).await;
    let listed = match &holder.contact {
        _ if holder.is_own => list_own(node, paths).await,
        Some(contact) => proxy::get_json(node, contact, &uri, NODE_TIMEOUT).await,
        None => Err(Error::unavailable("it is not reachable")),
    };
    let board = &holder.hostname;
    let listed = listed.map_err(|error| {
        Error::unavailable(format!(
            "{board} could not be asked, so the list may lack what it keeps: {error}"
        ))
    })?;
    let own = listed
        .iter()
        .filter(|kept| kept.name.starts_with('/') || is_of(project, &kept.name));
    Ok(own.filter_map(|kept| entry(kept, board)).collect())
}

fn entry(kept: &KeptFiles, board: &str) -> Option<Entry> {
    let name = &kept.name;
    let operands = format!("--node {} {name}", shell_word(board));
    let save = format!(
        "`skep volume export -o kept.tar {operands}` saves these files, and `skep volume rm {operands}` deletes them"
    );
    let (files, advice) = match SetAsideBy::of(name)? {
        SetAsideBy::Restore(path) if name.starts_with('/') => (
            format!("what a restore has replaced in {path}"),
            format!(
                "to return to these files, stop the project, and move them to {path} on {board}"
            ),
        ),
        SetAsideBy::Restore(volume) => (
            format!("what a restore has replaced in {volume}"),
            format!(
                "{save}. To have them replace the present files, stop the project, and run `skep volume \
                 export {operands} | skep volume import --force {volume} -`"
            ),
        ),
        SetAsideBy::Release(_) => ("what a release has removed or replaced".to_owned(), save),
        SetAsideBy::Failover(volume) => (format!("writes that {volume} lacks"), save),
        SetAsideBy::OtherNode(volume) => (format!("what another board had in {volume}"), save),
    };
    Some(Entry {
        name: name.clone(),
        kind: EntryKind::Kept,
        time: kept.time,
        board: board.to_owned(),
        description: format!("{files}, on {board}"),
        advice,
        ..Entry::default()
    })
}
