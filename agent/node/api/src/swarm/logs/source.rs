//! Reads one container's log, locally or from another node.
//!
//! Other nodes send Docker frames that contain `TIME DETAILS TEXT`.
//!
//! Invariant: an oversized frame or a malformed line yields an error and is never guessed at.

use super::LogSource;
use crate::http::query::percent_encode;
use crate::http::stdcopy::join_fragments;
use crate::proxy;
use crate::time::parse_timestamp;
use hyper::body::Bytes;
use skep_backend::{ContainerStdio, LogLine, LogQuery, LogStream, Peers, StdStream};
use skep_base::error::{Error, Kind, Result};
use skep_model::{Labels, SECOND, WallTime};
use smol::stream::StreamExt as _;
use std::time::Duration;

/// Response timeout, after which a node is considered unavailable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Largest accepted frame. It holds a log line, or a fragment of a long one, and a prefix of a few
/// hundred bytes.
const FRAME_BYTES_MAX: usize = 1 << 20;
/// Size of a frame header.
const FRAME_HEADER_BYTES: usize = 8;

/// Opens one container's log. The log is empty if the container no longer exists.
///
/// # Errors
/// The container's node is unreachable.
pub(super) async fn open_log<B: ContainerStdio + Peers>(
    node: &B,
    query: &LogQuery,
    source: &LogSource,
) -> Result<LogStream> {
    let (is_local, contact) = {
        let node_id = source.node.clone();
        node.view(move |view| (view.node_id() == Some(&node_id), view.contact(&node_id)))
            .await
    };
    let opened = match (is_local, contact) {
        (true, _) => {
            let chunks = node.logs(&source.container, query.clone()).await;
            chunks.map(|chunks| Box::pin(join_fragments(chunks)) as LogStream)
        }
        (false, None) => return Err(unavailable(source)),
        (false, Some(contact)) => {
            let uri = logs_uri(&source.container, query);
            match proxy::get(node, &contact, &uri, RESPONSE_TIMEOUT).await {
                Ok(response) => response.into_stream().await.map(decode_lines),
                Err(error) => {
                    log::debug!("logs: {error}");
                    return Err(unavailable(source));
                }
            }
        }
    };
    let log = match opened {
        Ok(log) => log,
        // The container was removed with its task's history.
        Err(error) if error.kind == Kind::NotFound => return Ok(Box::pin(smol::stream::empty())),
        Err(error) => return Err(error),
    };
    let details = source.details.clone();
    Ok(Box::pin(log.map(move |line| {
        line.map(|mut line| {
            line.details.extend(details.clone());
            line
        })
    })))
}

/// Returns Docker's error for an unavailable node.
pub(super) fn unavailable(source: &LogSource) -> Error {
    Error::unavailable(format!("node {} is not available", source.node))
}

fn logs_uri(container: &str, query: &LogQuery) -> String {
    let mut uri = format!(
        "/skep/v1/containers/{}/logs?stdout={}&stderr={}&follow={}",
        percent_encode(container),
        u8::from(query.stdout),
        u8::from(query.stderr),
        u8::from(query.follow)
    );
    if let Some(tail) = query.tail {
        uri += &format!("&tail={tail}");
    }
    for (name, time) in [("since", query.since), ("until", query.until)] {
        if let Some(time) = time {
            let seconds = time.0.div_euclid(SECOND);
            let nanos = time.0.rem_euclid(SECOND);
            uri += &format!("&{name}={seconds}.{nanos:09}");
        }
    }
    uri
}

/// Decodes another node's response body into log lines.
fn decode_lines(chunks: smol::stream::Boxed<Result<Bytes>>) -> LogStream {
    let state = (chunks, Vec::new());
    Box::pin(smol::stream::unfold(
        state,
        |(mut chunks, mut buffer)| async {
            loop {
                match take_frame(&mut buffer) {
                    Ok(None) => {}
                    Ok(Some((stream, bytes))) => {
                        return Some((parse_line(stream, &bytes), (chunks, buffer)));
                    }
                    Err(error) => return Some((Err(error), (empty_stream(), Vec::new()))),
                }
                match chunks.next().await {
                    Some(Ok(bytes)) => buffer.extend_from_slice(&bytes),
                    Some(Err(error)) => return Some((Err(error), (empty_stream(), Vec::new()))),
                    None if buffer.is_empty() => return None,
                    None => return Some((Err(malformed_error()), (empty_stream(), Vec::new()))),
                }
            }
        },
    ))
}

fn empty_stream() -> smol::stream::Boxed<Result<Bytes>> {
    Box::pin(smol::stream::empty())
}

fn malformed_error() -> Error {
    Error::unavailable("another node sent a malformed log")
}

