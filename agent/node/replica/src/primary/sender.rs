//! Where a pass puts its changes: on the stream, or during a pause into a local buffer.
//!
//! Invariants: a pause does no network I/O. All that it buffered is sent, also if it overran, so
//! the primary's index always describes what the replica has staged.

use crate::Progress;
use crate::blocks::CHUNK;
use crate::disk::{self, Context};
use crate::wire::{self, Reply, Request, Wire, unexpected};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs::File, os::unix::fs::FileExt, sync::atomic::Ordering::Relaxed};

/// How much of a pause's changes stays in memory. The rest goes to a file without a name, which is
/// not paced: a pause must not wait for the disk, and the file is usually gone before writeback.
const MEMORY_BYTES_MAX: usize = 512 << 10;
/// The most changes in a pause.
const SPILL_BYTES_MAX: u64 = 64 << 20;
/// How much is sent before the replica can report an error.
const PING_BYTES: u64 = 16 << 20;
/// How often a wait looks for a cancellation.
const SLEEP_STEP: Duration = Duration::from_millis(50);

/// What a pass over all volumes took.
#[derive(Default)]
pub(super) struct Cost {
    pub(super) elapsed: Duration,
    /// The part of that which a pause would not spend.
    pub(super) avoidable: Duration,
    /// The part spent on inodes that looked changed. Only that can shrink in another pass.
    pub(super) copying: Duration,
    pub(super) files: u64,
    /// The size of the files that it read, and the largest of them.
    pub(super) bytes: u64,
    pub(super) largest: (u64, PathBuf),
    /// It had to leave something out.
    pub(super) is_disturbed: bool,
    pub(super) restless: Restless,
}

/// The large files that were written while a pass read them.
#[derive(Default)]
pub(super) struct Restless {
    pub(super) bytes: u64,
    /// An estimate of the time to read them again.
    pub(super) reading: Duration,
    pub(super) largest: PathBuf,
    pub(super) largest_bytes: u64,
}

impl Cost {
    pub(super) fn in_pause(&self) -> Duration {
        self.elapsed.saturating_sub(self.avoidable)
    }
}

struct PauseBuffer {
    deadline: Instant,
    dir: PathBuf,
    memory: Vec<u8>,
    spill: Option<File>,
    spilled: u64,
    has_overrun: bool,
}

pub(super) struct Sender<'a> {
    pub(super) wire: Wire<'a>,
    pub(super) progress: &'a Progress,
    pub(super) cost: Cost,
    pause: Option<PauseBuffer>,
    unconfirmed: u64,
}

impl<'a> Sender<'a> {
    pub(super) fn new(wire: Wire<'a>, progress: &'a Progress) -> Self {
        Self {
            wire,
            progress,
            cost: Cost::default(),
            pause: None,
            unconfirmed: 0,
        }
    }

    pub(super) fn ask(&mut self, request: &Request) -> io::Result<Reply> {
        self.unconfirmed = 0;
        self.wire.send(request, &[])?;
        self.reply()
    }

    pub(super) fn reply(&mut self) -> io::Result<Reply> {
        self.check_cancelled()?;
        match self.wire.receive()? {
            Reply::Error(text) => Err(io::Error::other(format!("on the replica's node: {text}"))),
            reply => Ok(reply),
        }
    }

    pub(super) fn confirm(&mut self, request: &Request) -> io::Result<()> {
        matches!(self.ask(request)?, Reply::Ok)
            .then_some(())
            .ok_or_else(unexpected)
    }

    /// Sends or buffers a request that has no answer, and returns its length.
    pub(super) fn put(&mut self, request: &Request, data: &[u8]) -> io::Result<u64> {
        if let Some(pause) = &mut self.pause {
            if pause.memory.len() >= MEMORY_BYTES_MAX {
                let file = pause
                    .spill
                    .take()
                    .map_or_else(|| disk::temporary(&pause.dir), Ok)?;
                pause
                    .spill
                    .insert(file)
                    .write_all(&pause.memory)
                    .on("buffer changes in", &pause.dir)?;
                pause.spilled += pause.memory.len() as u64;
                pause.memory.clear();
            }
            return wire::encode(&mut pause.memory, request, data);
        }
        let start = Instant::now();
        let length = self.wire.send(request, data)?;
        self.progress.sent.fetch_add(length, Relaxed);
        self.unconfirmed += length;
        if self.unconfirmed >= PING_BYTES {
            self.confirm(&Request::Ping)?;
        }
        self.cost.avoidable += start.elapsed();
        Ok(length)
    }

    fn check_cancelled(&self) -> io::Result<()> {
        if self.progress.is_cancelled.load(Relaxed) {
            Err(io::Error::other("the round was cancelled"))
        } else {
            Ok(())
        }
    }

    /// To be called between steps of local work. Fails if that work must stop.
    pub(super) fn tick(&mut self) -> io::Result<()> {
        self.check_cancelled()?;
        let Some(pause) = &mut self.pause else {
            return self.wire.keep_alive();
        };
        pause.has_overrun = Instant::now() >= pause.deadline || pause.spilled >= SPILL_BYTES_MAX;
        if pause.has_overrun {
            Err(io::ErrorKind::TimedOut.into())
        } else {
            Ok(())
        }
    }

    pub(super) fn sleep(&mut self, time: Duration) -> io::Result<()> {
        let start = Instant::now();
        while start.elapsed() < time {
            std::thread::sleep(SLEEP_STEP);
            self.tick()?;
        }
        Ok(())
    }

    /// Starts to buffer. Without a deadline no writer waits, so changes go on to the stream.
    pub(super) fn begin_pause(&mut self, deadline: Option<Instant>, dir: &Path) {
        self.cost = Cost::default();
        self.pause = deadline.map(|deadline| PauseBuffer {
            deadline,
            dir: dir.to_owned(),
            memory: Vec::new(),
            spill: None,
            spilled: 0,
            has_overrun: false,
        });
    }

    pub(super) fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    pub(super) fn has_overrun(&self) -> bool {
        self.pause.as_ref().is_some_and(|pause| pause.has_overrun)
    }

    /// Sends what the pause buffered.
    pub(super) fn end_pause(&mut self) -> io::Result<()> {
        let Some(pause) = self.pause.take() else {
            return Ok(());
        };
        if let Some(file) = &pause.spill {
            let mut buffer = vec![0; CHUNK];
            for offset in (0..pause.spilled).step_by(CHUNK) {
                let part = &mut buffer[..CHUNK.min((pause.spilled - offset) as usize)];
                file.read_exact_at(part, offset)
                    .on("read the changes in", &pause.dir)?;
                self.send_buffered(part)?;
            }
        }
        self.send_buffered(&pause.memory)
    }

    fn send_buffered(&mut self, frames: &[u8]) -> io::Result<()> {
        self.check_cancelled()?;
        self.progress.sent.fetch_add(frames.len() as u64, Relaxed);
        self.wire.send_encoded(frames)
    }
}
