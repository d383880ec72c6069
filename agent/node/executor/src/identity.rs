//! Stores the identity of a directory's data as an extended attribute of that directory. Calls block.
//!
//! The attribute follows the files through a rename, `cp -a`, a replica and an export. The kernel
//! hides the namespace `trusted` from a container without `CAP_SYS_ADMIN`.

use rustix::fs::XattrFlags;
use rustix::rand::{GetRandomFlags, getrandom};
use skep_base::mutex::lock;
use skep_model::data_report::{DataReport, ImageChange};
use skep_model::identity::{DataCopy, DataIdentity, XATTR};
use smol::channel::{Receiver, Sender, bounded};
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Mutex;

/// No identity's text is longer.
const TEXT_BYTES_MAX: usize = 1024;

pub(crate) fn read(dir: &Path) -> Option<DataIdentity> {
    let mut text = [0; TEXT_BYTES_MAX];
    let length = rustix::fs::getxattr(dir, XATTR, &mut text[..]).ok()?;
    str::from_utf8(&text[..length]).ok()?.parse().ok()
}

pub(crate) fn write(dir: &Path, identity: &DataIdentity) -> io::Result<()> {
    let dir = File::open(dir)?;
    let text = identity.to_string();
    rustix::fs::fsetxattr(&dir, XATTR, text.as_bytes(), XattrFlags::empty())?;
    dir.sync_all()
}

pub(crate) fn remove(dir: &Path) -> io::Result<()> {
    Ok(rustix::fs::removexattr(dir, XATTR)?)
}

fn random<const BYTES: usize>() -> io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    getrandom(&mut bytes[..], GetRandomFlags::empty())?;
    Ok(bytes)
}

fn new_identity() -> Option<DataIdentity> {
    let origin = u64::from_le_bytes(random().ok()?);
    Some(DataIdentity::new(origin))
}

/// What this agent has seen of its data, for the leader. It reads a directory only when something
/// happens to it, so an idle disk may sleep.
#[derive(Debug)]
pub(crate) struct Identities {
    report: Mutex<DataReport>,
    /// Has a message once the report may have changed.
    changes: (Sender<()>, Receiver<()>),
}

impl Default for Identities {
    fn default() -> Self {
        Self {
            report: Mutex::default(),
            changes: bounded(1),
        }
    }
}

impl Identities {
    fn change(&self, change: impl FnOnce(&mut DataReport)) {
        change(&mut lock(&self.report));
        let (sender, _) = &self.changes;
        // If the channel is full, the reader has yet to look.
        let _ = sender.try_send(());
    }

    /// Waits until the report may have changed. Only one task may call it.
    pub(crate) async fn changed(&self) {
        let (_, receiver) = &self.changes;
        let _ = receiver.recv().await;
    }

    pub(crate) fn report(&self) -> DataReport {
        lock(&self.report).clone()
    }

    /// Notes the change of a service's image since which its data is as it was, or that there is none.
    pub(crate) fn note_unchanged(&self, service: &str, change: Option<ImageChange>) {
        self.change(|report| match change {
            Some(change) => drop(report.unchanged.insert(service.to_owned(), change)),
            None => drop(report.unchanged.remove(service)),
        });
    }

    /// Notes a directory or a file that a task mounts writable. A directory gets its origin then.
    pub(crate) fn note_mounted(&self, title: &str, path: &Path) {
        let found = read(path);
        let is_placed = found.is_none() && is_own_or_filled(title, path);
        match &found {
            // An application that starts in an emptied directory fills it before the next backup looks.
            Some(identity) if crate::disks::is_empty(path) => {
                let emptied = identity.clone().emptied();
                if emptied != *identity {
                    let _ = write(path, &emptied);
                }
            }
            Some(_) => {}
            None => {
                // The leader records the origin, so a power cut must not take it.
                if let Some(identity) = new_identity().filter(|_| path.is_dir()) {
                    let _ = write(path, &identity);
                }
            }
        }
        let left = read(path);
        self.change(|report| report.note(title, found, left, is_placed));
    }

    /// Notes that a restore, an import or a promotion has put other files at `path` on request.
    pub(crate) fn note_placed(&self, title: &str, path: &Path) {
        let left = read(path);
        self.change(|report| report.note(title, None, left, true));
    }

    pub(crate) fn note_removal(&self, volume: &str) {
        self.change(|report| report.note_removal(volume));
    }

    /// Describes a directory for a backup that is about to copy it, and gives it that backup's mark.
    pub(crate) fn mark(&self, title: &str, dir: &Path) -> DataCopy {
        let found = read(dir);
        let is_placed = found.is_none() && is_own_or_filled(title, dir);
        let identity = next_identity(dir, found.clone());
        let left = read(dir);
        self.change(|report| report.note(title, found, left, is_placed));
        DataCopy {
            has_files: !crate::disks::is_empty(dir),
            identity,
        }
    }
}

/// Returns true if a directory without an identity may well have the right data. Only the agent makes
/// the directory of a volume, and a copy by `cp -r` or a checkout loses the attribute. An empty
/// directory in the place of a known one has none of its files.
fn is_own_or_filled(title: &str, path: &Path) -> bool {
    !title.starts_with('/') || !crate::disks::is_empty(path)
}

fn next_identity(dir: &Path, stored: Option<DataIdentity>) -> Option<DataIdentity> {
    let is_new = stored.is_none();
    let identity = stored.or_else(new_identity)?;
    let identity = identity.marked(u32::from_le_bytes(random().ok()?));
    // An origin that the disk cannot store would make each backup look like other data. A mark that
    // it cannot store still tells this backup from the earlier ones.
    let is_stored = write(dir, &identity).is_ok();
    (is_stored || !is_new).then_some(identity)
}
