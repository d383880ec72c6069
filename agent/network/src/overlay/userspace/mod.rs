//! Userspace overlay forwarder between this node's bridges and QUIC datagrams.
//!
//! ```text
//!   bridge ─ TAP device ► decide ┬─► FrameSender ─► another node
//!      ▲          ▲              └─► an ARP or NDP reply, back to the device
//!      └──────────┴────────────────── deliver ◄── another node
//! ```
//!
//! Holds one open TAP device per network. QUIC connections are the `FrameSender`'s concern.
//!
//! Invariants: forwarding never blocks, so a frame that cannot be accepted immediately is
//! dropped. Forwarding never takes the network controller's lock.

pub(super) mod forwarding_table;
pub(crate) mod neighbor_proxy;

use crate::kernel::tap;
use forwarding_table::{ForwardDecision, ForwardingTable};
use skep_base::error::Result;
use skep_control::model::NodeId;
use skep_control::wire::Contact;
use skep_control::wire::overlay_frames::FRAME_MAX;
use smol::{Async, Task};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

/// Frames that one network sends before yielding. QUIC sends 20 datagrams per turn, and a frame may
/// need two. With a larger batch, the excess would be dropped before the link is saturated.
const BATCH_SIZE: usize = 10;

/// Sends frames to other nodes.
pub trait FrameSender: Send + Sync {
    /// Sends the frame or drops it. Never blocks.
    fn send_frame(&self, to: &Contact, vni: u32, frame: &[u8]);
}

/// The forwarders of all networks that use QUIC datagrams. Clones share the same state.
#[derive(Clone, Default)]
pub struct Forwarders {
    sender: Arc<OnceLock<Box<dyn FrameSender>>>,
    /// The open forwarders by VNI.
    open: Arc<RwLock<BTreeMap<u32, RunningForwarder>>>,
}

struct RunningForwarder {
    forwarder: Arc<Forwarder>,
    /// The task that reads the TAP device. It ends when dropped or when the device is deleted.
    reader: Task<()>,
}

struct Forwarder {
    vni: u32,
    device: Async<File>,
    table: RwLock<Arc<ForwardingTable>>,
}

impl Forwarders {
    /// Sets the sender for outgoing frames. Only the first call has an effect.
    pub fn set_sender(&self, sender: Box<dyn FrameSender>) {
        let _ = self.sender.set(sender);
    }

    /// Opens a network's TAP device if necessary, and updates its forwarding table. `is_new` means
    /// that the device was recreated and must be reopened. Returns whether it opened the device.
    pub(super) fn open(
        &self,
        vni: u32,
        device: &str,
        is_new: bool,
        table: ForwardingTable,
    ) -> Result<bool> {
        let mut open = write(&self.open);
        if let Some(RunningForwarder { forwarder, reader }) = open.get(&vni)
            && !is_new
            && !reader.is_finished()
        {
            if *forwarder.table() != table {
                *write(&forwarder.table) = Arc::new(table);
            }
            return Ok(false);
        }
        open.remove(&vni);
        let forwarder = Arc::new(Forwarder {
            vni,
            device: Async::new_nonblocking(tap::open(device)?)?,
            table: RwLock::new(Arc::new(table)),
        });
        let reader = skep_base::threads::spawn(forward_outbound(
            Arc::clone(&self.sender),
            Arc::clone(&forwarder),
        ));
        open.insert(vni, RunningForwarder { forwarder, reader });
        Ok(true)
    }

    /// Closes the devices of all networks that are not in `vnis`.
    pub(super) fn retain(&self, vnis: &BTreeSet<u32>) {
        write(&self.open).retain(|vni, _| vnis.contains(vni));
    }

    /// Delivers a frame received from another node. Drops it if the network is not open here or the
    /// sender may not send it.
    pub fn deliver(&self, from: &NodeId, vni: u32, frame: &[u8]) {
        let forwarder = read(&self.open)
            .get(&vni)
            .map(|open| open.forwarder.clone());
        let Some(forwarder) = forwarder else {
            return;
        };
        if forwarder.table().is_allowed_from(from, frame) {
            forwarder.write_frame(frame);
        } else {
            log::debug!(
                "node {from}: dropped a frame that it is not allowed to send on network {vni}"
            );
        }
    }
}

impl Forwarder {
    fn table(&self) -> Arc<ForwardingTable> {
        read(&self.table).clone()
    }

    /// Reads and forwards one batch of frames.
    fn forward_batch(&self, sender: Option<&dyn FrameSender>, buffer: &mut [u8]) -> io::Result<()> {
        let table = self.table();
        let mut device = self.device.get_ref();
        for _ in 0..BATCH_SIZE {
            let length = device.read(buffer)?;
            let frame = buffer.get(..length).unwrap_or_default();
            match table.decide(frame) {
                ForwardDecision::Forward(node) => {
                    if let Some(sender) = sender {
                        sender.send_frame(node, self.vni, frame);
                    }
                }
                ForwardDecision::Reply(reply) => self.write_frame(&reply),
                ForwardDecision::Discard => {}
            }
        }
        Ok(())
    }

    /// Writes a frame to the TAP device, and so to the bridge.
    fn write_frame(&self, frame: &[u8]) {
        if let Err(e) = self.device.get_ref().write(frame) {
            log::debug!("network {}: dropped a frame: {e}", self.vni);
        }
    }
}

/// Forwards frames from the bridge to other nodes for as long as the device exists.
async fn forward_outbound(sender: Arc<OnceLock<Box<dyn FrameSender>>>, forwarder: Arc<Forwarder>) {
    let mut buffer = vec![0; FRAME_MAX];
    loop {
        let batch = forwarder.forward_batch(sender.get().map(Box::as_ref), &mut buffer);
        let result = match batch {
            Ok(()) => {
                smol::future::yield_now().await;
                Ok(())
            }
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => forwarder.device.readable().await,
            Err(e) => Err(e),
        };
        if let Err(e) = result {
            // The device was deleted. The next link scan recreates it.
            return log::debug!(
                "network {}: cannot read from its TAP device: {e}",
                forwarder.vni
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
