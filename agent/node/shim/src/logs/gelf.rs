//! Encodes a log line as GELF 1.1, for Graylog and Logstash.

use super::line::Line;
use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use serde::{Deserialize, Serialize};
use serde_json::json;
use skep_model::Labels;
use std::io::{self, Write as _};

/// Largest datagram, in bytes: it fits an Ethernet frame, as Docker's do.
const DATAGRAM_BYTES_MAX: usize = 1420;
/// A chunk starts with these two bytes, a message ID, its index and the count.
const CHUNK_MAGIC: [u8; 2] = [0x1e, 0x0f];
const CHUNK_HEADER_BYTES: usize = 12;
const CHUNKS_MAX: u8 = 128;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gelf {
    /// The fields that every message has.
    pub fields: Labels,
    pub framing: GelfFraming,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GelfFraming {
    /// TCP: a NUL ends each message.
    Stream,
    /// UDP, uncompressed.
    Datagram,
    /// UDP, with a compression level.
    Gzip(u32),
    Zlib(u32),
}

impl Gelf {
    /// Returns what to send for a line: one message, or the datagrams of its chunks.
    pub(super) fn messages(&self, line: &Line<'_>) -> Vec<Vec<u8>> {
        let mut message = json!(self.fields);
        message["version"] = json!("1.1");
        message["short_message"] = json!(String::from_utf8_lossy(line.data));
        message["timestamp"] = json!((line.time / 1_000_000) as f64 / 1000.0);
        message["level"] = json!(line.severity());
        let bytes = self
            .frame(message.to_string().into_bytes())
            .unwrap_or_default();
        if self.framing == GelfFraming::Stream || bytes.len() <= DATAGRAM_BYTES_MAX {
            return vec![bytes];
        }
        let chunks = bytes.chunks(DATAGRAM_BYTES_MAX - CHUNK_HEADER_BYTES);
        let Some(count) = u8::try_from(chunks.len()).ok().filter(|n| *n <= CHUNKS_MAX) else {
            return Vec::new();
        };
        let id = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), line.number);
        let datagram = |(index, chunk): (u8, &[u8])| {
            [&CHUNK_MAGIC[..], &id.to_be_bytes(), &[index, count], chunk].concat()
        };
        (0..count).zip(chunks).map(datagram).collect()
    }

    fn frame(&self, mut bytes: Vec<u8>) -> io::Result<Vec<u8>> {
        match self.framing {
            GelfFraming::Datagram => Ok(bytes),
            GelfFraming::Stream => {
                bytes.push(0);
                Ok(bytes)
            }
            GelfFraming::Gzip(level) => {
                let mut encoder = GzEncoder::new(Vec::new(), Compression::new(level));
                encoder.write_all(&bytes).and_then(|()| encoder.finish())
            }
            GelfFraming::Zlib(level) => {
                let mut encoder = ZlibEncoder::new(Vec::new(), Compression::new(level));
                encoder.write_all(&bytes).and_then(|()| encoder.finish())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read as _;

    fn messages(framing: GelfFraming, data: &[u8]) -> Vec<Vec<u8>> {
        let fields = Labels::from([("host".to_owned(), "pi".to_owned())]);
        Gelf { fields, framing }.messages(&Line {
            time: 1_700_000_000_123_456_789,
            stderr: true,
            number: 1,
            fragment: None,
            data,
        })
    }

    #[test]
    fn a_short_line_is_one_gzipped_datagram() {
        let sent = messages(GelfFraming::Gzip(1), b"a\"\0");
        let mut text = String::new();
        flate2::read::GzDecoder::new(&sent[0][..])
            .read_to_string(&mut text)
            .unwrap();
        let expected = json!({"version": "1.1", "host": "pi", "short_message": "a\"\0",
            "timestamp": 1_700_000_000.123, "level": 3});
        assert_eq!((sent.len(), text.parse().ok()), (1, Some(expected)));
    }

    #[test]
    fn a_long_line_is_chunked() {
        let chunks = messages(GelfFraming::Datagram, &[b'x'; 3000]);
        for (index, chunk) in (0..).zip(&chunks) {
            assert!(chunk.len() <= DATAGRAM_BYTES_MAX);
            assert_eq!(chunk[..10], chunks[0][..10]);
            assert_eq!(
                [chunk[0], chunk[1], chunk[10], chunk[11]],
                [0x1e, 0x0f, index, 3]
            );
        }
        let joined: Vec<u8> = chunks
            .iter()
            .flat_map(|chunk| chunk[12..].to_vec())
            .collect();
        let message: serde_json::Value = serde_json::from_slice(&joined).unwrap();
        assert_eq!(message["short_message"], "x".repeat(3000));
    }
}
