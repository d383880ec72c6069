//! The protocol of a round.
//!
//! A frame is two 32-bit lengths, a postcard message and raw data. An empty frame is a keep-alive.
//! The replica speaks only when asked, also of an error, so the two sides never both wait to write.

use crate::blocks::CHUNK;
use crate::disk::{ensure, invalid};
use crate::manifest::{Id, Mark, Record};
use crate::{Epoch, Position};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

pub(crate) const VERSION: u32 = 1;
/// The most volumes in one round.
pub(crate) const VOLUMES_MAX: usize = 64;
/// The silence after which a busy side sends a keep-alive.
const KEEP_ALIVE: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
/// Small frames are gathered up to this size.
const BUFFER_BYTES: usize = 64 << 10;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// The first frame in every version.
    Version(u32),
    /// Answered by `Hello`.
    Hello(Vec<(String, Epoch)>),
    /// Concerns the volume at this place in `Hello`.
    Change(u8, Change),
    /// Asks for the manifest, of which the primary has a part. Answered by `Data` and `Manifest`.
    Manifest {
        volume: u8,
        have: Mark,
        verify: bool,
    },
    /// Asks for a file's staged block hashes. Answered by `Data` for each chunk, and `Ok`.
    Hashes(u8, Id),
    /// Lets the replica report an error.
    Ping,
    /// Says that the round's instant comes after the answer.
    Freezing,
    /// Has the new round of each volume that changed. Answered by `Committed`.
    Commit {
        rounds: Vec<Option<u64>>,
        wall_nanos: i64,
    },
    /// Ends a round, after a commit or without any change.
    Done,
    /// Ends a round in which no pass was an instant.
    GiveUp,
}

/// A change to stage. A range lies within one chunk, and starts at a block.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    Record(Record),
    /// The frame's data, padded with zeros to whole blocks.
    Write {
        id: Id,
        offset: u64,
    },
    Punch {
        id: Id,
        offset: u64,
        blocks: u8,
    },
    /// Only in a recording: the chunk at `offset` is the piece at this position of the basis.
    Known {
        id: Id,
        offset: u64,
        position: u32,
    },
    /// Only in the recording of an export: the file has holes.
    Sparse(Id),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The same in every version.
    Error(String),
    Ok,
    Hello(Vec<Summary>),
    /// The frame's data belongs at this offset of a manifest, or to this chunk of a file.
    Data(u64),
    Manifest {
        committed: Mark,
        end: Mark,
    },
    /// The bytes written for each volume.
    Committed(Vec<u64>),
}

/// What a replica has when a round starts.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) position: Option<Position>,
    pub(crate) committed: Mark,
    /// It holds a round of the primary's epoch, nothing staged, and no known damage.
    pub(crate) is_settled: bool,
    pub(crate) is_nearly_full: bool,
}

pub(crate) trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

/// Appends a frame to `buffer`, and returns its length.
pub(crate) fn encode(
    buffer: &mut Vec<u8>,
    message: &impl Serialize,
    data: &[u8],
) -> io::Result<u64> {
    let message = postcard::to_vec(message).map_err(io::Error::other)?;
    buffer.extend_from_slice(&(message.len() as u32).to_le_bytes());
    buffer.extend_from_slice(&(data.len() as u32).to_le_bytes());
    buffer.extend_from_slice(&message);
    buffer.extend_from_slice(data);
    Ok((8 + message.len() + data.len()) as u64)
}

/// Returns the message and the length of the first frame in `bytes`, if all of it is there.
pub(crate) fn split_frame(bytes: &[u8]) -> Option<(&[u8], usize)> {
    let (message, rest) = bytes.split_first_chunk()?;
    let (data, rest) = rest.split_first_chunk()?;
    let message = u32::from_le_bytes(*message) as usize;
    let length = message.checked_add(u32::from_le_bytes(*data) as usize)?;
    Some((&rest.get(..length)?[..message], 8 + length))
}

pub(crate) fn unexpected() -> io::Error {
    invalid("the other node sent an unexpected message; run the same version of skep on both")
}

