//! Streams between a client and a container: attach, logs and terminal resize.

use super::log_config::servers::LogServers;
use super::log_config::shippers;
use super::{earlier_runs, log_config};
use crate::container::index::ContainerIndex;
use crate::container::record::Status;
use crate::container::{Container, WAITING_CLIENTS_MAX, WaitingClient};
use crate::events::Events;
use crate::paths::Paths;
use skep_backend::{
    AttachOptions, AttachedIo, Chunk, LogLine, LogQuery, LogStream, StdStream, TerminalSize, Writer,
};
use skep_base::error::{Error, Result};
use skep_model::{Labels, WallTime};
use skep_shim::logs::{self, Entry, LogFilter};
use skep_shim::{Attachment, Source, Stdin};
use smol::io::AsyncWrite;
use smol::stream::{self, StreamExt};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// Interval between scans for rotated log files to compress.
const COMPRESS_INTERVAL: Duration = Duration::from_secs(300);
/// The interval after a compression failure. Each attempt may write most of a file, and a failing
/// disk is already worn.
const COMPRESS_RETRY_DELAY: Duration = Duration::from_secs(6 * 3600);

/// Connects clients to the stdio and logs of containers. Cheap to clone.
#[derive(Clone)]
pub struct ContainerStdio {
    containers: ContainerIndex,
    events: Events,
    paths: Paths,
    pub(crate) log_servers: LogServers,
}

impl ContainerStdio {
    pub(crate) fn new(containers: ContainerIndex, events: Events, paths: Paths) -> Self {
        Self {
            log_servers: LogServers::new(containers.clone(), paths.clone()),
            containers,
            events,
            paths,
        }
    }

    /// Says which running containers lack their log server, or the logs that they are to ship.
    pub async fn log_warnings(&self) -> Vec<String> {
        let mut warnings = self.log_servers.warnings().await;
        for container in self.containers.all() {
            let inner = container.lock();
            if inner.state.is_running() {
                warnings.extend(shippers::missing_json_logs(&inner.record, &self.paths));
            }
        }
        warnings
    }

    /// Attaches to the container's stdio, either now or at its next start.
    pub async fn attach(&self, name_or_id: &str, options: AttachOptions) -> Result<AttachedIo> {
        let container = self.containers.find(name_or_id)?;
        let tty = container.lock().record.create.config.tty;
        let open_stdin = container.lock().record.create.config.open_stdin;
        let options = AttachOptions {
            stdin: options.stdin && open_stdin,
            // A terminal has a single output stream.
            stdout: options.stdout || (tty && options.stderr),
            stderr: options.stderr && !tty,
        };
        let shim = {
            let mut inner = container.lock();
            if inner.state.status == Status::Paused {
                return Err(Error::conflict(format!(
                    "container {} is paused, unpause the container before attach",
                    container.id
                )));
            }
            match inner.shim.clone() {
                Some(shim) => Ok(shim),
                None => Err(self.attach_at_start(&container, &mut inner.waiting, options)?),
            }
        };
        let stream = match shim {
            Ok(shim) => to_attached(shim.attach(requested_streams(options)).await?),
            Err(later) => later,
        };
        self.events.emit(&container, "attach", &[]);
        Ok(stream)
    }

    /// Returns streams that stay idle until the container starts.
    fn attach_at_start(
        &self,
        container: &Arc<Container>,
        waiting: &mut Vec<WaitingClient>,
        options: AttachOptions,
    ) -> Result<AttachedIo> {
        waiting.retain(|client| !client.reply.is_closed());
        if waiting.len() >= WAITING_CLIENTS_MAX {
            return Err(Error::conflict(format!(
                "container {}: {WAITING_CLIENTS_MAX} clients are already waiting for it \
                 to start",
                container.id
            )));
        }
        let (tx, rx) = smol::channel::bounded(1);
        waiting.push(WaitingClient { options, reply: tx });
        let (input_tx, input_rx) = smol::channel::bounded::<Writer>(1);
        let input = options
            .stdin
            .then(|| -> Writer { Box::pin(DeferredWriter::new(input_rx)) });
        let output = stream::once_future(async move {
            // The sender is dropped if the start fails or the container is removed.
            match rx.recv().await {
                Ok(Ok(mut streams)) => {
                    if let Some(writer) = streams.input.take() {
                        let _ = input_tx.try_send(writer);
                    }
                    streams.output
                }
                _ => Box::pin(stream::empty()),
            }
        })
        .flatten();
        Ok(AttachedIo {
            input,
            output: Box::pin(output),
        })
    }

