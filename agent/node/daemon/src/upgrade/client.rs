//! Makes the installed `skep` command run the binary of an upgraded agent.
//!
//! Only root can enter the data directory, and the run directory may forbid execution. So the agent
//! bind-mounts its binary at `upgraded/skep` in the run directory. Beside it, the link `installed`
//! names the one binary that it stands in for.

use super::binaries::{Binaries, Record};
use super::launcher::with_own_arguments;
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

const DIR: &str = "upgraded";
const BINARY: &str = "skep";
const LINK: &str = "installed";
const DIR_MODE: u32 = 0o755;
const DEFAULT_RUN_DIR: &str = "/run/skep";
/// The mode bits that let users other than the owner write.
const OTHERS_WRITE: u32 = 0o022;
/// In a directory with this bit, such as `/tmp`, users cannot replace root's entries.
const STICKY: u32 = 0o1000;

/// Offers the record's current binary to clients, or withdraws the offer if there is none.
pub(super) fn publish(run_dir: &Path, binaries: &Binaries, record: &Record) {
    let dir = run_dir.join(DIR);
    if dir.exists() {
        let _ = fs::remove_file(dir.join(LINK));
        let _ = unmount(dir.join(BINARY), UnmountFlags::DETACH);
        let _ = fs::remove_dir_all(&dir);
    }
    if let Some(current) = &record.current
        && let Some(installed) = &record.installed
        && let Err(error) = offer(&dir, &binaries.path(current), &installed.path)
    {
        log::warn!("the skep command on this node stays at its installed version: {error}");
    }
}

fn offer(dir: &Path, binary: &Path, installed: &Path) -> io::Result<()> {
    fs::create_dir(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(DIR_MODE))?;
    File::create(dir.join(BINARY))?;
    mount_bind(binary, dir.join(BINARY))?;
    symlink(installed, dir.join(LINK))
}

/// Replaces this process with the local agent's binary, if that stands in for this one.
pub fn run_upgraded_client() {
    if let Some(binary) = upgraded_binary() {
        // On failure the installed client runs, which works with later agents too.
        let _ = with_own_arguments(&binary).exec();
    }
}

fn upgraded_binary() -> Option<PathBuf> {
    let host = std::env::var("SKEP_HOST").unwrap_or_default();
    let socket = host.strip_prefix("unix://").map(Path::new);
    let run_dir = socket.and_then(Path::parent);
    let dir = run_dir.unwrap_or(Path::new(DEFAULT_RUN_DIR)).join(DIR);
    if fs::read_link(dir.join(LINK)).ok()? != std::env::current_exe().ok()? {
        return None;
    }
    let dir = dir.canonicalize().ok()?;
    let is_roots = |path: &Path| {
        fs::metadata(path).is_ok_and(|it| {
            let is_sticky = it.mode() & STICKY != 0 && path != dir;
            it.uid() == 0 && (it.mode() & OTHERS_WRITE == 0 || is_sticky)
        })
    };
    dir.ancestors().all(is_roots).then(|| dir.join(BINARY))
}
