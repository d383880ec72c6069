//! Merges the logs of many containers: by timestamp, or in arrival order when following.

use super::source::{open_log, resume_after, unavailable};
use super::{LogSource, LogSources, SOURCES_MAX, current_sources};
use skep_backend::{ContainerStdio, LogLine, LogQuery, LogStream, Peers, StdStream};
use skep_base::error::{Error, Kind, Result};
use skep_base::threads::Task;
use skep_model::{Labels, WallTime};
use smol::channel::{Receiver, Sender, bounded};
use smol::future::FutureExt as _;
use smol::stream::StreamExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum lines buffered between the readers and the client.
const LINES_MAX: usize = 64;
/// Timeout per line when not following. Such a log is read from disk, so a node that stalls this
/// long is considered lost.
const LINE_TIMEOUT: Duration = Duration::from_secs(5);
/// Poll interval for new tasks of a followed service.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The distinct reasons why logs could not be retrieved.
#[derive(Default)]
struct MissingLogs {
    reasons: BTreeSet<String>,
}

impl MissingLogs {
    fn record(&mut self, error: &Error) {
        self.reasons.insert(error.message.clone());
    }

    /// Returns true if this error is already recorded. Used to skip an unresponsive node's other
    /// logs.
    fn contains(&self, error: &Error) -> bool {
        self.reasons.contains(&error.message)
    }

    /// Returns Docker's final "incomplete log stream" error, if any logs are missing.
    fn to_error(&self) -> Option<Error> {
        let reasons: Vec<&str> = self.reasons.iter().map(String::as_str).collect();
        (!reasons.is_empty()).then(|| {
            Error::unavailable(format!(
                "warning: incomplete log stream. some logs could not be retrieved for the \
                 following reasons: {}",
                reasons.join(", ")
            ))
        })
    }

    fn record_omitted(&mut self, omitted: usize) {
        if omitted > 0 {
            self.reasons.insert(format!(
                "{omitted} more tasks have logs: request the logs of individual tasks"
            ));
        }
    }
}

/// One log and its next line.
struct LogCursor {
    source: LogSource,
    log: LogStream,
    next_line: Option<LogLine>,
}

impl LogCursor {
    async fn advance(&mut self, missing: &mut MissingLogs) {
        let timeout_error = unavailable(&self.source);
        if missing.contains(&timeout_error) {
            self.next_line = None;
            return;
        }
        let line = async { self.log.next().await };
        let timeout = async {
            smol::Timer::after(LINE_TIMEOUT).await;
            Some(Err(timeout_error))
        };
        self.next_line = match line.or(timeout).await {
            Some(Ok(line)) => Some(line),
            Some(Err(error)) => {
                missing.record(&error);
                None
            }
            None => None,
        };
    }
}

/// Streams all existing lines, oldest first, followed by an error if any logs are missing.
pub(super) fn merge_by_time<B: ContainerStdio + Peers>(
    node: B,
    query: LogQuery,
    listing: LogSources,
) -> LogStream {
    let merger = smol::stream::once_future(LogMerger::open(node, query, listing));
    Box::pin(merger.flat_map(|merger| {
        smol::stream::unfold(merger, |mut merger| async {
            let line = merger.next_line().await?;
            Some((line, merger))
        })
        .boxed()
    }))
}

struct LogMerger {
    cursors: Vec<LogCursor>,
    /// Index of the log whose current line is incomplete.
    partial: Option<usize>,
    missing: MissingLogs,
    is_finished: bool,
}

impl LogMerger {
    async fn open<B: ContainerStdio + Peers>(
        node: B,
        query: LogQuery,
        listing: LogSources,
    ) -> Self {
        let mut missing = MissingLogs::default();
        missing.record_omitted(listing.more);
        // Open all logs concurrently, so that the timeouts of unreachable nodes overlap.
        let spawn_open = |source: LogSource| {
            let node = node.clone();
            let query = query.clone();
            skep_base::threads::spawn(async move {
                let mut missing = MissingLogs::default();
                let mut cursor = LogCursor {
                    log: open_log(&node, &query, &source).await?,
                    source,
                    next_line: None,
                };
                cursor.advance(&mut missing).await;
                Ok::<_, Error>((cursor, missing))
            })
        };
        let tasks: Vec<Task<_>> = listing.sources.into_iter().map(spawn_open).collect();
        let mut cursors = Vec::new();
        for task in tasks {
            match task.await {
                Ok((cursor, lost)) => {
                    missing.reasons.extend(lost.reasons);
                    cursors.push(cursor);
                }
                Err(error) => missing.record(&error),
            }
        }
        Self {
            cursors,
            partial: None,
            missing,
            is_finished: false,
        }
    }

