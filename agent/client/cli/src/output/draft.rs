//! An output file that gets its name only when it is complete.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// The file has no name while it is written, so that even `kill -9` leaves nothing behind. Where
/// the file system cannot do that, it has a temporary name, which dropping the draft removes.
pub(crate) struct Draft {
    pub(crate) file: Rc<File>,
    path: PathBuf,
    temporary: PathBuf,
    has_name: bool,
}

impl Draft {
    pub(crate) fn create(path: &Path, mode: u32) -> io::Result<Self> {
        let temporary = path.with_added_extension(format!("{}.partial", std::process::id()));
        let unnamed = create_unnamed(parent(path), mode);
        let has_name = unnamed.is_none();
        let file = unnamed.map_or_else(|| crate::sys::create_new(&temporary, mode), Ok)?;
        Ok(Self {
            file: Rc::new(file),
            path: path.to_owned(),
            temporary,
            has_name,
        })
    }

    /// Makes the file durable under its name, replacing what was there.
    pub(crate) fn publish(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        #[cfg(target_os = "linux")]
        if !self.has_name {
            use rustix::fs::{AtFlags, CWD};
            use std::os::fd::AsRawFd as _;
            let file = format!("/proc/self/fd/{}", self.file.as_raw_fd());
            rustix::fs::linkat(CWD, file, CWD, &self.temporary, AtFlags::SYMLINK_FOLLOW)?;
            self.has_name = true;
        }
        fs::rename(&self.temporary, &self.path)?;
        self.has_name = false;
        skep_base::disk::sync_dir(parent(&self.path))
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if self.has_name {
            let _ = fs::remove_file(&self.temporary);
        }
    }
}

#[cfg(target_os = "linux")]
fn create_unnamed(dir: &Path, mode: u32) -> Option<File> {
    use rustix::fs::{Mode, OFlags, open};
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    Some(open(dir, flags, Mode::from_raw_mode(mode)).ok()?.into())
}

#[cfg(not(target_os = "linux"))]
fn create_unnamed(_dir: &Path, _mode: u32) -> Option<File> {
    None
}

fn parent(path: &Path) -> &Path {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}
