//! Both ends of a shim's control socket, `RUN/shim/ID.sock`.

use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

/// Returns true if a shim listens for this container, even if its backlog is full.
pub(crate) fn is_listening(run_dir: &Path, id: &str) -> bool {
    match dial(run_dir, id) {
        Err(error) => error == rustix::io::Errno::AGAIN,
        Ok(_) => true,
    }
}

fn new_socket() -> rustix::io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)
}

/// Binds the control socket and starts listening.
pub(crate) fn bind(run_dir: &Path, id: &str) -> std::io::Result<OwnedFd> {
    let name = format!("{id}.sock");
    // Bind a relative name: the full path may be too long for a socket address.
    std::env::set_current_dir(run_dir)?;
    let _ = std::fs::remove_file(&name);
    let socket = new_socket()?;
    net::bind(&socket, &net::SocketAddrUnix::new(name.as_str())?)?;
    rustix::fs::chmod(&name, rustix::fs::Mode::from_raw_mode(0o600))?;
    net::listen(&socket, 32)?;
    std::env::set_current_dir("/")?;
    Ok(socket)
}

/// Connects to a shim's control socket through a descriptor of its directory, because the full path
/// is too long for a socket address.
///
/// Returns `EAGAIN` if the listen backlog is full: a stuck shim must not block the agent.
pub(crate) fn dial(run_dir: &Path, id: &str) -> rustix::io::Result<OwnedFd> {
    let dir = rustix::fs::open(
        run_dir,
        rustix::fs::OFlags::PATH | rustix::fs::OFlags::CLOEXEC,
        rustix::fs::Mode::empty(),
    )?;
    let address = net::SocketAddrUnix::new(format!("/proc/self/fd/{}/{id}.sock", dir.as_raw_fd()))?;
    let socket = new_socket()?;
    net::connect(&socket, &address)?;
    Ok(socket)
}
