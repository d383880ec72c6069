//! Sockets that a shim holds open for the agent, so that packets and connections queue up while the
//! agent is down.
//!
//! Invariant: the shim never uses these sockets; it only keeps them open until its container exits.
//! The agent copies them from the shim's descriptor table. That needs no request, so it works with
//! any shim version.

use super::Shim;
use crate::control_socket::dial;
use crate::protocol::RESOLVER_FDS_MAX;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketType, getsockname, sockopt};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use std::collections::BTreeMap;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::Path;

/// Maximum number of descriptors to scan. A shim has about ten, plus two per client.
const DESCRIPTORS_MAX: usize = 1024;

impl Shim {
    /// Returns the IPv4 sockets that the shim holds. Returns none on kernels before 5.6, which lack
    /// `pidfd_getfd`. Blocks briefly.
    pub fn stored_sockets(&self) -> Vec<OwnedFd> {
        let control = self.dial().ok();
        let sockets = control.map(|control| shim_sockets::<RESOLVER_FDS_MAX>(&control, is_ipv4));
        sockets.into_iter().flatten().collect()
    }
}

/// Returns the listening Unix sockets held by the shims in `run_dir`, without duplicates. Blocks
/// briefly.
pub fn stored_listeners(run_dir: &Path) -> Vec<UnixListener> {
    let mut listeners = BTreeMap::new();
    for entry in std::fs::read_dir(run_dir).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let id = name.to_str().and_then(|name| name.strip_suffix(".sock"));
        let Some(Ok(control)) = id.map(|id| dial(run_dir, id)) else {
            continue;
        };
        for socket in shim_sockets::<1>(&control, is_stored_listener) {
            if let Ok(stat) = rustix::fs::fstat(&socket) {
                listeners.entry(stat.st_ino).or_insert(socket);
            }
        }
    }
    listeners.into_values().map(UnixListener::from).collect()
}

/// Duplicates one of this process's sockets with `pidfd_getfd`, as the next agent would get it from
/// a shim.
///
/// # Errors
/// The kernel does not support this, so passing the socket to a shim would be useless.
pub fn dup_via_pidfd(socket: &impl AsRawFd) -> std::io::Result<OwnedFd> {
    let own = pidfd_open(getpid(), PidfdFlags::empty())?;
    let number = socket.as_raw_fd();
    Ok(pidfd_getfd(own, number, PidfdGetfdFlags::empty())?)
}

/// Returns up to `N` matching sockets of the shim at the other end of `control`.
fn shim_sockets<const N: usize>(
    control: &OwnedFd,
    filter: fn(&OwnedFd) -> bool,
) -> heapless::Vec<OwnedFd, N> {
    let shim = sockopt::socket_peercred(control).ok();
    let sockets = shim.and_then(|shim| process_sockets(shim.pid, filter).ok());
    sockets.unwrap_or_default()
}

fn process_sockets<const N: usize>(
    pid: Pid,
    filter: fn(&OwnedFd) -> bool,
) -> std::io::Result<heapless::Vec<OwnedFd, N>> {
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    let dir = format!("/proc/{}/fd", pid.as_raw_nonzero());
    let mut sockets = heapless::Vec::new();
    for entry in std::fs::read_dir(dir)?.flatten().take(DESCRIPTORS_MAX) {
        let link = std::fs::read_link(entry.path()).unwrap_or_default();
        let number = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse::<RawFd>().ok());
        let Some(number) = number else {
            continue;
        };
        if !link.to_string_lossy().starts_with("socket:") {
            continue;
        }
        if let Ok(socket) = pidfd_getfd(&process, number, PidfdGetfdFlags::empty())
            && filter(&socket)
            && (sockets.push(socket).is_err() || sockets.is_full())
        {
            break;
        }
    }
    Ok(sockets)
}

fn is_ipv4(socket: &OwnedFd) -> bool {
    let address = getsockname(socket);
    address.is_ok_and(|address| address.address_family() == AddressFamily::INET)
}

/// Returns true for a listening stream socket bound to an absolute path. A shim binds its own
/// sockets to relative names.
fn is_stored_listener(socket: &OwnedFd) -> bool {
    let listens = sockopt::socket_acceptconn(socket) == Ok(true)
        && sockopt::socket_type(socket) == Ok(SocketType::STREAM);
    if !listens {
        return false;
    }
    let address = getsockname(socket).and_then(SocketAddrUnix::try_from);
    address.is_ok_and(|address| {
        let path = address.path_bytes();
        path.is_some_and(|path| path.starts_with(b"/"))
    })
}
