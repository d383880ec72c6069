//! Merges the logs of many containers: by timestamp, or in arrival order when following.

use super::source::{after, open, unavailable};
use super::{Known, SOURCES_MAX, Source, look};
use crate::backend::{Backend, LogLine, LogQuery, LogStream};
use crate::error::{Error, Result};
use skep_control::model::WallTime;
use smol::Task;
use smol::channel::{Receiver, Sender, bounded};
use smol::future::FutureExt as _;
use smol::stream::StreamExt as _;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum lines buffered between the readers and the client.
const LINES_MAX: usize = 64;
/// Timeout per line when not following. Such a log is read from disk, so a node that stalls this
/// long is considered lost.
const LINE_PATIENCE: Duration = Duration::from_secs(5);
/// Poll interval for new tasks of a followed service.
const LOOK_PAUSE: Duration = Duration::from_millis(500);

/// The distinct reasons why logs could not be retrieved.
#[derive(Default)]
struct Missing(BTreeSet<String>);

impl Missing {
    fn note(&mut self, error: &Error) {
        self.0.insert(error.message.clone());
    }

    /// Returns true if this error is already recorded. Used to skip an unresponsive node's other
    /// logs.
    fn has(&self, error: &Error) -> bool {
        self.0.contains(&error.message)
    }

    /// Returns Docker's final "incomplete log stream" error, if any logs are missing.
    fn error(&self) -> Option<Error> {
        let reasons: Vec<&str> = self.0.iter().map(String::as_str).collect();
        (!reasons.is_empty()).then(|| {
            Error::unavailable(format!(
                "warning: incomplete log stream. some logs could not be retrieved for the \
                 following reasons: {}",
                reasons.join(", ")
            ))
        })
    }

    fn note_more(&mut self, more: usize) {
        if more > 0 {
            self.0.insert(format!(
                "{more} more tasks have logs: request the logs of individual tasks"
            ));
        }
    }
}

/// One log and its next line.
struct Part {
    source: Source,
    log: LogStream,
    next: Option<LogLine>,
}

impl Part {
    async fn advance(&mut self, missing: &mut Missing) {
        let silent = unavailable(&self.source);
        if missing.has(&silent) {
            self.next = None;
            return;
        }
        let line = async { self.log.next().await };
        let late = async {
            smol::Timer::after(LINE_PATIENCE).await;
            Some(Err(silent))
        };
        self.next = match line.or(late).await {
            Some(Ok(line)) => Some(line),
            Some(Err(error)) => {
                missing.note(&error);
                None
            }
            None => None,
        };
    }
}

/// Streams all existing lines, oldest first, followed by an error if any logs are missing.
pub(super) fn merged<B: Backend>(node: B, query: LogQuery, known: Known) -> LogStream {
    let merge = smol::stream::once_future(Merge::begin(node, query, known));
    Box::pin(merge.flat_map(|merge| {
        smol::stream::unfold(merge, |mut merge| async {
            let line = merge.next().await?;
            Some((line, merge))
        })
        .boxed()
    }))
}

struct Merge {
    parts: Vec<Part>,
    /// Index of the log whose current line is incomplete.
    last: Option<usize>,
    missing: Missing,
    is_over: bool,
}

impl Merge {
    async fn begin<B: Backend>(node: B, query: LogQuery, known: Known) -> Self {
        let mut missing = Missing::default();
        missing.note_more(known.more);
        // Open all logs concurrently, so that the timeouts of unreachable nodes overlap.
        let begin = |source: Source| {
            let (node, query) = (node.clone(), query.clone());
            crate::threads::spawn(async move {
                let mut missing = Missing::default();
                let mut part = Part {
                    log: open(&node, &query, &source).await?,
                    source,
                    next: None,
                };
                part.advance(&mut missing).await;
                Ok::<_, Error>((part, missing))
            })
        };
        let beginning: Vec<Task<_>> = known.sources.into_iter().map(begin).collect();
        let mut parts = Vec::new();
        for begun in beginning {
            match begun.await {
                Ok((part, lost)) => {
                    missing.0.extend(lost.0);
                    parts.push(part);
                }
                Err(error) => missing.note(&error),
            }
        }
        Self {
            parts,
            last: None,
            missing,
            is_over: false,
        }
    }

    async fn next(&mut self) -> Option<Result<LogLine>> {
        let unfinished = self.last.filter(|at| self.time(*at).is_some());
        let earliest = || {
            let times = (0..self.parts.len()).filter_map(|at| Some((self.time(at)?, at)));
            times.min().map(|(_, at)| at)
        };
        let Some(at) = unfinished.or_else(earliest) else {
            let error = self.missing.error().filter(|_| !self.is_over)?;
            self.is_over = true;
            return Some(Err(error));
        };
        let part = self.parts.get_mut(at)?;
        let line = part.next.take()?;
        part.advance(&mut self.missing).await;
        self.last = Some(at).filter(|_| !line.bytes.ends_with(b"\n"));
        Some(Ok(line))
    }

    fn time(&self, at: usize) -> Option<WallTime> {
        Some(self.parts.get(at)?.next.as_ref()?.time)
    }
}

/// Follows a service's logs, including those of tasks that start later.
pub(super) fn followed<B: Backend>(node: B, query: LogQuery, known: Known) -> LogStream {
    let (lines, joined) = bounded(LINES_MAX);
    flowing(
        joined,
        crate::threads::spawn(follow(node, query, known, lines)),
    )
}