    async fn next_line(&mut self) -> Option<Result<LogLine>> {
        let unfinished = self
            .partial
            .filter(|index| self.next_time(*index).is_some());
        let earliest = || {
            let times =
                (0..self.cursors.len()).filter_map(|index| Some((self.next_time(index)?, index)));
            times.min().map(|(_, index)| index)
        };
        let Some(index) = unfinished.or_else(earliest) else {
            let error = self.missing.to_error().filter(|_| !self.is_finished)?;
            self.is_finished = true;
            return Some(Err(error));
        };
        let cursor = self.cursors.get_mut(index)?;
        let line = cursor.next_line.take()?;
        cursor.advance(&mut self.missing).await;
        self.partial = (!line.bytes.ends_with(b"\n")).then_some(index);
        Some(Ok(line))
    }

    fn next_time(&self, index: usize) -> Option<WallTime> {
        Some(self.cursors.get(index)?.next_line.as_ref()?.time)
    }
}

/// Follows a service's logs, including those of tasks that start later.
pub(super) fn follow_service<B: ContainerStdio + Peers>(
    node: B,
    query: LogQuery,
    listing: LogSources,
) -> LogStream {
    let (lines, receiver) = bounded(LINES_MAX);
    into_log_stream(
        receiver,
        skep_base::threads::spawn(follow_loop(node, query, listing, lines)),
    )
}

/// Follows one task's log.
pub(super) fn follow_task<B: ContainerStdio + Peers>(
    node: B,
    query: LogQuery,
    listing: LogSources,
) -> LogStream {
    let (lines, receiver) = bounded(LINES_MAX);
    let read = async move {
        let mut missing = MissingLogs::default();
        for source in listing.sources {
            let read = forward_log(node.clone(), query.clone(), source, None, lines.clone());
            if let ReaderExit::Lost(_, error) = read.await {
                missing.record(&error);
            }
        }
        if let Some(error) = missing.to_error() {
            let _ = lines.send(Err(error)).await;
        }
    };
    into_log_stream(receiver, skep_base::threads::spawn(read))
}

/// Wraps the channel in a stream that cancels the readers when it is dropped.
fn into_log_stream(receiver: Receiver<Result<LogLine>>, readers: Task<()>) -> LogStream {
    Box::pin(smol::stream::unfold(
        (receiver, readers),
        |(receiver, readers)| async {
            let line = receiver.recv().await.ok()?;
            Some((line, (receiver, readers)))
        },
    ))
}

/// How a reader ended, with the timestamp of its last line.
enum ReaderExit {
    Eof(Option<WallTime>),
    /// Its node was lost.
    Lost(Option<WallTime>, Error),
}

/// Polls the service's sources and keeps a reader running for each, until the client leaves.
async fn follow_loop<B: ContainerStdio + Peers>(
    node: B,
    query: LogQuery,
    mut listing: LogSources,
    lines: Sender<Result<LogLine>>,
) {
    let mut readers = Readers {
        node: node.clone(),
        query: query.clone(),
        lines: lines.clone(),
        active: BTreeMap::new(),
        ended: BTreeMap::new(),
    };
    for source in &listing.sources {
        readers.start(source, query.clone(), None);
    }
    // A client that asked for stdout only must not get the warning mixed into it.
    let mut should_warn = query.stderr;
    while !lines.is_closed() {
        if should_warn && let Some(warning) = omitted_warning(&listing) {
            should_warn = false;
            let _ = lines.send(Ok(warning)).await;
        }
        smol::Timer::after(POLL_INTERVAL).await;
        match current_sources(&node, &listing.id).await {
            Ok(current) => listing = current,
            // This node has lost its access, so the client would wait for lines that never come.
            Err(error) if error.kind == Kind::Forbidden => {
                let _ = lines.send(Err(error)).await;
                return;
            }
            // Without a leader, keep the previous list.
            Err(error) => {
                log::debug!(
                    "failed to get the log sources of service {}: {error}",
                    listing.id
                );
            }
        }
        readers.forget_unlisted(&listing.sources);
        readers.reconcile(&listing.sources).await;
    }
}

