//! Adapts the API's async streams to the image store's blocking I/O: a request body as a `Read`,
//! and a channel of chunks as a `Write`. Each buffers only a few chunks.

use skep_backend::Reader;
use skep_base::error::{Error, Result};
use skep_base::reactor::Timer;
use skep_base::threads::{Task, spawn};
use smol::channel::{Receiver, Sender, bounded};
use smol::future::or;
use smol::io::AsyncReadExt as _;
use smol::stream::Stream;
use std::io::{self, BufRead, Cursor, Read, Write};
use std::time::{Duration, Instant};

/// Maximum chunks queued for a slow client.
const CHUNKS_MAX: usize = 2;
/// Chunk size. Each chunk costs a switch between threads.
const CHUNK_BYTES: usize = 256 << 10;
/// A chunk is passed on unfilled when the client has sent nothing for this long.
const PAUSE: Duration = Duration::from_millis(2);
/// Idle timeout for a file upload. A modem can be offline for almost a minute, and TCP's
/// exponential backoff can double that.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// A blocking reader over a request body. From the first read on, the connection's thread collects
/// the body's frames, which are small, into chunks.
pub(crate) struct BodyReader {
    /// The body and the chunks' sender, until the first read. If a handler fails before that,
    /// hyper sends no `100 Continue`, and a client that waits for it uploads nothing.
    unread: Option<Collector>,
    collecting: Option<Task<()>>,
    chunks: Receiver<io::Result<Vec<u8>>>,
    chunk: Cursor<Vec<u8>>,
}

impl BodyReader {
    /// Returns a reader that waits for the client without a limit, because a pipe may feed that.
    pub(crate) fn new(body: Reader) -> Self {
        Self::with_timeout(body, None)
    }

    /// Returns a reader with an idle timeout. The client uploads a file without pauses, so silence
    /// means a lost connection. Partial data is kept for its retry.
    pub(crate) fn for_file(body: Reader) -> Self {
        Self::with_timeout(body, Some(IDLE_TIMEOUT))
    }

    fn with_timeout(body: Reader, idle_timeout: Option<Duration>) -> Self {
        let (sender, chunks) = bounded(1);
        Self {
            unread: Some(Collector {
                body,
                idle_timeout,
                sender,
            }),
            collecting: None,
            chunks,
            chunk: Cursor::default(),
        }
    }
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(collector) = self.unread.take() {
            self.collecting = Some(spawn(collector.run()));
        }
        if self.chunk.fill_buf()?.is_empty() {
            let Ok(next) = self.chunks.recv_blocking() else {
                return Err(io::Error::other("the request's body has failed before"));
            };
            self.chunk = Cursor::new(next?);
        }
        Read::read(&mut self.chunk, buffer)
    }
}

struct Collector {
    body: Reader,
    idle_timeout: Option<Duration>,
    sender: Sender<io::Result<Vec<u8>>>,
}

impl Collector {
    /// Sends the body's chunks, and then its error, or else empty chunks for as long as they are read.
    async fn run(mut self) {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let mut count = 0;
            let filled = self.fill(&mut buffer, &mut count).await;
            // What has arrived before an error is kept for the client's retry.
            if count > 0 {
                let _ = self.sender.send(Ok(buffer[..count].to_vec())).await;
            }
            match filled {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    let _ = self.sender.send(Err(error)).await;
                    return;
                }
            }
        }
        while self.sender.send(Ok(Vec::new())).await.is_ok() {}
    }

    /// Reads until the buffer is full or the client pauses. Returns false at the end of the body.
    async fn fill(&mut self, buffer: &mut [u8], count: &mut usize) -> io::Result<bool> {
        while *count < buffer.len() {
            let patience = match *count {
                0 => self.idle_timeout,
                _ => Some(PAUSE),
            };
            let read = async { Some(self.body.read(&mut buffer[*count..]).await) };
            match or(read, expire(patience)).await {
                Some(Ok(0)) => return Ok(false),
                Some(read) => *count += read?,
                None if *count > 0 => break,
                None => {
                    let message =
                        format!("no data received for {:?}", patience.unwrap_or_default());
                    return Err(io::Error::new(io::ErrorKind::TimedOut, message));
                }
            }
        }
        Ok(true)
    }
}