/// Follows one task's log.
pub(super) fn followed_one<B: Backend>(node: B, query: LogQuery, known: Known) -> LogStream {
    let (lines, joined) = bounded(LINES_MAX);
    let read = async move {
        let mut missing = Missing::default();
        for source in known.sources {
            let read = read_one(node.clone(), query.clone(), source, None, lines.clone());
            if let Ended::Lost(_, error) = read.await {
                missing.note(&error);
            }
        }
        if let Some(error) = missing.error() {
            let _ = lines.send(Err(error)).await;
        }
    };
    flowing(joined, crate::threads::spawn(read))
}

/// Wraps the channel in a stream that cancels the readers when it is dropped.
fn flowing(joined: Receiver<Result<LogLine>>, readers: Task<()>) -> LogStream {
    Box::pin(smol::stream::unfold(
        (joined, readers),
        |(joined, readers)| async {
            let line = joined.recv().await.ok()?;
            Some((line, (joined, readers)))
        },
    ))
}

/// How a reader ended, with the timestamp of its last line.
enum Ended {
    AtItsEnd(Option<WallTime>),
    /// Its node was lost.
    Lost(Option<WallTime>, Error),
}

async fn follow<B: Backend>(
    node: B,
    query: LogQuery,
    known: Known,
    lines: Sender<Result<LogLine>>,
) {
    let read = |source: Source, query: LogQuery, last: Option<WallTime>| {
        crate::threads::spawn(read_one(node.clone(), query, source, last, lines.clone()))
    };
    let (service, mut now) = (known.id, known.sources);
    // Each reader is stored with its source as of the reader's start.
    let mut readers: BTreeMap<String, (Source, Task<Ended>)> = BTreeMap::new();
    let mut ended: BTreeSet<String> = BTreeSet::new();
    let first = now.iter();
    let mut begin: Vec<(Source, LogQuery, Option<WallTime>)> = first
        .map(|source| (source.clone(), query.clone(), None))
        .collect();
    // Tasks that start later are read from the beginning, ignoring `tail`.
    let from_begin = LogQuery {
        tail: None,
        ..query.clone()
    };
    while !lines.is_closed() {
        for (source, query, last) in begin.drain(..) {
            let reader = read(source.clone(), query, last);
            readers.insert(source.container.clone(), (source, reader));
        }
        smol::Timer::after(LOOK_PAUSE).await;
        // Without a leader, keep the previous list.
        now = look(&node, &service).await.unwrap_or(now);
        let known: BTreeSet<&String> = now.iter().map(|source| &source.container).collect();
        ended.retain(|container| known.contains(container));
        if readers.len() >= SOURCES_MAX {
            // Free the slots of finished readers whose tasks left the history. Do this only at the
            // limit: a new leader may not know those tasks yet, and their positions would be lost.
            readers.retain(|container, (_, reader)| {
                let is_over = reader.is_finished();
                known.contains(container) || !is_over
            });
        }
        for source in &now {
            let container = &source.container;
            let state = match readers.remove(container) {
                Some((began, reader)) if reader.is_finished() => {
                    Some((began.started, reader.await))
                }
                Some(reader) => {
                    readers.insert(container.clone(), reader);
                    continue;
                }
                None => None,
            };
            match state {
                Some((true, Ended::AtItsEnd(_))) => {
                    ended.insert(container.clone());
                }
                Some((_, Ended::AtItsEnd(last) | Ended::Lost(last, _))) => {
                    begin.push((source.clone(), query.clone(), last));
                }
                None if !ended.contains(container) && readers.len() < SOURCES_MAX => {
                    begin.push((source.clone(), from_begin.clone(), None));
                }
                None => {}
            }
        }
    }
}

/// Forwards one container's lines. Resumes after `last` if an earlier reader was interrupted.
async fn read_one<B: Backend>(
    node: B,
    query: LogQuery,
    source: Source,
    mut last: Option<WallTime>,
    lines: Sender<Result<LogLine>>,
) -> Ended {
    let mut log = match open(&node, &after(&query, last), &source).await {
        Ok(log) => log,
        Err(error) => return Ended::Lost(last, error),
    };
    while let Some(line) = log.next().await {
        match line {
            Ok(line) => {
                last = Some(line.time);
                if lines.send(Ok(line)).await.is_err() {
                    break;
                }
            }
            Err(error) => return Ended::Lost(last, error),
        }
    }
    Ended::AtItsEnd(last)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::StdStream;

    fn part(node: &str, lines: &[(i64, &str)], end: Option<Error>) -> Part {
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
        Part {
            source: Source {
                container: node.into(),
                node: node.into(),
                started: true,
                details: Default::default(),
            },
            log: Box::pin(smol::stream::iter(lines)),
            next: None,
        }
    }

    #[test]
    fn merges_lines_by_time_and_reports_missing_logs_last() {
        smol::future::block_on(async {
            let mut merge = Merge {
                parts: vec![
                    part("a", &[(1, "a1\n"), (4, "a4-"), (6, "a6\n")], None),
                    part(
                        "b",
                        &[(2, "b2\n"), (5, "b5\n")],
                        Some(Error::internal("gone")),
                    ),
                ],
                last: None,
                missing: Missing::default(),
                is_over: false,
            };
            for part in &mut merge.parts {
                part.advance(&mut merge.missing).await;
            }
            let mut told = Vec::new();
            while let Some(line) = merge.next().await {
                told.push(match line {
                    Ok(line) => String::from_utf8(line.bytes).unwrap(),
                    Err(error) => error.message,
                });
            }
            assert_eq!(
                told,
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
}