/// Returns a line for stderr that reports the sources beyond the limit, if there are any.
///
/// Clients stop reading at an error frame, so a followed log cannot report them as an error. The
/// line has the details of the first source, because clients reject a line that names no task.
fn omitted_warning(listing: &LogSources) -> Option<LogLine> {
    let mut missing = MissingLogs::default();
    missing.record_omitted(listing.more);
    Some(LogLine {
        stream: StdStream::Stderr,
        time: crate::time::now(),
        bytes: format!("{}\n", missing.to_error()?).into_bytes(),
        details: listing.sources.first()?.details.clone(),
    })
}

/// The readers of a followed service. Both collections are keyed by container ID.
struct Readers<B> {
    node: B,
    query: LogQuery,
    lines: Sender<Result<LogLine>>,
    active: BTreeMap<String, Reader>,
    /// Containers whose log was read to its end.
    ended: BTreeMap<String, EndedLog>,
}

/// A lasting container's log goes on when another task takes the container over.
struct EndedLog {
    /// They name the task for which the log was read.
    details: Labels,
    read_until: Option<WallTime>,
}

struct Reader {
    /// Whether the container had started before the reader did. If not, the end of its log does not
    /// mean that it has exited.
    had_started: bool,
    details: Labels,
    began: WallTime,
    task: Task<ReaderExit>,
}

impl<B: ContainerStdio + Peers> Readers<B> {
    fn start(&mut self, source: &LogSource, query: LogQuery, last: Option<WallTime>) {
        let node = self.node.clone();
        let lines = self.lines.clone();
        let reader = Reader {
            had_started: source.started,
            details: source.details.clone(),
            began: crate::time::now(),
            task: skep_base::threads::spawn(forward_log(node, query, source.clone(), last, lines)),
        };
        self.active.insert(source.container.clone(), reader);
    }

    /// Forgets the containers whose tasks left the history.
    fn forget_unlisted(&mut self, sources: &[LogSource]) {
        let listed: BTreeSet<&String> = sources.iter().map(|source| &source.container).collect();
        self.ended.retain(|container, _| listed.contains(container));
        // Drop finished readers only at the limit: a new leader may not know their tasks yet, and
        // their positions would be lost.
        if self.active.len() >= SOURCES_MAX {
            self.active.retain(|container, reader| {
                listed.contains(container) || !reader.task.is_finished()
            });
        }
    }

    /// Starts readers for new sources, and resumes those that ended before their container did.
    async fn reconcile(&mut self, sources: &[LogSource]) {
        // Tasks that start later are read from the beginning, ignoring `tail`.
        let from_start = LogQuery {
            tail: None,
            ..self.query.clone()
        };
        let mut to_start = Vec::new();
        for source in sources {
            let container = &source.container;
            match self.active.remove(container) {
                Some(reader) if reader.task.is_finished() => match reader.task.await {
                    ReaderExit::Eof(last) if reader.had_started => {
                        // A client that wanted no earlier lines must not get them after a restart.
                        let skipped = (self.query.tail == Some(0)).then_some(reader.began);
                        let ended = EndedLog {
                            details: reader.details,
                            read_until: last.or(skipped),
                        };
                        self.ended.insert(container.clone(), ended);
                    }
                    ReaderExit::Eof(last) | ReaderExit::Lost(last, _) => {
                        to_start.push((source, self.query.clone(), last));
                    }
                },
                Some(reader) => {
                    self.active.insert(container.clone(), reader);
                }
                None if self.active.len() >= SOURCES_MAX => {}
                None => match self.ended.remove(container) {
                    Some(ended) if ended.details == source.details => {
                        self.ended.insert(container.clone(), ended);
                    }
                    ended => {
                        let last = ended.and_then(|ended| ended.read_until);
                        to_start.push((source, from_start.clone(), last));
                    }
                },
            }
        }
        for (source, query, last) in to_start {
            self.start(source, query, last);
        }
    }
}

