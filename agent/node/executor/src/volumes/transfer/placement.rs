//! Puts the files of an import where the volume's mounts look for them.
//!
//! Invariant: an import into a project volume leaves files at that volume's path, or is refused.

use super::{Scratch, invalid};
use crate::volumes::Volumes;
use skep_backend::MovedDirectory;
use skep_model::PROJECT_DRIVER;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

impl Volumes {
    /// Rearranges the staged files of the volume `name`, durably.
    pub(crate) fn place(
        &self,
        name: &str,
        scratch: &Scratch,
        moved: Option<MovedDirectory>,
    ) -> io::Result<()> {
        let data = scratch.staged_data();
        let moved = match moved {
            None => self.implied_move(name, &data)?,
            moved => moved,
        };
        let Some(MovedDirectory { from, to }) = moved else {
            return Ok(());
        };
        let source = below(&data, &from);
        // The archive's symlinks must not lead the rename elsewhere.
        let mut steps = source.ancestors().take_while(|step| *step != data);
        if !steps.all(|step| {
            step.symlink_metadata()
                .is_ok_and(|found| !found.is_symlink())
        }) {
            return Err(invalid(format!("the archive has no {}", from.display())));
        }
        let taken = scratch.path("taken");
        fs::rename(&source, &taken)?;
        if data.exists() {
            fs::rename(&data, scratch.path("left"))?;
        }
        let target = below(&data, &to);
        if target == data && !taken.is_dir() {
            return Err(invalid(format!("{} is no directory", from.display())));
        }
        target.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::rename(taken, target)?;
        Ok(rustix::fs::syncfs(File::open(data)?)?)
    }

    /// Returns the move that the export of a project's other directory needs, as after a rename.
    fn implied_move(&self, name: &str, data: &Path) -> io::Result<Option<MovedDirectory>> {
        /// A path with unusual characters has a hash of this many digits in its volume's name.
        const HASH_DIGITS: usize = 12;
        let marker = format!("_{PROJECT_DRIVER}.");
        let Some((stack, top)) = name.split_once(&marker) else {
            return Ok(None);
        };
        let has_hash = top.rsplit_once('-').is_some_and(|(_, end)| {
            end.len() == HASH_DIGITS && end.bytes().all(|byte| byte.is_ascii_hexdigit())
        });
        let entries = fs::read_dir(data)?
            .take(2)
            .map(|entry| Ok(entry?.file_name()));
        let entries: Vec<_> = entries.collect::<io::Result<_>>()?;
        if has_hash || entries.is_empty() || data.join(top).symlink_metadata().is_ok() {
            return Ok(None);
        }
        let first = entries[0].to_string_lossy();
        if entries.len() == 1 && self.get(&format!("{stack}{marker}{first}")).is_ok() {
            return Ok(Some(MovedDirectory {
                from: PathBuf::from(&entries[0]),
                to: top.into(),
            }));
        }
        Err(invalid(format!(
            "its services look in {top}/, which the archive lacks: add --move .:{top}, or name the \
             archive's directory in place of the dot"
        )))
    }
}

fn below(dir: &Path, relative: &Path) -> PathBuf {
    dir.components().chain(relative.components()).collect()
}