/// Removes the first complete frame from `buffer` and returns its stream number and payload.
fn take_frame(buffer: &mut Vec<u8>) -> Result<Option<(u8, Vec<u8>)>> {
    let Some((&[stream, _, _, _, a, b, c, d], rest)) =
        buffer.split_first_chunk::<FRAME_HEADER_BYTES>()
    else {
        return Ok(None);
    };
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(malformed_error());
    }
    let Some(content) = rest.get(..length).map(<[u8]>::to_vec) else {
        return Ok(None);
    };
    buffer.drain(..FRAME_HEADER_BYTES + length);
    Ok(Some((stream, content)))
}

/// Parses `TIME DETAILS TEXT`. An error frame yields the other node's message.
fn parse_line(stream: u8, bytes: &[u8]) -> Result<LogLine> {
    let stream = match stream {
        1 => StdStream::Stdout,
        2 => StdStream::Stderr,
        _ => {
            let message = String::from_utf8_lossy(bytes);
            return Err(Error::unavailable(message.trim().to_owned()));
        }
    };
    let mut parts = bytes.splitn(3, |byte| *byte == b' ');
    let mut part = || parts.next().ok_or_else(malformed_error);
    let time = part()?;
    let details = part()?;
    let text = part()?;
    let time = std::str::from_utf8(time).ok().and_then(parse_timestamp);
    Ok(LogLine {
        stream,
        time: time.ok_or_else(malformed_error)?,
        bytes: text.to_vec(),
        details: parse_details(details),
    })
}

/// Parses `k=v,k=v` with query-string escaping.
fn parse_details(bytes: &[u8]) -> Labels {
    let pairs = bytes.split(|byte| *byte == b',');
    pairs
        .filter(|pair| !pair.is_empty())
        .flat_map(|pair| form_urlencoded::parse(pair).into_owned())
        .collect()
}

/// Returns a query that resumes after `time`.
pub(super) fn resume_after(query: &LogQuery, time: Option<WallTime>) -> LogQuery {
    let mut query = query.clone();
    if let Some(time) = time {
        query.since = Some(WallTime(time.0 + 1));
        query.tail = None;
    }
    query
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::stdcopy::{LogStyle, log_line};

    fn sample_lines() -> Vec<LogLine> {
        let line = |time, text: &str, details: &[(&str, &str)]| LogLine {
            stream: StdStream::Stderr,
            time: WallTime(time),
            bytes: text.as_bytes().to_vec(),
            details: details
                .iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect(),
        };
        vec![
            line(
                1_700_000_000_000_000_001,
                "a b  c\n",
                &[("k,1", "v =2"), ("x", "")],
            ),
            line(1_700_000_001_000_000_000, "", &[]),
            line(1_700_000_002_000_000_000, "no end", &[]),
        ]
    }

    fn decode_in_chunks(bytes: &[u8], chunk: usize) -> Vec<Result<LogLine>> {
        let chunks: Vec<_> = bytes
            .chunks(chunk)
            .map(|chunk| Ok(Bytes::copy_from_slice(chunk)))
            .collect();
        smol::future::block_on(decode_lines(Box::pin(smol::stream::iter(chunks))).collect())
    }

    #[test]
    fn log_lines_round_trip_through_frames() {
        let style = LogStyle {
            tty: false,
            timestamps: true,
            prefix_fragments: true,
            details: true,
            is_batched: false,
        };
        let bytes: Vec<u8> = sample_lines()
            .iter()
            .flat_map(|line| log_line(line, style))
            .collect();
        for chunk in [1, 7, 4096] {
            let lines: Vec<LogLine> = decode_in_chunks(&bytes, chunk)
                .into_iter()
                .flatten()
                .collect();
            assert_eq!(lines, sample_lines(), "in pieces of {chunk}");
        }
        let truncated = decode_in_chunks(&bytes[..bytes.len() - 1], 64);
        assert_eq!(truncated.len(), 3);
        assert!(truncated[2].is_err(), "a truncated stream yields an error");
    }

    #[test]
    fn malformed_frames_yield_an_error() {
        assert!(decode_in_chunks(b"\x01\0\0\0\xff\xff\xff\xff", 8)[0].is_err());
        assert!(decode_in_chunks(b"\x01\0\0\0\0\0\0\x03a b", 64)[0].is_err());
        let message = decode_in_chunks(b"\x03\0\0\0\0\0\0\x03no\n", 64);
        assert_eq!(message[0].as_ref().unwrap_err().message, "no");
    }

    #[test]
    fn the_log_query_is_encoded_in_the_url() {
        let query = LogQuery {
            stdout: true,
            tail: Some(3),
            since: Some(WallTime(1_500_000_000)),
            ..LogQuery::default()
        };
        assert_eq!(
            logs_uri("c1", &query),
            "/skep/v1/containers/c1/logs?stdout=1&stderr=0&follow=0&tail=3&since=1.500000000"
        );
    }
}
