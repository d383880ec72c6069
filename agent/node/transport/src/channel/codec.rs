//! Stream framing: a 4-byte little-endian length followed by a postcard payload. The first frame of
//! a stream is its hello: the protocol version and an [`StreamKind`].

use super::send_queue::Frame;
use crate::limits::{HELLO_MAX, READ_BUFFER_INITIAL, READ_TIMEOUT};
use quinn::{ReadError, RecvStream, SendStream, VarInt, WriteError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_base::clock::with_timeout_or_else;
use skep_control::codec::DecodeError;
use skep_control::wire::{FRAME_MAX, StreamKind, VERSION};
use std::fmt;
use std::time::Duration;

const LENGTH_BYTES: usize = 4;

/// The error code sent when a stream is aborted. Codes from [`VERSION_CODE_BASE`] up encode the
/// protocol version that the sender supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub(crate) enum StreamCode {
    /// The stream is no longer needed.
    Cancelled = 0,
    UnknownKind = 1,
}
const VERSION_CODE_BASE: u64 = 0x100;

/// An error while reading or writing a frame.
#[derive(Debug)]
pub(crate) enum FrameError {
    TooLarge {
        bytes: usize,
        max: usize,
    },
    /// The stream ended or timed out in the middle of a frame.
    Truncated,
    /// The payload cannot be decoded as the expected type.
    Malformed(&'static str),
    /// The stream uses a newer protocol version.
    UnknownVersion(u16),
    /// The stream kind is unknown to this version.
    UnknownKind {
        version: u16,
        number: u8,
    },
    /// The message kind is unknown to this version. Later messages may still be readable.
    UnknownMessage(u32),
    /// The stream or connection was closed. This is not a protocol violation.
    Closed(String),
}

impl FrameError {
    /// Returns the stream error code if this fault affects only the stream, not the connection.
    pub(crate) fn stream_code(&self) -> Option<VarInt> {
        match self {
            Self::UnknownVersion(_) => {
                VarInt::from_u64(VERSION_CODE_BASE + u64::from(VERSION)).ok()
            }
            Self::UnknownKind { .. } => Some(VarInt::from_u32(StreamCode::UnknownKind as u32)),
            Self::TooLarge { .. }
            | Self::Truncated
            | Self::Malformed(_)
            | Self::UnknownMessage(_)
            | Self::Closed(_) => None,
        }
    }
}

impl fmt::Display for FrameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLarge { bytes, max } => {
                write!(f, "a frame of {bytes} bytes, where {max} are allowed")
            }
            Self::Truncated => write!(f, "half a frame"),
            Self::Malformed(what) => write!(f, "a {what} that cannot be read"),
            Self::UnknownVersion(version) => write!(
                f,
                "a stream of version {version}; this program speaks {VERSION}"
            ),
            Self::UnknownKind { version, number } => write!(
                f,
                "a stream of kind {number} in version {version}, which this older program, of version {VERSION}, does not know"
            ),
            Self::UnknownMessage(kind) => DecodeError::Unknown(*kind).fmt(f),
            Self::Closed(reason) => f.write_str(reason),
        }
    }
}

/// Describes a stream error code received from a peer.
pub(crate) fn describe_code(code: VarInt) -> String {
    match code.into_inner() {
        0 => "the peer cancelled the stream".into(),
        1 => format!("the other end does not know this kind of stream of version {VERSION}"),
        code if code >= VERSION_CODE_BASE => format!(
            "the other end speaks version {}, this program {VERSION}",
            code - VERSION_CODE_BASE
        ),
        code => format!("the peer aborted the stream with code {code}"),
    }
}

/// Encodes a value with its length prefix. Returns `None` if it exceeds the maximum frame size.
pub(crate) fn encode<T: Serialize>(value: &T) -> Option<Frame> {
    let mut frame = vec![0; LENGTH_BYTES];
    postcard::to_extend(value, &mut frame).ok()?;
    let length = frame.len() - LENGTH_BYTES;
    if length > FRAME_MAX {
        return None;
    }
    frame[..LENGTH_BYTES].copy_from_slice(&u32::try_from(length).ok()?.to_le_bytes());
    Some(frame)
}

pub(crate) fn decode<T: DeserializeOwned>(
    bytes: &[u8],
    what: &'static str,
) -> Result<T, FrameError> {
    postcard::from_bytes(bytes).map_err(|_| FrameError::Malformed(what))
}

