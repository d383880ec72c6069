//! Reads UDP packets that the kernel has coalesced (GRO), and hands them to quinn one by one.
//!
//! quinn could take coalesced packets itself, but it would keep 3 MB of buffers for good, and a
//! peer could pin 64 kB with each small packet that quinn holds on to.
//!
//! Invariant: the buffer's pages use memory only once a read has reached them, and the first packet
//! after a transfer frees them.

use super::pages::Pages;
use crate::limits;
use quinn::udp::RecvMeta;
use std::io::{self, IoSliceMut};
use std::time::Instant;
use std::{array, fmt};

/// Messages per system call. A message is one packet, or several coalesced ones.
const SLOTS: usize = 8;
/// The kernel's limit for a message, in bytes.
const SLOT_BYTES: usize = 64 << 10;
/// A read of up to this many bytes in all is no sign of a transfer.
const SMALL_BYTES: usize = 2 << 10;

/// The messages of the last read.
pub(super) struct ReceiveBuffer {
    bytes: Pages,
    messages: [RecvMeta; SLOTS],
    count: usize,
    /// The slot of the next packet, and its position in that slot.
    next: (usize, usize),
    /// The time of the last read that was not small.
    last_large: Option<Instant>,
}

impl ReceiveBuffer {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            bytes: Pages::map(SLOTS * SLOT_BYTES)?,
            messages: Default::default(),
            count: 0,
            next: (0, 0),
            last_large: None,
        })
    }

    /// Copies packets to `buffers` and returns their number. Calls `receive` if it holds none.
    pub(super) fn read(
        &mut self,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
        receive: impl FnOnce(&mut [IoSliceMut<'_>], &mut [RecvMeta]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        if self.next.0 >= self.count {
            self.refill(Instant::now(), receive)?;
        }
        let mut copied = 0;
        for (buffer, meta) in buffers.iter_mut().zip(meta) {
            let (slot, start) = self.next;
            let Some(message) = self.messages[..self.count].get(slot) else {
                break;
            };
            let length = message.len.min(SLOT_BYTES);
            let end = length.min(start + message.stride.max(1));
            // Truncate an oversized packet, as the kernel would.
            let size = buffer.len().min(end - start);
            buffer[..size].copy_from_slice(&self.bytes[slot * SLOT_BYTES + start..][..size]);
            *meta = *message;
            meta.len = size;
            meta.stride = size;
            self.next = if end < length {
                (slot, end)
            } else {
                (slot + 1, 0)
            };
            copied += 1;
        }
        Ok(copied)
    }

    fn refill(
        &mut self,
        now: Instant,
        receive: impl FnOnce(&mut [IoSliceMut<'_>], &mut [RecvMeta]) -> io::Result<usize>,
    ) -> io::Result<()> {
        let is_over = |last: &mut Instant| now - *last > limits::RECEIVE_BUFFER_LINGER;
        if self.last_large.take_if(is_over).is_some() {
            self.bytes.clear();
        }
        let mut slots = self.bytes.chunks_mut(SLOT_BYTES);
        let mut slots: [_; SLOTS] =
            array::from_fn(|_| IoSliceMut::new(slots.next().unwrap_or_default()));
        self.count = receive(&mut slots, &mut self.messages)?;
        self.next = (0, 0);
        let lengths = self.messages[..self.count].iter().map(|it| it.len);
        if lengths.sum::<usize>() > SMALL_BYTES {
            self.last_large = Some(now);
        }
        Ok(())
    }
}

impl fmt::Debug for ReceiveBuffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReceiveBuffer").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Simulates a read of messages, each given as its bytes and its packet size.
    fn receive(
        messages: &[(&[u8], usize)],
    ) -> impl FnOnce(&mut [IoSliceMut<'_>], &mut [RecvMeta]) -> io::Result<usize> {
        move |slots, meta| {
            for (at, (bytes, stride)) in messages.iter().enumerate() {
                slots[at][..bytes.len()].copy_from_slice(bytes);
                meta[at].len = bytes.len();
                meta[at].stride = *stride;
            }
            Ok(messages.len())
        }
    }

    #[test]
    fn coalesced_empty_and_oversized_packets_come_out_one_by_one() {
        let mut buffer = ReceiveBuffer::new().unwrap();
        let mut read = |messages: &[(&[u8], usize)]| {
            let mut bytes = [[0; 4]; 2];
            let mut meta = [RecvMeta::default(); 2];
            let mut buffers = bytes.each_mut().map(|bytes| IoSliceMut::new(bytes));
            let count = buffer.read(&mut buffers, &mut meta, receive(messages));
            let packets = (0..count.unwrap()).map(|at| bytes[at][..meta[at].len].to_vec());
            packets.collect::<Vec<_>>().join(&b'|')
        };
        let messages = [(&b"aaabbbc"[..], 3), (&b""[..], 0), (&b"oversized"[..], 9)];
        assert_eq!(read(&messages), b"aaa|bbb");
        assert_eq!(read(&[]), b"c|");
        assert_eq!(read(&[]), b"over");
        assert_eq!(read(&[(&b"d"[..], 1)]), b"d");
    }

    #[test]
    fn the_first_packet_after_a_transfer_frees_its_pages() {
        let mut buffer = ReceiveBuffer::new().unwrap();
        let start = Instant::now();
        let mut keeps_transfer = |after: Duration, bytes: &[u8]| {
            let messages = [(bytes, 1000)];
            buffer.refill(start + after, receive(&messages)).unwrap();
            buffer.bytes[20_000] == 7
        };
        let linger = limits::RECEIVE_BUFFER_LINGER;
        assert!(keeps_transfer(Duration::ZERO, &[7; 30_000]));
        assert!(keeps_transfer(linger / 2, b"x"));
        assert!(!keeps_transfer(linger * 2, b"x"));
    }
}
