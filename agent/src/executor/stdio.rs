//! Streams between a client and a container: attach, logs and terminal resize.

use super::container::{Container, WAITING_CLIENTS_MAX, WaitingClient};
use super::{Executor, logging};
use crate::backend::{
    AttachOptions, Attached, Chunk, LogLine, LogQuery, LogStream, StdStream, TerminalSize, Writer,
};
use crate::error::{Error, Result};
use crate::logs::{self, Entry, Select};
use crate::shim::{self, Attachment, Source, Stdin};
use skep_control::model::{Labels, WallTime};
use smol::io::AsyncWrite;
use smol::stream::{self, StreamExt};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// Log lines read ahead of a slow client.
const LINES_AHEAD: usize = 64;
/// Interval between scans for rotated log files to compress.
const PACK_EVERY: Duration = Duration::from_secs(300);
/// The interval after a compression failure. Each attempt may write most of a file, and a failing
/// disk is already worn.
const PACK_AGAIN: Duration = Duration::from_secs(6 * 3600);

impl Executor {
    /// Attaches to the container's stdio, either now or at its next start.
    pub(crate) async fn attach(&self, wanted: &str, options: AttachOptions) -> Result<Attached> {
        let container = self.find(wanted)?;
        let tty = container.life().record.create.config.tty;
        let open_stdin = container.life().record.create.config.open_stdin;
        let options = AttachOptions {
            stdin: options.stdin && open_stdin,
            // A terminal has a single output stream.
            stdout: options.stdout || (tty && options.stderr),
            stderr: options.stderr && !tty,
        };
        let shim = {
            let mut life = container.life();
            if life.state.status == super::record::Status::Paused {
                return Err(Error::conflict(format!(
                    "container {} is paused, unpause the container before attach",
                    container.id
                )));
            }
            match life.shim.clone() {
                Some(shim) => Ok(shim),
                None => Err(self.attach_at_start(&container, &mut life.waiting, options)?),
            }
        };
        let stream = match shim {
            Ok(shim) => attached(shim.attach(wanted_streams(options)).await?),
            Err(later) => later,
        };
        self.tell(&container, "attach", &[]);
        Ok(stream)
    }

    /// Returns streams that stay idle until the container starts.
    fn attach_at_start(
        &self,
        container: &Arc<Container>,
        waiting: &mut Vec<WaitingClient>,
        options: AttachOptions,
    ) -> Result<Attached> {
        waiting.retain(|client| !client.to.is_closed());
        if waiting.len() >= WAITING_CLIENTS_MAX {
            return Err(Error::conflict(format!(
                "container {}: {WAITING_CLIENTS_MAX} clients are already waiting for it \
                 to start",
                container.id
            )));
        }
        let (to, from) = smol::channel::bounded(1);
        waiting.push(WaitingClient { options, to });
        let (input_to, input_from) = smol::channel::bounded::<Writer>(1);
        let input = options
            .stdin
            .then(|| -> Writer { Box::pin(LateWriter::new(input_from)) });
        let output = stream::once_future(async move {
            // The sender is dropped if the start fails or the container is removed.
            match from.recv().await {
                Ok(Ok(mut there)) => {
                    if let Some(writer) = there.input.take() {
                        let _ = input_to.try_send(writer);
                    }
                    there.output
                }
                _ => Box::pin(stream::empty()),
            }
        })
        .flatten();
        Ok(Attached {
            input,
            output: Box::pin(output),
        })
    }

    /// Streams the container's logs. With `follow`, also streams new output.
    pub(crate) async fn logs(&self, wanted: &str, query: LogQuery) -> Result<LogStream> {
        let container = self.find(wanted)?;
        let (record, runs) = {
            let life = container.life();
            (life.record.clone(), life.state.is_running())
        };
        if !logging::is_kept(&record.create.host.log_config) {
            return Err(Error::not_implemented(
                "configured logging driver does not support reading",
            ));
        }
        let details = logging::attributes(&record);
        let select = Select {
            stdout: query.stdout,
            stderr: query.stderr,
            tail: query.tail.map(|lines| lines as u64),
            since: query.since.map(|at| at.0),
            until: query.until.map(|at| at.0),
        };
        let line = move |entry: Entry| line(entry, &details);
        let folder = container.folder.clone();
        if query.follow && runs {
            let lines = logs::follow(folder, select).map(move |entry| entry.map(&line));
            return Ok(Box::pin(lines));
        }
        let reader = crate::threads::unblock(move || logs::read(&folder, &select)).await?;
        // The reader blocks on the disk, so it reads ahead on a blocking thread.
        let lines = blocking_iterator(reader).map(move |entry| Ok(line(entry)));
        Ok(Box::pin(lines))
    }