    /// Streams the container's logs. With `follow`, also streams new output.
    pub async fn logs(&self, name_or_id: &str, query: LogQuery) -> Result<LogStream> {
        let container = self.containers.find(name_or_id)?;
        let (record, is_running) = {
            let inner = container.lock();
            (inner.record.clone(), inner.state.is_running())
        };
        if !log_config::is_readable(&record.create.host.log_config) {
            return Err(Error::not_implemented(
                "configured logging driver does not support reading",
            ));
        }
        let details = log_config::attributes(&record);
        let select = LogFilter {
            stdout: query.stdout,
            stderr: query.stderr,
            tail: query.tail.map(|lines| lines as u64),
            since: query.since.map(|at| at.0),
            until: query.until.map(|at| at.0),
        };
        let line = move |entry: Entry| to_log_line(entry, &details);
        let dir = container.dir.clone();
        let follows = query.follow && is_running;
        let followed = follows.then(|| logs::follow(dir.clone(), select.clone()));
        let readers = skep_base::threads::unblock(move || {
            let mut readers = earlier_runs::read(&dir, &select)?;
            if !follows {
                readers.push(logs::read(&dir, &select)?);
            }
            Ok::<_, Error>(readers)
        });
        let stored = stream::iter(readers.await?).flat_map(logs::stream).map(Ok);
        let entries = stored.chain(stream::iter(followed).flatten());
        Ok(Box::pin(entries.map(move |entry| entry.map(&line))))
    }

    /// Compresses the rotated log files of containers that enable it, for the lifetime of the
    /// agent. Files are compressed one at a time, because each briefly uses a full core.
    pub async fn compress_logs(self) {
        let mut delay = COMPRESS_INTERVAL;
        loop {
            smol::Timer::after(delay).await;
            let mut containers = self.containers.all();
            containers.retain(|container| {
                log_config::is_compressed(&container.lock().record.create.host.log_config)
            });
            let staged = self.paths.data_dir().join("node").join("packed-log");
            let compress = move || {
                logs::compress_logs(
                    containers.iter().map(|container| container.dir.as_path()),
                    &staged,
                )
            };
            delay = if skep_base::threads::unblock(compress).await {
                COMPRESS_INTERVAL
            } else {
                COMPRESS_RETRY_DELAY
            };
        }
    }

    pub async fn resize(&self, name_or_id: &str, size: TerminalSize) -> Result<()> {
        let container = self.containers.find(name_or_id)?;
        let shim = container.lock().shim.clone();
        let shim = shim.ok_or_else(|| {
            Error::conflict(format!(
                "cannot resize a stopped container: {}",
                container.id
            ))
        })?;
        shim.resize(size.rows, size.columns).await
    }
}

fn to_log_line(entry: Entry, details: &Labels) -> LogLine {
    let mut bytes = entry.data;
    if !entry.partial {
        bytes.push(b'\n');
    }
    LogLine {
        stream: if entry.stderr {
            StdStream::Stderr
        } else {
            StdStream::Stdout
        },
        time: WallTime(entry.time),
        bytes,
        details: details.clone(),
    }
}

/// Converts the streams that a client requested to the shim's type.
pub(crate) fn requested_streams(options: AttachOptions) -> skep_shim::AttachOptions {
    skep_shim::AttachOptions {
        stdin: options.stdin,
        stdout: options.stdout,
        stderr: options.stderr,
    }
}

