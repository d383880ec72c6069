//! Saves one instant of several volumes as a stream, without a copy on their disk. The stream is
//! what a primary sends in its first round to a replica, so replaying it gives that replica.
//! `skep-backup` reads it. With a basis, it lacks what the receiver has from an earlier one.

use crate::manifest::Mark;
use crate::wire::{self, Reply, Request, Summary};
use crate::{Check, Outcome, Pause, Progress, RoundError, Source, send_round};
use skep_model::backup::RecordingBasis;
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::sync::Arc;

/// Passes the primary's frames on, and replies as an empty replica would.
struct Recorder<'a> {
    output: &'a mut dyn Write,
    /// The start of a frame that is not complete yet.
    partial: Vec<u8>,
    replies: VecDeque<u8>,
}

impl Recorder<'_> {
    fn reply(&mut self, request: Request) -> io::Result<()> {
        let reply = match request {
            Request::Version(_) | Request::Change(..) => return Ok(()),
            Request::Hello(volumes) => Reply::Hello(vec![Summary::default(); volumes.len()]),
            Request::Manifest { .. } => Reply::Manifest {
                committed: Mark::default(),
                end: Mark::default(),
            },
            Request::Hashes(..) => Reply::Error("a recording has no block hashes".into()),
            Request::Commit { rounds, .. } => Reply::Committed(vec![0; rounds.len()]),
            Request::Ping | Request::Freezing | Request::Done | Request::GiveUp => Reply::Ok,
        };
        let mut frame = Vec::new();
        wire::encode(&mut frame, &reply, &[])?;
        self.replies.extend(frame);
        Ok(())
    }
}

impl Write for Recorder<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.output.write_all(bytes)?;
        self.partial.extend_from_slice(bytes);
        let mut done = 0;
        while let Some((message, length)) = wire::split_frame(&self.partial[done..]) {
            done += length;
            // A keep-alive has no message.
            if !message.is_empty() {
                let request = postcard::from_bytes(message).map_err(io::Error::other)?;
                self.reply(request)?;
            }
        }
        self.partial.drain(..done);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

impl Read for Recorder<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.replies.read(bytes)
    }
}

/// Writes a recording of the sources, whose state directories must be new.
pub fn record_round(
    sources: &mut [Source],
    basis: RecordingBasis,
    output: &mut dyn Write,
    pause: &mut dyn Pause,
) -> Result<Outcome, RoundError> {
    let mut recorder = Recorder {
        output,
        partial: Vec::new(),
        replies: VecDeque::new(),
    };
    let basis = Arc::new(basis);
    for source in &mut *sources {
        source.basis = Some(basis.clone());
    }
    let progress = Progress::default();
    send_round(sources, &mut recorder, pause, Check::Timestamps, &progress)
}
