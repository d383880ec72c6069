//! Makes room for a restore by deleting the files that it is to replace. Calls block.
//!
//! Invariant: it deletes only files that a backup has, and only if the restore would not fit beside them.

use super::RestoreStaging;
use crate::volumes::transfer::{check_room, data_bytes};
use skep_base::disk;
use skep_base::error::{Error, Result};
use skep_model::{SECOND, WallTime};
use skep_replica::Selection;
use skep_tree::{Found, Kind, Order};
use skep_types::backup::Replacement;
use std::fs::{self, File};
use std::io;
use std::path::Path;

impl RestoreStaging {
    pub(super) fn make_room(&self, plan: &Replacement) -> Result<()> {
        let Some(saved_until) = plan.saved_until else {
            return Ok(());
        };
        let mut places = Vec::new();
        for saved in plan.volumes.values() {
            let (root, selection) = match &saved.bound {
                Some(bound) => self.executor.files_of(bound)?,
                None => (self.volumes().path(&saved.name), Selection::default()),
            };
            places.extend(root.exists().then_some((saved, root, selection)));
        }
        // The largest goes first, so that the fewest lose their files.
        places.sort_by_cached_key(|(_, root, selection)| {
            let is_one_file = selection.only.is_some();
            std::cmp::Reverse(if is_one_file {
                0
            } else {
                data_bytes(root).unwrap_or(0)
            })
        });
        for (saved, root, selection) in places {
            if check_room(&root, plan.needed_bytes).is_ok() {
                continue;
            }
            let watch = self.watch_unused(saved)?;
            let _writing = watch
                .into_exclusive("a restore is replacing its files")
                .ok_or_else(|| {
                    Error::unavailable(format!("a container has started with {}", saved.title()))
                })?;
            remove_saved(&root, &selection, saved_until)
                .map_err(|error| disk::io_error("empty", &root, &error))?;
        }
        Ok(())
    }
}

fn remove_saved(root: &Path, selection: &Selection, saved_until: WallTime) -> io::Result<()> {
    let mut files = Vec::new();
    let mut directories = Vec::new();
    // All are listed first, because each removal changes the times of a directory and of other hard links.
    let mut visit = |found: &Found<'_, ()>| {
        if found.depth == 0 {
            return Ok(Some(()));
        }
        if found.is_mount() || !selection.has(found.path) {
            return Ok(None);
        }
        let changed = found.stat.stx_ctime;
        if WallTime(changed.tv_sec.saturating_mul(SECOND) + i64::from(changed.tv_nsec))
            < saved_until
        {
            match found.kind() {
                Kind::Directory => directories.push(root.join(found.path)),
                _ => files.push(root.join(found.path)),
            }
        }
        Ok(Some(()))
    };
    skep_tree::walk(
        &File::open(root)?,
        Path::new("."),
        Order::Listed,
        &mut visit,
    )?;
    files.iter().try_for_each(fs::remove_file)?;
    for directory in directories.iter().rev() {
        // It stays if it has a newer file.
        let _ = fs::remove_dir(directory);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_backup_has_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        for name in ["old/file", "mixed/old", "films/one"] {
            fs::create_dir_all(path(name).parent().unwrap()).unwrap();
            fs::write(path(name), "text").unwrap();
        }
        fs::hard_link(path("old/file"), path("twin")).unwrap();
        let saved_until = crate::time::now();
        // The kernel's clock for files lags by a tick.
        std::thread::sleep(std::time::Duration::from_millis(30));
        fs::write(path("mixed/new"), "text").unwrap();
        let selection = Selection {
            only: None,
            without: vec!["films".into()],
        };
        remove_saved(dir.path(), &selection, saved_until).unwrap();
        let names = ["old", "twin", "mixed/old", "mixed/new", "films/one"];
        let left: Vec<_> = names
            .into_iter()
            .filter(|name| path(name).exists())
            .collect();
        assert_eq!(left, ["mixed/new", "films/one"]);
    }
}