pub(crate) struct Wire<'a> {
    stream: BufReader<&'a mut dyn Stream>,
    output: Vec<u8>,
    last_write: Instant,
    input: Vec<u8>,
    input_length: usize,
    pub(crate) is_broken: bool,
}

impl<'a> Wire<'a> {
    pub(crate) fn new(stream: &'a mut dyn Stream) -> Self {
        Self {
            stream: BufReader::with_capacity(BUFFER_BYTES, stream),
            output: Vec::new(),
            last_write: Instant::now(),
            input: Vec::new(),
            input_length: 0,
            is_broken: false,
        }
    }

    /// Queues a frame, and returns its length.
    pub(crate) fn send(&mut self, message: &impl Serialize, data: &[u8]) -> io::Result<u64> {
        let length = encode(&mut self.output, message, data)?;
        if self.output.len() >= BUFFER_BYTES {
            self.flush()?;
        }
        Ok(length)
    }

    pub(crate) fn send_encoded(&mut self, frames: &[u8]) -> io::Result<()> {
        self.output.extend_from_slice(frames);
        self.flush()
    }

    pub(crate) fn flush(&mut self) -> io::Result<()> {
        if self.output.is_empty() {
            return Ok(());
        }
        let stream = self.stream.get_mut();
        let result = stream.write_all(&self.output).and_then(|()| stream.flush());
        self.output.clear();
        self.last_write = Instant::now();
        result.map_err(|error| self.broken(error))
    }

    fn broken(&mut self, error: io::Error) -> io::Error {
        self.is_broken = true;
        let text = match error.kind() {
            ErrorKind::UnexpectedEof => "the other node closed the connection".to_owned(),
            _ => format!("the connection to the other node failed: {error}"),
        };
        io::Error::new(error.kind(), text)
    }

    fn read(&mut self, length: u32) -> io::Result<&[u8]> {
        ensure(
            length as usize <= CHUNK,
            "the other node sent a frame that is too long",
        )?;
        self.input_length = length as usize;
        if self.input.len() < self.input_length {
            self.input = vec![0; self.input_length];
        }
        self.stream
            .read_exact(&mut self.input[..self.input_length])
            .map_err(|error| self.broken(error))?;
        Ok(self.data())
    }

    /// The data of the last frame received.
    pub(crate) fn data(&self) -> &[u8] {
        &self.input[..self.input_length]
    }

    pub(crate) fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        self.flush()?;
        loop {
            let mut lengths = [[0; 4]; 2];
            self.stream
                .read_exact(lengths.as_flattened_mut())
                .map_err(|error| self.broken(error))?;
            let [message, data] = lengths.map(u32::from_le_bytes);
            if (message, data) != (0, 0) {
                let message =
                    postcard::from_bytes(self.read(message)?).map_err(|_| unexpected())?;
                self.read(data)?;
                return Ok(message);
            }
        }
    }

    /// Sends a keep-alive if one is due.
    pub(crate) fn keep_alive(&mut self) -> io::Result<()> {
        if self.last_write.elapsed() >= KEEP_ALIVE {
            self.send_encoded(&[0; 8])
        } else {
            Ok(())
        }
    }

    /// Runs blocking work on another thread, and keeps the stream alive meanwhile.
    pub(crate) fn during<T: Send>(
        &mut self,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let (sender, receiver) = mpsc::channel();
        std::thread::scope(|scope| {
            let work: Box<dyn FnOnce() + Send> = Box::new(move || drop(sender.send(work())));
            std::thread::Builder::new().spawn_scoped(scope, work)?;
            loop {
                match receiver.recv_timeout(KEEP_ALIVE) {
                    Err(RecvTimeoutError::Timeout) => self.keep_alive()?,
                    result => return result.map_err(io::Error::other)?,
                }
            }
        })
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_version_1() {
        skep_compat::postcard::<super::Request>("round-request");
        skep_compat::postcard::<super::Reply>("round-reply");
    }
}
