//! Keeps the agent from writing one disk's state onto another.
//!
//! The agent holds the state that it has read at its start, and writes files by their paths. A disk
//! that is mounted later, on the data directory or above it, has another node's state at those paths.

use rustix::event::{PollFd, PollFlags, poll};
use skep_base::disk::io_error;
use skep_base::error::Result;
use skep_base::files::FileId;
use std::fs::File;
use std::path::Path;

/// The kernel marks this file with `POLLPRI` after each mount and unmount.
const MOUNT_TABLE: &str = "/proc/self/mounts";

/// Starts a thread that starts the agent again once `data_dir` is another directory than it is now.
pub(super) fn watch(data_dir: &Path) -> Result<()> {
    let path = Path::new(MOUNT_TABLE);
    let table = File::open(path).map_err(|error| io_error("open", path, &error))?;
    let opened = FileId::of(data_dir);
    let data_dir = data_dir.to_owned();
    let thread = std::thread::Builder::new().name("data-mount".to_owned());
    thread.spawn(move || {
        // A directory that cannot be read takes no writes either.
        while FileId::of(&data_dir).is_none_or(|found| Some(found) == opened) {
            match poll(&mut [PollFd::new(&table, PollFlags::PRI)], None) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return log::error!("cannot watch {MOUNT_TABLE}: {error}"),
            }
        }
        log::warn!(
            "{} is on another disk now, so the agent starts again: list that disk in /etc/fstab, \
             and the agent waits for it at each boot",
            data_dir.display()
        );
        // An orderly stop would write to the other disk. The first one is left as after a crash.
        log::error!("{}", crate::upgrade::start_again());
        std::process::exit(1);
    })?;
    Ok(())
}