async fn expire<T>(after: Option<Duration>) -> Option<T> {
    match after {
        Some(after) => Timer::at(Instant::now() + after).await,
        None => std::future::pending().await,
    }
    None
}

struct ChannelWriter {
    chunks: Sender<Result<Vec<u8>>>,
    chunk: Vec<u8>,
}

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == CHUNK_BYTES {
            self.flush()?;
        }
        let room = CHUNK_BYTES - self.chunk.len();
        self.chunk.reserve_exact(room);
        self.chunk.write(bytes.get(..room).unwrap_or(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let sent = self
            .chunks
            .send_blocking(Ok(std::mem::take(&mut self.chunk)));
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// Runs `write` on a blocking thread and streams its output. An error becomes the last item.
/// Dropping the stream makes further writes fail.
pub(crate) fn stream_writes<F>(write: F) -> impl Stream<Item = Result<Vec<u8>>> + Send + 'static
where
    F: FnOnce(&mut dyn Write) -> Result<()> + Send + 'static,
{
    let (sender, receiver): (_, Receiver<Result<Vec<u8>>>) = bounded(CHUNKS_MAX);
    skep_base::threads::unblock(move || {
        let errors = sender.clone();
        let mut writer = ChannelWriter {
            chunks: sender,
            chunk: Vec::new(),
        };
        let result = write(&mut writer).and(writer.flush().map_err(Error::from));
        if let Err(error) = result {
            // The receiver may already be dropped.
            let _ = errors.send_blocking(Err(error));
        }
    })
    .detach();
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;
    use smol::stream::StreamExt;

    #[test]
    fn streams_all_written_data_and_then_the_error() {
        let stream = stream_writes(|to| {
            to.write_all(&[7; 3 * CHUNK_BYTES])?;
            to.write_all(b"end")?;
            to.flush()?;
            Err(Error::internal("no"))
        });
        let chunks: Vec<_> = smol::future::block_on(stream.collect());
        let bytes: usize = chunks.iter().flatten().map(Vec::len).sum();
        assert_eq!(bytes, 3 * CHUNK_BYTES + 3);
        assert_eq!(chunks.last().unwrap().as_ref().unwrap_err().message, "no");
    }

    #[test]
    fn reads_available_data_and_then_times_out_on_an_idle_client() {
        let (local, mut remote) = std::os::unix::net::UnixStream::pair().unwrap();
        remote.write_all(b"some").unwrap();
        let body = Box::pin(smol::Async::new(local).unwrap());
        let mut reader = BodyReader::with_timeout(body, Some(Duration::from_millis(1)));
        let mut buffer = [0; 8];
        assert_eq!(reader.read(&mut buffer).unwrap(), 4);
        let error = reader.read(&mut buffer).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert!(reader.read(&mut buffer).is_err(), "a cut body has no end");
    }

    #[test]
    fn reads_a_body_of_any_length_and_then_its_end_each_time() {
        for length in [0, 1, CHUNK_BYTES, 3 * CHUNK_BYTES + 1] {
            let body: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let mut reader = BodyReader::new(Box::pin(smol::io::Cursor::new(body.clone())));
            let mut read = Vec::new();
            reader.read_to_end(&mut read).unwrap();
            assert!(read == body, "{length} bytes");
            assert_eq!(reader.read(&mut [0]).unwrap(), 0);
        }
    }

    #[test]
    fn dropping_the_stream_fails_the_writer() {
        let (sender, ended) = bounded(1);
        let stream = stream_writes(move |to| {
            let result = (0..1000).try_for_each(|_| to.write_all(&[0; CHUNK_BYTES]));
            let _ = sender.send_blocking(result.is_err());
            Ok(())
        });
        drop(stream);
        assert!(smol::future::block_on(ended.recv()).unwrap());
    }
}