    /// Returns the path of the container's Docker-format JSON log, if one is written.
    pub(super) fn json_log(&self, record: &super::record::Record) -> Option<std::path::PathBuf> {
        let kind = record.create.host.log_config.kind.as_str();
        let is_wanted = self.0.settings.json_logs && matches!(kind, "" | "json-file");
        let id = record.id.as_str();
        is_wanted.then(|| self.folder(id).join(format!("{id}-json.log")))
    }

    /// Compresses the rotated log files of containers that enable it, for the lifetime of the
    /// agent. Files are compressed one at a time, because each briefly uses a full core.
    pub(crate) async fn pack_logs(self) {
        let mut pause = PACK_EVERY;
        loop {
            smol::Timer::after(pause).await;
            let mut wanted = self.all();
            wanted.retain(|of| logging::is_packed(&of.life().record.create.host.log_config));
            let staged = self.0.settings.data_dir.join("node").join("packed-log");
            let pack = move || logs::pack(wanted.iter().map(|of| of.folder.as_path()), &staged);
            pause = match crate::threads::unblock(pack).await {
                true => PACK_EVERY,
                false => PACK_AGAIN,
            };
        }
    }

    pub(crate) async fn resize(&self, wanted: &str, size: TerminalSize) -> Result<()> {
        let container = self.find(wanted)?;
        let shim = container.life().shim.clone();
        let shim = shim.ok_or_else(|| {
            Error::conflict(format!(
                "cannot resize a stopped container: {}",
                container.id
            ))
        })?;
        shim.resize(size.rows, size.columns).await
    }
}

fn blocking_iterator<T: Send + 'static>(
    items: impl Iterator<Item = T> + Send + 'static,
) -> impl stream::Stream<Item = T> + Send {
    let (to, from) = smol::channel::bounded(LINES_AHEAD);
    crate::threads::unblock(move || {
        for item in items {
            if to.send_blocking(item).is_err() {
                return;
            }
        }
    })
    .detach();
    from
}

fn line(entry: Entry, details: &Labels) -> LogLine {
    let mut bytes = entry.data;
    if !entry.partial {
        bytes.push(b'\n');
    }
    LogLine {
        stream: match entry.stderr {
            true => StdStream::Stderr,
            false => StdStream::Stdout,
        },
        time: WallTime(entry.time),
        bytes,
        details: details.clone(),
    }
}

pub(super) fn wanted(options: AttachOptions) -> shim::Attach {
    wanted_streams(options)
}

fn wanted_streams(options: AttachOptions) -> shim::Attach {
    shim::Attach {
        stdin: options.stdin,
        stdout: options.stdout,
        stderr: options.stderr,
    }
}

/// Converts the shim's streams to the API's types.
pub(super) fn attached(stream: Attachment) -> Attached {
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
    Attached {
        input,
        output: Box::pin(output),
    }
}

type Write = Pin<Box<dyn Future<Output = (Stdin, Result<usize>)> + Send>>;

/// An `AsyncWrite` for a process's stdin. At most one write is in flight.
struct StdinWriter {
    idle: Option<Stdin>,
    busy: Option<Write>,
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
struct LateWriter {
    coming: Pin<Box<smol::channel::Receiver<Writer>>>,
    there: Option<Writer>,
}

impl LateWriter {
    fn new(coming: smol::channel::Receiver<Writer>) -> Self {
        Self {
            coming: Box::pin(coming),
            there: None,
        }
    }

    fn poll_there(&mut self, context: &mut Context<'_>) -> Poll<io::Result<&mut Writer>> {
        if self.there.is_none() {
            self.there = ready!(stream::Stream::poll_next(self.coming.as_mut(), context));
        }
        Poll::Ready(
            self.there
                .as_mut()
                .ok_or_else(|| io::ErrorKind::BrokenPipe.into()),
        )
    }
}

impl AsyncWrite for LateWriter {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let writer = ready!(self.get_mut().poll_there(context))?;
        writer.as_mut().poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.get_mut().there {
            Some(writer) => writer.as_mut().poll_flush(context),
            None => Poll::Ready(Ok(())),
        }
    }

    fn poll_close(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match ready!(self.get_mut().poll_there(context)) {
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
        assert_eq!(line(entry(false), &Labels::new()).bytes, b"x\n");
        assert_eq!(line(entry(true), &Labels::new()).bytes, b"x");
    }
}
