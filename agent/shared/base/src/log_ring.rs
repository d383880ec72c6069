//! The latest lines of the agent's log, in memory, for `node logs`.
//!
//! Invariant: the ring holds whole lines, and takes memory only for what was logged.

use crate::mutex::lock;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};

/// About a thousand lines.
const BYTES_MAX: usize = 128 << 10;
/// A longer line is cut, so that it cannot displace all others.
const LINE_BYTES_MAX: usize = 2 << 10;

/// This process's log.
pub static LOG: LogRing = LogRing::new();

pub struct LogRing {
    lines: Mutex<Lines>,
}

struct Lines {
    bytes: VecDeque<u8>,
    /// The number of bytes that have left the ring.
    dropped: u64,
}

impl LogRing {
    const fn new() -> Self {
        Self {
            lines: Mutex::new(Lines {
                bytes: VecDeque::new(),
                dropped: 0,
            }),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Lines> {
        lock(&self.lines)
    }

    pub fn push(&self, line: &str) {
        let line = line[..line.floor_char_boundary(LINE_BYTES_MAX)].trim_end();
        let Lines { bytes, dropped } = &mut *self.lock();
        while bytes.len() + line.len() >= BYTES_MAX {
            let length = 1 + bytes.iter().take_while(|byte| **byte != b'\n').count();
            bytes.drain(..length);
            *dropped += length as u64;
        }
        let capacity = (bytes.len() + line.len() + 1).next_power_of_two();
        bytes.reserve_exact(capacity - bytes.len());
        bytes.extend(line.as_bytes());
        bytes.push_back(b'\n');
    }

    /// Returns the position at which the last `count` lines begin.
    pub fn tail(&self, count: usize) -> u64 {
        let Lines { bytes, dropped } = &*self.lock();
        let mut ends = bytes.iter().enumerate().filter(|(_, it)| **it == b'\n');
        dropped + ends.nth_back(count).map_or(0, |(at, _)| at as u64 + 1)
    }

    /// Returns the lines from `position` on, and moves it behind them. Says so if some are lost.
    pub fn read(&self, position: &mut u64) -> Vec<u8> {
        let Lines { bytes, dropped } = &*self.lock();
        let mut text = if *position < *dropped {
            b"(lines are missing: the log grew faster than it was read)\n".to_vec()
        } else {
            Vec::new()
        };
        text.extend(
            bytes
                .iter()
                .skip(position.saturating_sub(*dropped) as usize),
        );
        *position = dropped + bytes.len() as u64;
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ring_is_bounded_keeps_whole_lines_and_admits_a_gap() {
        let ring = LogRing::new();
        let read = |position: &mut u64| String::from_utf8(ring.read(position)).unwrap();
        ring.push("a\n");
        ring.push("b\n");
        let tails = [0, 1, 2, usize::MAX].map(|count| read(&mut ring.tail(count)));
        assert_eq!(tails, ["", "b\n", "a\nb\n", "a\nb\n"]);
        let mut position = ring.tail(0);
        (0..1000).for_each(|count| ring.push(&format!(">{}", "€".repeat(count))));
        assert!(ring.lock().bytes.capacity() <= BYTES_MAX);
        let text = read(&mut position);
        assert!(text.starts_with("(lines are missing"));
        let mut lines = text.lines().skip(1);
        assert!(lines.all(|it| it.starts_with('>') && it.len() <= LINE_BYTES_MAX));
        assert_eq!(read(&mut position), "");
    }
}
