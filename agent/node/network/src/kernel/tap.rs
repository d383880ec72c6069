//! Creates and opens TAP devices, which expose a network's frames to the agent as a file.
//!
//! Invariant: a device outlives the agent that created it, and has no carrier while it is not open.
//! A restarted agent therefore finds the network's links unchanged.
//!
//! A device also keeps its offloads, and an agent that does not know them would forward broken
//! frames. Such agents name their devices `qx-ID`, and devices with offloads are named `qo-ID`. Each
//! kind of agent removes the other's devices as stale and creates its own, even after a crash.

use backon::{BackoffBuilder as _, ConstantBuilder};
use skep_base::error::{Error, Kind, Result};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

const DEVICE: &str = "/dev/net/tun";
/// The pauses while the device is busy, since its previous user may still be exiting.
const BUSY_RETRIES: ConstantBuilder = ConstantBuilder::new()
    .with_delay(Duration::from_millis(5))
    .with_max_times(100);
/// The size of an interface name, including the NUL.
const NAME_BYTES: usize = 16;

/// The work that the kernel leaves to the reader: checksums, and TCP segmentation.
const OFFLOADS: libc::c_uint = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6;

/// The packets that a device holds for the agent, about as many as a UDP socket holds. The kernel's
/// default of 1000 could take 64 MB.
pub(super) const QUEUE_PACKETS: u32 = 256;

/// The kernel's `struct ifreq`, with only the fields used here.
#[repr(C)]
struct IfReq {
    name: [u8; NAME_BYTES],
    flags: libc::c_short,
    rest: [u8; 22],
}

/// Creates a persistent TAP device if it does not exist.
pub(super) fn create(name: &str) -> Result<()> {
    let file = attach(name)?;
    // SAFETY: a number is passed by value, to an open descriptor.
    let status = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETPERSIST as _, 1) };
    match status {
        0 => Ok(()),
        _ => Err(tap_error(name, &io::Error::last_os_error())),
    }
}

/// Opens a TAP device in non-blocking mode, with offloads. Each read or write transfers one packet,
/// which starts with a virtio-net header.
pub(crate) fn open(name: &str) -> Result<File> {
    let file = attach(name)?;
    let offloads = libc::c_ulong::from(OFFLOADS);
    // SAFETY: a number is passed by value, to an open descriptor.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETOFFLOAD as _, offloads) } != 0 {
        // The kernel then hands over complete frames, which is only slower.
        let error = io::Error::last_os_error();
        log::info!("network: TAP device {name} has no offloads: {error}");
    }
    Ok(file)
}

fn attach(name: &str) -> Result<File> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK | libc::O_CLOEXEC)
        .open(DEVICE)
        .map_err(|e| tap_error(name, &e))?;
    let mut request = IfReq {
        name: [0; NAME_BYTES],
        flags: (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short,
        rest: [0; 22],
    };
    let name_bytes = request.name.iter_mut().take(NAME_BYTES - 1);
    name_bytes
        .zip(name.bytes())
        .for_each(|(to, byte)| *to = byte);
    for pause in BUSY_RETRIES.build() {
        // SAFETY: the descriptor is open, and the structure is as large as the
        // kernel's on every target; the kernel keeps no pointer to it.
        let status =
            unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF as _, &raw mut request) };
        let error = io::Error::last_os_error();
        match error.raw_os_error() {
            _ if status == 0 => return Ok(file),
            Some(libc::EBUSY) => std::thread::sleep(pause),
            _ => return Err(tap_error(name, &error)),
        }
    }
    Err(Error::internal(format!("TAP device {name} is in use")))
}

fn tap_error(name: &str, error: &io::Error) -> Error {
    let is_absent = error.kind() == io::ErrorKind::NotFound
        || matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ENXIO));
    if is_absent {
        Error {
            kind: Kind::NotImplemented,
            message: format!("there is no {DEVICE} (module tun)"),
        }
    } else {
        Error::internal(format!("TAP device {name}: {error}"))
    }
}
