//! Feeds systemd's watchdog, which restarts an agent that hangs. See sd_notify(3).
//!
//! The unit sets no `WatchdogSec`. The agent arms the watchdog once it serves, and disarms it before
//! it stops. So neither a long start, an upgrade's trial, nor an older binary can trip it.
//!
//! Invariant: each beat has passed through the `futures` thread and the engine loop, and through
//! nothing that waits for the disk or for other nodes.

use super::engine_handle::EngineHandle;
use skep_base::reactor::Timer;
use skep_base::threads::Task;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;
use std::{env, io};

/// How long the agent may hang, unless `WATCHDOG_USEC` says otherwise.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Beats in one timeout. At the default, they share the wake-up of the other periodic checks.
const BEATS: u32 = 6;
/// A shorter timeout counts as none.
const TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// An armed watchdog. Dropping it disarms it.
pub(super) struct Watchdog {
    address: SocketAddr,
    _feeding: Task<()>,
}

impl Watchdog {
    /// Returns `None` unless this is the main process of a service that may notify systemd. Blocks.
    pub(super) fn arm(engine: &EngineHandle) -> Option<Self> {
        let name = env::var("NOTIFY_SOCKET").ok()?;
        let number = |name| env::var(name).ok()?.parse::<u64>().ok();
        let is_inherited =
            number("SYSTEMD_EXEC_PID").is_some_and(|pid| pid != u64::from(std::process::id()));
        let timeout = number("WATCHDOG_USEC").map_or(TIMEOUT, Duration::from_micros);
        if is_inherited || super::upgrade::is_on_trial() || timeout < TIMEOUT_MIN {
            return None;
        }
        let armed = Self::start(&name, timeout, engine.clone());
        armed
            .inspect_err(|e| log::warn!("systemd will not restart a hung agent: {name}: {e}"))
            .ok()
    }

    fn start(name: &str, timeout: Duration, engine: EngineHandle) -> io::Result<Self> {
        let address = match name.strip_prefix('@') {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(name)?,
        };
        // Not connected, because systemd may bind its socket anew.
        let socket = UnixDatagram::unbound()?;
        let to = address.clone();
        socket.set_nonblocking(true)?;
        set_timeout(&address, timeout)?;
        let feed = async move {
            loop {
                engine.view(|_| ()).await;
                // If systemd's queue is full, the next beat is soon enough.
                let _ = socket.send_to_addr(b"WATCHDOG=1", &to);
                Timer::next_tick(timeout / BEATS).await;
            }
        };
        Ok(Self {
            address,
            _feeding: skep_base::threads::spawn(feed),
        })
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if let Err(error) = set_timeout(&self.address, Duration::ZERO) {
            log::warn!("systemd's watchdog stays armed: {error}");
        }
    }
}

fn set_timeout(address: &SocketAddr, timeout: Duration) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(TIMEOUT / BEATS))?;
    let message = format!("WATCHDOG_USEC={}", timeout.as_micros());
    socket.send_to_addr(message.as_bytes(), address).map(drop)
}