/// Converts the shim's streams to the API's types.
pub(crate) fn to_attached(stream: Attachment) -> AttachedIo {
    let input = stream
        .stdin
        .map(|stdin| -> Writer { Box::pin(StdinWriter::new(stdin)) });
    let output = stream.output.into_stream().map(|chunk| {
        Ok(Chunk {
            stream: match chunk.source {
                Source::Stdout => StdStream::Stdout,
                Source::Stderr => StdStream::Stderr,
            },
            bytes: chunk.data,
        })
    });
    AttachedIo {
        input,
        output: Box::pin(output),
    }
}

type WriteFuture = Pin<Box<dyn Future<Output = (Stdin, Result<usize>)> + Send>>;

/// An `AsyncWrite` for a process's stdin. At most one write is in flight.
struct StdinWriter {
    idle: Option<Stdin>,
    busy: Option<WriteFuture>,
}

impl StdinWriter {
    fn new(stdin: Stdin) -> Self {
        Self {
            idle: Some(stdin),
            busy: None,
        }
    }

    /// Polls the write in flight, and takes the stdin handle back when it completes.
    fn poll_idle(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let Some(busy) = &mut self.busy else {
            return Poll::Ready(Ok(0));
        };
        let (stdin, result) = ready!(busy.as_mut().poll(context));
        self.busy = None;
        self.idle = Some(stdin);
        Poll::Ready(result.map_err(io::Error::other))
    }
}

impl AsyncWrite for StdinWriter {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.busy.is_none() {
            let Some(mut stdin) = this.idle.take() else {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            };
            let bytes = bytes.to_vec();
            this.busy = Some(Box::pin(async move {
                let result = stdin.write_all(&bytes).await.map(|()| bytes.len());
                (stdin, result)
            }));
        }
        this.poll_idle(context)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_idle(context).map_ok(drop)
    }

    fn poll_close(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let result = ready!(this.poll_idle(context));
        // Dropping the handle closes stdin, so the process reads EOF.
        this.idle = None;
        Poll::Ready(result.map(drop))
    }
}

/// Stdin of a process that has not started yet.
struct DeferredWriter {
    writer_rx: Pin<Box<smol::channel::Receiver<Writer>>>,
    writer: Option<Writer>,
}

impl DeferredWriter {
    fn new(writer_rx: smol::channel::Receiver<Writer>) -> Self {
        Self {
            writer_rx: Box::pin(writer_rx),
            writer: None,
        }
    }

    fn poll_writer(&mut self, context: &mut Context<'_>) -> Poll<io::Result<&mut Writer>> {
        if self.writer.is_none() {
            self.writer = ready!(stream::Stream::poll_next(self.writer_rx.as_mut(), context));
        }
        Poll::Ready(
            self.writer
                .as_mut()
                .ok_or_else(|| io::ErrorKind::BrokenPipe.into()),
        )
    }
}

impl AsyncWrite for DeferredWriter {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let writer = ready!(self.get_mut().poll_writer(context))?;
        writer.as_mut().poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().writer {
            Some(writer) => writer.as_mut().poll_flush(context),
            None => Poll::Ready(Ok(())),
        }
    }

    fn poll_close(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match ready!(self.get_mut().poll_writer(context)) {
            Ok(writer) => writer.as_mut().poll_close(context),
            // The process never started, so there is nothing to close.
            Err(_) => Poll::Ready(Ok(())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_log_line_ends_with_a_newline() {
        let entry = |partial| Entry {
            time: 1,
            stderr: true,
            partial,
            data: b"x".to_vec(),
        };
        assert_eq!(to_log_line(entry(false), &Labels::new()).bytes, b"x\n");
        assert_eq!(to_log_line(entry(true), &Labels::new()).bytes, b"x");
    }
}
