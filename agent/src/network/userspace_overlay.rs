//! Userspace overlay forwarder between this node's bridges and QUIC datagrams.
//!
//! ```text
//!   bridge ─ TAP device ─► fate ─┬─► Courier ─► another node
//!      ▲          ▲              └─► an ARP or NDP reply, back to the device
//!      └──────────┴────────────────── land ◄── another node
//! ```
//!
//! Holds one open TAP device per network. QUIC connections are the `Courier`'s concern.
//!
//! Invariants: forwarding never blocks, so a frame that cannot be accepted immediately is
//! dropped. Forwarding never takes the network core's lock.

use super::tap;
use super::userspace_fdb::{Behind, Fate};
use crate::error::Result;
use skep_control::frames::FRAME_MAX;
use skep_control::model::NodeId;
use skep_control::wire::Contact;
use smol::{Async, Task};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

/// Frames that one network sends before yielding. QUIC sends 20 datagrams per turn, and a frame may
/// need two. With a larger batch, the excess would be dropped before the link is saturated.
const AT_ONCE: usize = 10;

/// Sends frames to other nodes.
pub(crate) trait Courier: Send + Sync {
    /// Sends the frame or drops it. Never blocks.
    fn carry(&self, to: &Contact, vni: u32, frame: &[u8]);
}

/// The forwarders of all networks that use QUIC datagrams. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct Ferries {
    courier: Arc<OnceLock<Box<dyn Courier>>>,
    /// The open forwarders by VNI.
    open: Arc<RwLock<BTreeMap<u32, Open>>>,
}

struct Open {
    ferry: Arc<Ferry>,
    /// The task that reads the TAP device. It ends when dropped or when the device is deleted.
    outward: Task<()>,
}

struct Ferry {
    vni: u32,
    device: Async<File>,
    behind: RwLock<Arc<Behind>>,
}

impl Ferries {
    /// Sets the sender for outgoing frames. Only the first call has an effect.
    pub(crate) fn set_courier(&self, courier: Box<dyn Courier>) {
        let _ = self.courier.set(courier);
    }

    /// Opens a network's TAP device if necessary, and updates its forwarding table. `is_new` means
    /// that the device was recreated and must be reopened.
    pub(super) fn open(&self, vni: u32, device: &str, is_new: bool, behind: Behind) -> Result<()> {
        let mut open = write(&self.open);
        if let Some(Open { ferry, outward }) = open.get(&vni)
            && !is_new
            && !outward.is_finished()
        {
            if *ferry.behind() != behind {
                *write(&ferry.behind) = Arc::new(behind);
            }
            return Ok(());
        }
        open.remove(&vni);
        let ferry = Arc::new(Ferry {
            vni,
            device: Async::new_nonblocking(tap::open(device)?)?,
            behind: RwLock::new(Arc::new(behind)),
        });
        let outward = crate::threads::spawn(outward(Arc::clone(&self.courier), Arc::clone(&ferry)));
        open.insert(vni, Open { ferry, outward });
        Ok(())
    }

    /// Closes the devices of all networks that are not in `wanted`.
    pub(super) fn keep_only(&self, wanted: &BTreeSet<u32>) {
        write(&self.open).retain(|vni, _| wanted.contains(vni));
    }

    /// Delivers a frame received from another node. Drops it if the network is not open here or the
    /// sender may not send it.
    pub(crate) fn land(&self, from: &NodeId, vni: u32, frame: &[u8]) {
        let ferry = read(&self.open).get(&vni).map(|open| open.ferry.clone());
        let Some(ferry) = ferry else {
            return;
        };
        if ferry.behind().may_send(from, frame) {
            ferry.give(frame);
        } else {
            log::debug!(
                "node {from}: dropped a frame that it is not allowed to send on network {vni}"
            );
        }
    }
}

impl Ferry {
    fn behind(&self) -> Arc<Behind> {
        read(&self.behind).clone()
    }

    /// Reads and forwards one batch of frames.
    fn some(&self, courier: Option<&dyn Courier>, buffer: &mut [u8]) -> io::Result<()> {
        let behind = self.behind();
        let mut device = self.device.get_ref();
        for _ in 0..AT_ONCE {
            let length = device.read(buffer)?;
            let frame = buffer.get(..length).unwrap_or_default();
            match behind.fate(frame) {
                Fate::To(node) => {
                    if let Some(courier) = courier {
                        courier.carry(node, self.vni, frame);
                    }
                }
                Fate::Answered(answer) => self.give(&answer),
                Fate::Nowhere => {}
            }
        }
        Ok(())
    }

    /// Writes a frame to the TAP device, and so to the bridge.
    fn give(&self, frame: &[u8]) {
        if let Err(e) = self.device.get_ref().write(frame) {
            log::debug!("network {}: dropped a frame: {e}", self.vni);
        }
    }
}

/// Forwards frames from the bridge to other nodes for as long as the device exists.
async fn outward(courier: Arc<OnceLock<Box<dyn Courier>>>, ferry: Arc<Ferry>) {
    let mut buffer = vec![0; FRAME_MAX];
    loop {
        let some = ferry.some(courier.get().map(Box::as_ref), &mut buffer);
        let went_on = match some {
            Ok(()) => {
                smol::future::yield_now().await;
                Ok(())
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => ferry.device.readable().await,
            Err(e) => Err(e),
        };
        if let Err(e) = went_on {
            // The device was deleted. The next link scan recreates it.
            return log::debug!(
                "network {}: cannot read from its TAP device: {e}",
                ferry.vni
            );
        }
    }
}

fn read<T>(lock: &RwLock<T>) -> std::sync::RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

fn write<T>(lock: &RwLock<T>) -> std::sync::RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}