/// Forwards one container's lines. Resumes after `last` if an earlier reader was interrupted.
async fn forward_log<B: ContainerStdio + Peers>(
    node: B,
    query: LogQuery,
    source: LogSource,
    mut last: Option<WallTime>,
    lines: Sender<Result<LogLine>>,
) -> ReaderExit {
    let mut log = match open_log(&node, &resume_after(&query, last), &source).await {
        Ok(log) => log,
        Err(error) => return ReaderExit::Lost(last, error),
    };
    while let Some(line) = log.next().await {
        match line {
            Ok(line) => {
                last = Some(line.time);
                if lines.send(Ok(line)).await.is_err() {
                    break;
                }
            }
            Err(error) => return ReaderExit::Lost(last, error),
        }
    }
    ReaderExit::Eof(last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::tests::stub::{Lan, Stub};
    use skep_backend::Leadership;

    fn cursor(node: &str, lines: &[(i64, &str)], end: Option<Error>) -> LogCursor {
        let lines: Vec<Result<LogLine>> = lines
            .iter()
            .map(|(time, text)| {
                Ok(LogLine {
                    stream: StdStream::Stdout,
                    time: WallTime(*time),
                    bytes: text.as_bytes().to_vec(),
                    details: Default::default(),
                })
            })
            .chain(end.map(Err))
            .collect();
        LogCursor {
            source: LogSource {
                container: node.into(),
                node: node.into(),
                started: true,
                details: Default::default(),
            },
            log: Box::pin(smol::stream::iter(lines)),
            next_line: None,
        }
    }

    #[test]
    fn merges_lines_by_time_and_reports_missing_logs_last() {
        smol::future::block_on(async {
            let mut merger = LogMerger {
                cursors: vec![
                    cursor("a", &[(1, "a1\n"), (4, "a4-"), (6, "a6\n")], None),
                    cursor(
                        "b",
                        &[(2, "b2\n"), (5, "b5\n")],
                        Some(Error::internal("gone")),
                    ),
                ],
                partial: None,
                missing: MissingLogs::default(),
                is_finished: false,
            };
            for cursor in &mut merger.cursors {
                cursor.advance(&mut merger.missing).await;
            }
            let mut output = Vec::new();
            while let Some(line) = merger.next_line().await {
                output.push(match line {
                    Ok(line) => String::from_utf8(line.bytes).unwrap(),
                    Err(error) => error.message,
                });
            }
            assert_eq!(
                output,
                [
                    "a1\n",
                    "b2\n",
                    "a4-",
                    "a6\n",
                    "b5\n",
                    "warning: incomplete log stream. some logs could not be retrieved for the \
                     following reasons: gone"
                ]
            );
        });
    }

    #[test]
    fn following_reports_omitted_sources_once_and_continues() {
        let source = LogSource {
            container: "c1".into(),
            node: "n2".into(),
            started: true,
            details: [("task".to_owned(), "t1".to_owned())].into(),
        };
        let listing = LogSources {
            sources: vec![source.clone()],
            more: 3,
            ..LogSources::default()
        };
        let query = LogQuery {
            stderr: true,
            follow: true,
            ..LogQuery::default()
        };
        let node = Stub::new(&Lan::default(), "n1", Leadership::Local);
        let mut lines = follow_service(node, query, listing);
        let mut next_within = |timeout| {
            let expired = async {
                smol::Timer::after(timeout).await;
                None
            };
            smol::future::block_on(async { Some(lines.next().await) }.or(expired))
        };
        let warning = next_within(Duration::from_secs(10)).flatten();
        let warning = warning.expect("a line arrives").unwrap();
        let text = String::from_utf8(warning.bytes).unwrap();
        assert!(text.contains("3 more tasks have logs"), "{text}");
        assert_eq!(
            (warning.stream, warning.details),
            (StdStream::Stderr, source.details)
        );
        assert!(
            next_within(POLL_INTERVAL * 3).is_none(),
            "the stream stays open and silent"
        );
    }
}
