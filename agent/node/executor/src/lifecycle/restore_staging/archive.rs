//! Stages the files of a user's tar, or of a restore point, for one volume. Calls block.

use super::{RestoreStaging, Session};
use crate::StagedFiles;
use skep_backend::MovedDirectory;
use skep_base::disk;
use skep_base::error::{Error, Result};
use std::fs::{self, File};
use std::io::{self, Read};

impl RestoreStaging {
    pub(super) fn stage_archive(
        &self,
        session: &Session,
        number: usize,
        archive: &mut dyn Read,
        moved: Option<MovedDirectory>,
    ) -> Result<()> {
        let name = &session.volume(number)?.name;
        let unpacked = self.executor.stage_files(archive).and_then(|files| {
            self.volumes().place(name, &files.scratch, moved)?;
            Ok(files)
        });
        let files = unpacked.map_err(|error| unpacking_error(name, &error))?;
        self.volumes().separate_copy(name, &files.path())?;
        self.take_files(&session.id, number, &files)
    }

    /// Makes unpacked files those of the volume with this number.
    pub fn take_files(&self, id: &str, number: usize, files: &StagedFiles) -> Result<()> {
        let session = self.session(id)?;
        let target = session.dir.join(number.to_string());
        let take = || {
            // An earlier attempt may have ended just after its rename.
            if target.exists() {
                disk::remove_tree(&target)?;
            }
            fs::rename(files.path(), &target)?;
            File::create(session.done_file(number)).map(drop)
        };
        take().map_err(|error| disk::io_error("rename", &target, &error))
    }
}

fn unpacking_error(name: &str, error: &io::Error) -> Error {
    use io::ErrorKind::{InvalidData, InvalidInput, StorageFull, UnexpectedEof};
    let message = format!("nothing was imported into volume {name}: {error}");
    match error.kind() {
        InvalidData | InvalidInput | UnexpectedEof => Error::invalid(message),
        StorageFull => Error::internal(format!(
            "{message}: the node needs room for the new files beside the old ones"
        )),
        _ => Error::internal(message),
    }
}
