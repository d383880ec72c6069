//! Keeps a TAP device's queue short while containers send faster than the agent can forward. No I/O.
//!
//! The kernel limits that queue in packets. With packets of 64 kB, TCP would fill it with
//! megabytes, and every small packet would wait behind them. TCP slows down when it loses a
//! segment, so a queue that does not run empty loses one now and then.
//!
//! Invariant: only the first of a packet's several frames is dropped. That is a TCP segment, and
//! the segments behind it make the receiver report the loss at once.

/// Frames between two drops, if the queue never runs empty. A burst of up to 2.8 MB loses nothing.
const FRAMES_PER_DROP: usize = 2000;

/// The frames that a device has delivered since its queue was empty or lost a segment.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    frames: usize,
}

impl Backlog {
    /// Counts the frames of one packet, and returns those to forward.
    pub(super) fn admit<'a, T>(&mut self, frames: &'a [T]) -> &'a [T] {
        self.frames = self.frames.saturating_add(frames.len());
        match frames {
            [_, rest @ ..] if self.frames > FRAMES_PER_DROP && !rest.is_empty() => {
                self.clear();
                rest
            }
            _ => frames,
        }
    }

    /// Records that the queue is empty.
    pub(super) fn clear(&mut self) {
        self.frames = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_queue_loses_a_segment() {
        let mut backlog = Backlog::default();
        for _ in 0..FRAMES_PER_DROP {
            assert_eq!(backlog.admit(&[1, 2, 3]), [1, 2, 3]);
            backlog.clear();
        }
        for _ in 0..2 * FRAMES_PER_DROP {
            assert_eq!(backlog.admit(&[1]), [1]);
        }
        assert_eq!(backlog.admit(&[1, 2, 3]), [2, 3]);
        assert_eq!(backlog.admit(&[1, 2, 3]), [1, 2, 3]);
    }
}
