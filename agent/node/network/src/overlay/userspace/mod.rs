//! Userspace overlay forwarder between this node's bridges and QUIC datagrams.
//!
//! ```text
//!   bridge ─ TAP device ► split ► decide ┬─► FrameSender ─► another node
//!                 ▲                      └─► an ARP or NDP reply, back to the device
//!                 └────── merge ◄── deliver ◄── another node
//! ```
//!
//! Holds one open TAP device per network. QUIC connections are the `FrameSender`'s concern.
//!
//! Invariants: forwarding never blocks, so a frame that cannot be accepted immediately is
//! dropped. Forwarding never takes the network controller's lock.

mod backlog;
mod checksum;
pub(super) mod forwarding_table;
pub(crate) mod neighbor_proxy;
pub(crate) mod offload;

use crate::kernel::tap;
use backlog::Backlog;
use forwarding_table::{ForwardDecision, ForwardingTable};
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::reactor::Source;
use skep_base::threads::Task;
use skep_control::wire::Contact;
use skep_control::wire::overlay_frames::{FRAME_MAX, Frame};
use skep_model::NodeId;
use smol::future::{poll_fn, yield_now};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};

/// A network yields once for this many frames. QUIC sends 20 datagrams per turn, and a frame may
/// need two. If the network read faster, the excess would be dropped before the link is saturated.
const FRAMES_PER_TURN: usize = 10;

/// Sends frames to other nodes.
pub trait FrameSender: Send + Sync {
    /// Sends the frames or drops them. Each is given in two parts. Never blocks.
    fn send_frames(&self, to: &Contact, vni: u32, frames: &[[&[u8]; 2]]);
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
    device: Source<File>,
    table: RwLock<Arc<ForwardingTable>>,
    /// The buffer for one packet. All open networks share it.
    buffer: Arc<Mutex<Vec<u8>>>,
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
        let buffer = match open.values().next() {
            Some(other) => Arc::clone(&other.forwarder.buffer),
            None => Arc::new(Mutex::new(vec![0; offload::HEADER_BYTES + FRAME_MAX])),
        };
        let forwarder = Arc::new(Forwarder {
            vni,
            device: Source::new(tap::open(device)?)?,
            table: RwLock::new(Arc::new(table)),
            buffer,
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

    /// Delivers frames received from another node. Drops a frame if its network is not open here or
    /// the sender may not send it.
    pub fn deliver(&self, from: &NodeId, frames: &[Frame<'_>]) {
        for frames in frames.chunk_by(|one, next| one.vni == next.vni) {
            let forwarder = read(&self.open)
                .get(&frames[0].vni)
                .map(|open| open.forwarder.clone());
            if let Some(forwarder) = forwarder {
                let frames: Vec<&[u8]> = frames.iter().map(|frame| &*frame.bytes).collect();
                forwarder.deliver(from, &frames);
            }
        }
    }
}

impl Forwarder {
    fn table(&self) -> Arc<ForwardingTable> {
        read(&self.table).clone()
    }

    fn deliver(&self, from: &NodeId, frames: &[&[u8]]) {
        let table = self.table();
        let vni = self.vni;
        offload::merge(frames, |first, packet| {
            if table.is_allowed_from(from, first) {
                self.write_packet(packet);
            } else {
                log::debug!(
                    "node {from}: dropped a frame that it is not allowed to send on network {vni}"
                );
            }
        });
    }

    /// Reads and forwards one batch of packets. Returns the number of their frames.
    fn forward_batch(
        &self,
        sender: Option<&dyn FrameSender>,
        backlog: &mut Backlog,
    ) -> io::Result<usize> {
        let table = self.table();
        let mut buffer = lock(&self.buffer);
        let mut count = 0;
        while count < FRAMES_PER_TURN {
            let length = self.device.get_ref().read(&mut buffer)?;
            let packet = buffer.get_mut(..length).unwrap_or_default();
            let forwarded = offload::split(packet, |frames| {
                self.forward(&table, sender, backlog.admit(frames));
                frames.len()
            });
            count += forwarded.unwrap_or_else(|| {
                log::debug!("network {}: dropped a malformed packet", self.vni);
                1
            });
        }
        Ok(count)
    }

    /// Forwards the frames of one packet, which all have the same destination.
    fn forward(
        &self,
        table: &ForwardingTable,
        sender: Option<&dyn FrameSender>,
        frames: &[[&[u8]; 2]],
    ) {
        let Some([first, _]) = frames.first() else {
            return;
        };
        match table.decide(first) {
            ForwardDecision::Forward(node) => {
                if let Some(sender) = sender {
                    sender.send_frames(node, self.vni, frames);
                }
            }
            ForwardDecision::Reply(reply) => {
                self.write_packet(&[IoSlice::new(&offload::PLAIN_HEADER), IoSlice::new(&reply)]);
            }
            ForwardDecision::Discard => {}
        }
    }

    /// Writes a packet to the TAP device, and so to the bridge.
    fn write_packet(&self, parts: &[IoSlice<'_>]) {
        if let Err(e) = self.device.get_ref().write_vectored(parts) {
            log::debug!("network {}: dropped a packet: {e}", self.vni);
        }
    }
}

/// Forwards frames from the bridge to other nodes for as long as the device exists.
async fn forward_outbound(sender: Arc<OnceLock<Box<dyn FrameSender>>>, forwarder: Arc<Forwarder>) {
    let mut backlog = Backlog::default();
    loop {
        let mut forward = |_: &File| {
            match forwarder.forward_batch(sender.get().map(Box::as_ref), &mut backlog) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    backlog.clear();
                    Err(e)
                }
                // Any other error must end the loop, and the source would only try again.
                batch => Ok(batch),
            }
        };
        match poll_fn(|context| forwarder.device.poll_read(context, &mut forward)).await {
            Ok(frames) => {
                for _ in 0..frames / FRAMES_PER_TURN {
                    yield_now().await;
                }
            }
            // The device was deleted. The next link scan recreates it.
            Err(e) => {
                let vni = forwarder.vni;
                return log::debug!("network {vni}: cannot read from its TAP device: {e}");
            }
        }
    }
}

fn read<T>(lock: &RwLock<T>) -> std::sync::RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

fn write<T>(lock: &RwLock<T>) -> std::sync::RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}
