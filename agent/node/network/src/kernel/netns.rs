//! Creates network namespaces, pins them with bind mounts under RUN/netns, and runs code inside
//! them.
//!
//! Invariant: no long-lived thread of the agent changes its namespace. Each operation inside a
//! namespace gets its own short-lived thread. Sockets opened there stay in that namespace,
//! whichever thread uses them.

use rustix::fs::Mode;
use rustix::mount::{MountPropagationFlags, UnmountFlags};
use rustix::thread::{LinkNameSpaceType, UnshareFlags};
use skep_base::error::{Error, Result};
use skep_base::mount_check::MountInfo;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// The stack size of a short-lived thread, which only encodes and sends a few messages.
const THREAD_STACK_BYTES: usize = 128 << 10;

/// The directory RUN/netns, with one mount per container.
#[derive(Clone, Debug)]
pub(crate) struct NetnsDir {
    path: PathBuf,
}

impl NetnsDir {
    /// Makes the directory a shared mount, so that unmounts propagate to other mount namespaces.
    /// Otherwise each running shim's copy of the mount table would pin the namespaces of removed
    /// containers.
    pub(crate) fn open(run_dir: &Path) -> Result<Self> {
        let path = run_dir.join("netns");
        fs::create_dir_all(&path).map_err(|e| io_error("make", &path, &e))?;
        if !is_mount(&path)? {
            rustix::mount::mount_bind_recursive(&path, &path)
                .map_err(|e| io_error("mount", &path, &e.into()))?;
        }
        let shared = MountPropagationFlags::SHARED | MountPropagationFlags::REC;
        rustix::mount::mount_change(&path, shared)
            .map_err(|e| io_error("share the mounts of", &path, &e.into()))?;
        Ok(Self { path })
    }

    pub(crate) fn path(&self, container: &str) -> PathBuf {
        self.path.join(container)
    }

    /// Returns the names of the existing namespaces.
    pub(crate) fn list(&self) -> Result<Vec<String>> {
        let entries = fs::read_dir(&self.path).map_err(|e| io_error("read", &self.path, &e))?;
        Ok(entries
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect())
    }

    /// Creates the container's namespace, or reuses it if it exists.
    pub(crate) fn create(&self, container: &str) -> Result<PathBuf> {
        let path = self.path(container);
        if exists(&path) {
            return Ok(path);
        }
        // A reboot or crash may have left a file with no namespace mounted on it.
        let _ = fs::remove_file(&path);
        File::create(&path).map_err(|e| io_error("make", &path, &e))?;
        let target = path.clone();
        let created = run_on_new_thread(move || {
            // SAFETY: this thread was made for this and ends after it; it
            // shares no namespace-bound state with the others.
            unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET) }?;
            rustix::mount::mount_bind("/proc/thread-self/ns/net", &target)
        })?;
        if let Err(e) = created {
            let _ = fs::remove_file(&path);
            return Err(io_error("create the network namespace", &path, &e.into()));
        }
        Ok(path)
    }

    /// Unmounts the namespace, which is destroyed when its last process exits. Idempotent.
    pub(crate) fn remove(&self, container: &str) {
        let path = self.path(container);
        let _ = rustix::mount::unmount(&path, UnmountFlags::DETACH);
        if let Err(e) = fs::remove_file(&path)
            && e.kind() != io::ErrorKind::NotFound
        {
            log::warn!("network: cannot remove {}: {e}", path.display());
        }
    }
}

/// Whether a namespace is mounted at the path.
pub(crate) fn exists(path: &Path) -> bool {
    /// The magic number of nsfs, the file system of namespace files.
    const NSFS_MAGIC: u64 = 0x6e73_6673;
    rustix::fs::statfs(path).is_ok_and(|at| at.f_type as u64 == NSFS_MAGIC)
}

fn is_mount(path: &Path) -> Result<bool> {
    Ok(MountInfo::read()?.has_point(&path.canonicalize()?))
}

/// Runs `f` inside the namespace at `path`, and waits for it.
pub(crate) fn run_in_netns<T: Send>(
    path: &Path,
    f: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    let flags = rustix::fs::OFlags::RDONLY | rustix::fs::OFlags::CLOEXEC;
    let namespace = rustix::fs::open(path, flags, Mode::empty())
        .map_err(|e| io_error("open the network namespace", path, &e.into()))?;
    run_on_new_thread(move || {
        rustix::thread::move_into_link_name_space(
            namespace.as_fd(),
            Some(LinkNameSpaceType::Network),
        )
        .map_err(|e| io_error("enter the network namespace", path, &e.into()))?;
        f()
    })?
}

fn run_on_new_thread<T: Send>(f: impl FnOnce() -> T + Send) -> Result<T> {
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .name("netns".into())
            .stack_size(THREAD_STACK_BYTES)
            .spawn_scoped(scope, f)
            .map_err(|e| {
                Error::internal(format!(
                    "network: cannot start a thread for a namespace: {e}"
                ))
            })?
            .join()
            .map_err(|_| Error::internal("network: a namespace's thread panicked"))
    })
}

fn io_error(action: &str, path: &Path, error: &io::Error) -> Error {
    Error::internal(format!(
        "network: cannot {action} {}: {error}",
        path.display()
    ))
}
