//! Keeps tasks from starting without their data: the volumes' disk is missing, or one volume is.

use super::{LOST_REMEDY, RECORD, Volume, Volumes};
use crate::identity::Identities;
use skep_base::error::{Error, Result};
use skep_base::files::FileId;
use skep_base::{damage, mirror};
use smol::channel::{Receiver, Sender, bounded};
use std::path::Path;
use std::sync::Mutex;

/// The directory whose volumes the agent has read. A disk that is mounted later hides it.
#[derive(Debug)]
pub(super) struct OpenedRoot {
    id: Option<FileId>,
    hide: Sender<()>,
    hidden: Receiver<()>,
}

impl OpenedRoot {
    pub(super) fn new(root: &Path) -> Self {
        let (hide, hidden) = bounded(1);
        let id = FileId::of(root);
        Self { id, hide, hidden }
    }
}

impl Volumes {
    /// Returns no volumes, for a directory whose disk is not mounted. What it shows is an older copy.
    pub(crate) fn without_disk(root: &Path, missing: Error) -> Self {
        damage::report(
            root,
            format_args!("no container gets a volume, because {missing}"),
        );
        Self {
            root: root.to_owned(),
            missing_disk: Some(missing.message),
            opened: OpenedRoot::new(root),
            changing: Mutex::default(),
            state: Mutex::default(),
            changes: bounded(1),
            identities: Identities::default(),
        }
    }

    /// Fails if the agent has started without the volumes' disk.
    pub(crate) fn check_disk(&self) -> Result<()> {
        self.missing_disk
            .as_ref()
            .map_or(Ok(()), |reason| Err(Error::invalid(reason.clone())))
    }

    /// Returns true, and has the agent start again, if the volumes' directory is another one by now.
    pub(crate) fn reopen_if_remounted(&self) -> bool {
        let is_other = FileId::of(&self.root).is_some_and(|id| Some(id) != self.opened.id);
        if is_other {
            let _ = self.opened.hide.try_send(());
        }
        is_other
    }

    pub(crate) async fn remounted(&self) {
        let _ = self.opened.hidden.recv().await;
    }

    /// Reports a volume that a container uses, and that is not on the disk.
    pub(crate) fn report_lost(&self, name: &str) {
        damage::report(&self.path(name), LOST_REMEDY);
        if !self.state().lost.insert(name.to_owned()) {
            return;
        }
        // A record without files marks the loss, which must outlast that container.
        let dir = self.root.join(name);
        let volume = Volume {
            name: name.to_owned(),
            ..Volume::default()
        };
        let marked = std::fs::create_dir_all(&dir).map_err(Error::from);
        if let Err(error) = marked.and_then(|()| mirror::write(&dir.join(RECORD), &volume)) {
            log::warn!("cannot note that volume {name} is lost: {error}");
        }
    }

    /// Fails if the volume's files are gone, and it has not been created again.
    pub(crate) fn check_not_lost(&self, name: &str) -> Result<()> {
        let state = self.state();
        if state.lost.contains(name) && !state.volumes.contains_key(name) {
            return Err(Error::invalid(format!(
                "this node has lost the files of volume {name}: restore them with `skep volume import \
                 {name} BACKUP`, or start empty with the command `accept-data` of `skep compose` or `skep service`"
            )));
        }
        Ok(())
    }
}
