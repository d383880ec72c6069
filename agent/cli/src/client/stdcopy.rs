//! Copies container output and demultiplexes Docker's stdout and stderr frames.

use std::io::{self, Read, Write};

/// A frame's header: stream number, three zero bytes, length.
pub(crate) const HEADER_BYTES: usize = 8;
/// Copy buffer size. Memory use does not depend on a frame's declared length.
const COPY_BYTES: usize = 32 * 1024;

/// A parsed frame header.
pub(crate) struct Frame {
    /// 1 is stdout, 2 is stderr, 3 the daemon's own error.
    pub(crate) stream: u8,
    pub(crate) length: usize,
}

/// Reads the next frame header. Returns `None` at EOF.
pub(crate) fn next_frame(reader: &mut impl Read) -> io::Result<Option<Frame>> {
    let mut header = [0; HEADER_BYTES];
    let mut filled = 0;
    while filled < HEADER_BYTES {
        match reader.read(&mut header[filled..])? {
            // Treat a truncated header as the end of the stream.
            0 => return Ok(None),
            n => filled += n,
        }
    }
    let [stream, _, _, _, length @ ..] = header;
    let length = usize::try_from(u32::from_be_bytes(length)).map_err(io::Error::other)?;
    Ok(Some(Frame { stream, length }))
}

/// Splits a framed stream into stdout and stderr, flushing after each frame.
pub(crate) fn demultiplex(
    reader: &mut impl Read,
    out: &mut impl Write,
    err: &mut impl Write,
) -> io::Result<()> {
    while let Some(frame) = next_frame(reader)? {
        match frame.stream {
            0 | 1 => copy_payload(reader, out, frame.length)?,
            2 => copy_payload(reader, err, frame.length)?,
            3 => {
                let mut message = Vec::new();
                copy_payload(reader, &mut message, frame.length.min(COPY_BYTES))?;
                let message = String::from_utf8_lossy(&message);
                return Err(io::Error::other(format!(
                    "error from daemon in stream: {}",
                    message.trim_end()
                )));
            }
            other => {
                return Err(io::Error::other(format!(
                    "unrecognized input header: {other}"
                )));
            }
        }
    }
    Ok(())
}

fn copy_payload(reader: &mut impl Read, writer: &mut impl Write, length: usize) -> io::Result<()> {
    let mut remaining = length;
    let mut buffer = vec![0; COPY_BYTES.min(length)];
    while remaining > 0 {
        let want = remaining.min(buffer.len());
        let n = reader.read(&mut buffer[..want])?;
        if n == 0 {
            break;
        }
        writer.write_all(&buffer[..n])?;
        remaining -= n;
    }
    writer.flush()
}

/// Copies bytes, flushing after each read.
pub(crate) fn copy(reader: &mut impl Read, writer: &mut impl Write) -> io::Result<()> {
    let mut buffer = vec![0; COPY_BYTES];
    loop {
        match reader.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(n) => {
                writer.write_all(&buffer[..n])?;
                writer.flush()?;
            }
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demultiplexes_stdout_and_stderr_frames() {
        let mut bytes: &[u8] =
            b"\x01\0\0\0\0\0\0\x03out\x02\0\0\0\0\0\0\x03err\x01\0\0\0\0\0\0\x01!";
        let (mut out, mut err) = (Vec::new(), Vec::new());
        demultiplex(&mut bytes, &mut out, &mut err).unwrap();
        assert_eq!(
            (out.as_slice(), err.as_slice()),
            (&b"out!"[..], &b"err"[..])
        );
    }

    #[test]
    fn an_error_frame_fails_and_a_truncated_stream_ends_normally() {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let mut bytes: &[u8] = b"\x03\0\0\0\0\0\0\x04oops";
        let e = demultiplex(&mut bytes, &mut out, &mut err).unwrap_err();
        assert_eq!(e.to_string(), "error from daemon in stream: oops");
        let mut bytes: &[u8] = b"\x01\0\0\0\0\0\0\x09cut";
        demultiplex(&mut bytes, &mut out, &mut err).unwrap();
        assert_eq!(out, b"cut");
    }
}
