//! Which secrets and configs a node stores on its disk, so that their tasks start after a boot
//! without a manager.

use super::*;

impl Worker {
    /// Returns the files to store: those of live tasks, as far as their services allow it.
    pub(crate) fn stored_files(&self) -> &BTreeSet<FileId> {
        &self.stored_files
    }

    pub(super) fn update_stored_files(&mut self) {
        let live = self.assigned().filter(|it| it.is_live());
        let files = live.flat_map(|it| {
            let files = it.task.container_spec.files();
            files.filter(|file| is_stored(&it.service_labels, file.kind))
        });
        self.stored_files = files.map(|file| file.id.into()).collect();
    }
}

fn is_stored(labels: &Labels, kind: FileKind) -> bool {
    match labels.get(STORE_LABEL).map(String::as_str) {
        Some("all") => true,
        Some("none") => false,
        _ => kind == FileKind::Config,
    }
}
