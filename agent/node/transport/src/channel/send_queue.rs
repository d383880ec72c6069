//! The send queue of one channel to one peer.
//!
//! **Invariant:** the queue is bounded in messages and bytes. In addition it holds one message that
//! exceeds the byte limit, so that a queued snapshot does not keep other messages out. What happens
//! when it is full depends on the channel, as documented in `wire`.

use skep_control::wire::Channel;
use std::collections::VecDeque;

/// An encoded message, including its length prefix.
pub(crate) type Frame = Vec<u8>;

/// Maximum queued messages. At ten heartbeats per second, a peer times out long before this.
const MESSAGES_MAX: usize = 256;
/// Maximum queued bytes, excluding one oversized message. Assignments for thousands of tasks take a
/// few hundred kilobytes.
const BYTES_MAX: usize = 1 << 20;

/// The result of queueing a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PushResult {
    Queued,
    /// The message was dropped. The channel's protocol recovers from that.
    Dropped,
    /// The whole queue was dropped. The peer must reconnect.
    Overflowed,
}

#[derive(Default)]
pub(crate) struct Queue {
    /// The messages, each with the protocol version that introduced it.
    frames: VecDeque<(u16, Frame)>,
    /// Total size, excluding the oversized message.
    bytes: usize,
    has_oversized: bool,
}

impl Queue {
    pub(crate) fn push(&mut self, channel: Channel, frame: Frame, since: u16) -> PushResult {
        let is_oversized = frame.len() > BYTES_MAX;
        let fits = if is_oversized {
            !self.has_oversized
        } else {
            self.bytes + frame.len() <= BYTES_MAX
        };
        if !fits || self.frames.len() >= MESSAGES_MAX {
            return match channel {
                Channel::Consensus | Channel::Gossip | Channel::Sync => PushResult::Dropped,
                Channel::Control => {
                    self.clear();
                    PushResult::Overflowed
                }
            };
        }
        if is_oversized {
            self.has_oversized = true;
        } else {
            self.bytes += frame.len();
        }
        self.frames.push_back((since, frame));
        PushResult::Queued
    }

    /// Pops the next message that a peer of `version` can read. Drops messages that need a newer
    /// version.
    pub(crate) fn pop(&mut self, version: u16) -> Option<Frame> {
        while let Some((since, frame)) = self.frames.pop_front() {
            if frame.len() > BYTES_MAX {
                self.has_oversized = false;
            } else {
                self.bytes -= frame.len();
            }
            if since <= version {
                return Some(frame);
            }
        }
        None
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_the_new_message_and_control_drops_all() {
        for (channel, end) in [
            (Channel::Consensus, PushResult::Dropped),
            (Channel::Gossip, PushResult::Dropped),
            (Channel::Sync, PushResult::Dropped),
            (Channel::Control, PushResult::Overflowed),
        ] {
            let mut queue = Queue::default();
            for _ in 0..MESSAGES_MAX {
                assert_eq!(queue.push(channel, vec![1], 1), PushResult::Queued);
            }
            assert_eq!(queue.push(channel, vec![2], 1), end);
            let left = std::iter::from_fn(|| queue.pop(1)).count();
            let kept = if channel == Channel::Control {
                0
            } else {
                MESSAGES_MAX
            };
            assert_eq!(left, kept);
            assert_eq!(queue.bytes, 0);
        }
    }

    #[test]
    fn messages_too_new_for_the_peer_are_dropped() {
        let mut queue = Queue::default();
        for (byte, since) in [(0, 1), (1, 2), (2, 2), (3, 1)] {
            queue.push(Channel::Control, vec![byte], since);
        }
        let older: Vec<_> = std::iter::from_fn(|| queue.pop(1)).collect();
        assert_eq!(older, [[0], [3]]);
        assert_eq!(queue.bytes, 0);
        queue.push(Channel::Control, vec![4], 2);
        assert_eq!(queue.pop(2), Some(vec![4]));
    }

    #[test]
    fn one_oversized_message_fits_besides_the_byte_limit() {
        let mut queue = Queue::default();
        let large = || vec![0; BYTES_MAX + 1];
        assert_eq!(
            queue.push(Channel::Consensus, large(), 1),
            PushResult::Queued
        );
        assert_eq!(
            queue.push(Channel::Consensus, large(), 1),
            PushResult::Dropped
        );
        assert_eq!(
            queue.push(Channel::Consensus, vec![0], 1),
            PushResult::Queued
        );
        let rest = vec![0; BYTES_MAX];
        assert_eq!(queue.push(Channel::Consensus, rest, 1), PushResult::Dropped);
        assert_eq!(queue.pop(1).map(|frame| frame.len()), Some(BYTES_MAX + 1));
        assert_eq!(
            queue.push(Channel::Consensus, large(), 1),
            PushResult::Queued
        );
        assert_eq!(queue.pop(1).map(|frame| frame.len()), Some(1));
        assert_eq!(
            queue.push(Channel::Consensus, vec![0; BYTES_MAX], 1),
            PushResult::Queued
        );
    }
}
