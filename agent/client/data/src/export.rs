//! Reads the data out of a node's response to an export or a recording, which also has its progress and its outcome.

use skep_backup::unpack::recording_to_tar;
use skep_console::draft::{self, Draft};
use skep_console::meter::Meter;
use skep_console::{files, stdcopy};
use skep_types::volume_transfer::{DATA_STREAM, ExportStatus};
use std::io::{self, Read, Write};
use std::path::Path;

/// Maximum size of a frame. A node sends about 128 KiB in each.
const FRAME_BYTES_MAX: usize = 4 << 20;
const COPY_BYTES: usize = 128 << 10;

/// It ends only once the node has confirmed the data.
pub(crate) struct Export<'a> {
    from: &'a mut dyn Read,
    meter: &'a mut Meter,
    /// The bytes of the present frame that have yet to be read.
    left: usize,
    is_recording: bool,
    /// The longest pause of the containers in ms, or why the export has failed. `None` until its end.
    outcome: Option<Result<u64, String>>,
}

fn lost(error: &io::Error) -> String {
    format!("the connection was lost ({error}): export again")
}

fn unwritable(error: io::Error) -> String {
    format!("cannot write the archive: {}", files::error_text(&error))
}

impl<'a> Export<'a> {
    pub(crate) fn new(from: &'a mut dyn Read, meter: &'a mut Meter) -> Self {
        Self {
            from,
            meter,
            left: 0,
            is_recording: false,
            outcome: None,
        }
    }

    /// Returns the pause in ms. `consumed` is the result of the reader. If the node has failed too, that is the cause.
    pub(crate) fn finish(self, consumed: Result<(), String>) -> Result<u64, String> {
        match self.outcome {
            Some(Err(reason)) => Err(reason),
            Some(Ok(pause_ms)) => consumed.map(|()| pause_ms),
            None => consumed.and_then(|()| Err(lost(&io::ErrorKind::UnexpectedEof.into()))),
        }
    }

    /// Writes all data, and returns the pause in ms.
    pub(crate) fn copy_to(mut self, to: &mut dyn Write) -> Result<u64, String> {
        let copied = io::copy(&mut io::BufReader::with_capacity(COPY_BYTES, &mut self), to);
        self.finish(copied.map(drop).map_err(unwritable))
    }

    /// Like [`Self::copy_to`], but makes a tar of a recording. That needs a temporary file beside the path `output`.
    pub(crate) fn write_tar(mut self, to: &mut dyn Write, output: &Path) -> Result<u64, String> {
        self.await_data()?;
        if !self.is_recording {
            return self.copy_to(to);
        }
        let spool = Draft::create(&output.with_added_extension("spool"), draft::PRIVATE);
        let written = spool.and_then(|spool| recording_to_tar(&mut self, &*spool.file, to));
        self.finish(written.map_err(unwritable))
    }

    /// Reads up to the next data, or to the outcome.
    fn await_data(&mut self) -> Result<(), String> {
        while self.left == 0 && self.outcome.is_none() {
            self.next_frame()?;
        }
        Ok(())
    }

    fn next_frame(&mut self) -> Result<(), String> {
        let frame = stdcopy::next_frame(&mut self.from).map_err(|error| lost(&error))?;
        let frame = frame.ok_or_else(|| lost(&io::ErrorKind::UnexpectedEof.into()))?;
        if frame.length > FRAME_BYTES_MAX {
            return Err(format!("the daemon sent a frame of {} bytes", frame.length));
        }
        if frame.stream == DATA_STREAM {
            self.left = frame.length;
            return Ok(());
        }
        let mut bytes = vec![0; frame.length];
        self.from
            .read_exact(&mut bytes)
            .map_err(|error| lost(&error))?;
        match serde_json::from_slice::<ExportStatus>(&bytes) {
            Ok(status) if !status.error.is_empty() => return Err(status.error),
            Ok(status) if status.is_recording => self.is_recording = true,
            Ok(status) if status.done => self.outcome = Some(Ok(status.pause_ms)),
            Ok(status) => self.meter.set(&status.status, status.current, status.total),
            Err(error) => return Err(format!("invalid progress from daemon: {error}")),
        }
        Ok(())
    }

    fn read_data(&mut self, buffer: &mut [u8]) -> Result<usize, String> {
        self.await_data()?;
        if let Some(outcome) = &self.outcome {
            return outcome.clone().map(|_| 0);
        }
        let count = self.left.min(buffer.len());
        self.left -= count;
        self.from
            .read_exact(&mut buffer[..count])
            .map_err(|error| lost(&error))?;
        self.meter.advance(count as u64);
        Ok(count)
    }
}

impl Read for Export<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_data(buffer).map_err(|reason| {
            self.left = 0;
            self.outcome = Some(Err(reason.clone()));
            io::Error::other(reason)
        })
    }
}