/// Writes a stream's first frame, using the connection's protocol version.
pub(crate) async fn write_hello(
    stream: &mut SendStream,
    version: u16,
    kind: StreamKind,
) -> Result<(), FrameError> {
    let frame = encode(&(version, kind)).ok_or(FrameError::Malformed("hello"))?;
    write(stream, &frame).await
}

pub(crate) async fn write(stream: &mut SendStream, frame: &[u8]) -> Result<(), FrameError> {
    stream.write_all(frame).await.map_err(|e| match e {
        WriteError::Stopped(code) => FrameError::Closed(describe_code(code)),
        e => FrameError::Closed(e.to_string()),
    })
}

/// Reads a stream's first frame, with a timeout, and returns the stream kind.
pub(crate) async fn read_hello(stream: &mut RecvStream) -> Result<StreamKind, FrameError> {
    let bytes = with_timeout(READ_TIMEOUT, read(stream, |_| HELLO_MAX)).await?;
    let bytes = bytes.ok_or(FrameError::Truncated)?;
    let (version, kind) =
        postcard::take_from_bytes::<u16>(&bytes).map_err(|_| FrameError::Malformed("hello"))?;
    if version > VERSION {
        return Err(FrameError::UnknownVersion(version));
    }
    postcard::from_bytes(kind).map_err(|_| FrameError::UnknownKind {
        version,
        number: kind.first().copied().unwrap_or_default(),
    })
}

/// Reads the next frame, or returns `None` at the end of the stream. `max` gets the declared length
/// and returns the size limit.
pub(crate) async fn read(
    stream: &mut RecvStream,
    max: impl FnOnce(usize) -> usize,
) -> Result<Option<Vec<u8>>, FrameError> {
    let Some(length) = read_length(stream).await? else {
        return Ok(None);
    };
    let max = max(length);
    if length > max {
        return Err(FrameError::TooLarge { bytes: length, max });
    }
    read_body(stream, length).await.map(Some)
}

/// Reads the next frame's length, or returns `None` at the end of the stream.
pub(crate) async fn read_length(stream: &mut RecvStream) -> Result<Option<usize>, FrameError> {
    let mut length = [0; LENGTH_BYTES];
    let Some(mut filled) = stream.read(&mut length).await.map_err(map_read_error)? else {
        return Ok(None);
    };
    while filled < LENGTH_BYTES {
        let rest = length.get_mut(filled..).unwrap_or_default();
        filled += read_some(stream, rest).await?;
    }
    Ok(Some(u32::from_le_bytes(length) as usize))
}

/// Reads a frame's payload of `length` bytes.
pub(crate) async fn read_body(
    stream: &mut RecvStream,
    length: usize,
) -> Result<Vec<u8>, FrameError> {
    let mut bytes = Vec::new();
    while bytes.len() < length {
        let filled = bytes.len();
        // Grow the buffer as data arrives, so that a false length costs little memory.
        let target = length.min((filled * 2).max(READ_BUFFER_INITIAL));
        bytes.reserve_exact(target - filled);
        bytes.resize(target, 0);
        let mut at = filled;
        while at < target {
            at += read_some(stream, bytes.get_mut(at..).unwrap_or_default()).await?;
        }
    }
    Ok(bytes)
}

/// Reads at least one byte, within `READ_TIMEOUT`.
async fn read_some(stream: &mut RecvStream, buffer: &mut [u8]) -> Result<usize, FrameError> {
    let read = async { stream.read(buffer).await.map_err(map_read_error) };
    with_timeout(READ_TIMEOUT, read)
        .await?
        .ok_or(FrameError::Truncated)
}

/// Runs `future` with a timeout, which yields `FrameError::Truncated`.
pub(crate) fn with_timeout<T>(
    timeout: Duration,
    future: impl Future<Output = Result<T, FrameError>>,
) -> impl Future<Output = Result<T, FrameError>> {
    with_timeout_or_else(timeout, future, || Err(FrameError::Truncated))
}

fn map_read_error(error: ReadError) -> FrameError {
    FrameError::Closed(match error {
        ReadError::Reset(code) => describe_code(code),
        error => error.to_string(),
    })
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        #[derive(serde::Serialize, serde::Deserialize)]
        struct Hello {
            version: u16,
            kind: super::StreamKind,
        }
        skep_compat::postcard::<Hello>("stream-hello");
        skep_compat::bytes("stream-frame", &encode(&"payload").unwrap());
    }
}
