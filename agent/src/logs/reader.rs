//! Reads and follows a container's log files. Runs in the agent.

use super::format::{LINE_BYTES_MAX, decode, size};
use super::packed::{Source, is_packed};
use super::tail::{before, whole};
use super::{Entry, FOLDER, file_name, files};
use crate::error::Result;
use rustix::fs::inotify;
use std::collections::VecDeque;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// Bytes per read: a few hundred lines, and always enough for one record.
const READ_BYTES: usize = 64 * 1024;

/// Entries handed over between threads at once.
const BATCH: usize = 256;

/// How many bytes to search backwards for the start of a fragmented line.
const LINE_SEARCH_BYTES: u64 = 1 << 20;

/// A filter for log records. `Default` selects neither stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Select {
    pub(crate) stdout: bool,
    pub(crate) stderr: bool,
    /// The number of lines to return from the end. `None` returns all.
    pub(crate) tail: Option<u64>,
    /// Unix time in nanoseconds, inclusive.
    pub(crate) since: Option<i64>,
    /// Unix time in nanoseconds, inclusive.
    pub(crate) until: Option<i64>,
}

impl Select {
    fn takes(&self, entry: &Entry) -> bool {
        let stream = if entry.stderr {
            self.stderr
        } else {
            self.stdout
        };
        stream
            && self.since.is_none_or(|since| entry.time >= since)
            && self.until.is_none_or(|until| entry.time <= until)
    }
}

/// A blocking iterator over log records, oldest first. `next` returns `None` at the end of the log
/// and resumes when more has been written.
pub(crate) struct Reader {
    folder: PathBuf,
    select: Select,
    number: u64,
    file: Option<Source>,
    /// The file offset of the end of `buffer`. `at` is the next record's index in `buffer`.
    offset: u64,
    buffer: Vec<u8>,
    at: usize,
}

/// Returns a reader for the existing log records. `task_dir` is DATA/tasks/ID. Blocks.
pub(crate) fn read(task_dir: &Path, select: &Select) -> Result<Reader> {
    let folder = task_dir.join(FOLDER);
    let mut reader = Reader {
        number: files(&folder).first().copied().unwrap_or(0),
        folder,
        select: select.clone(),
        file: None,
        offset: 0,
        buffer: Vec::new(),
        at: 0,
    };
    if let Some(lines) = select.tail {
        reader.rewind(lines);
    }
    Ok(reader)
}

impl Iterator for Reader {
    type Item = Entry;

    fn next(&mut self) -> Option<Entry> {
        loop {
            match self.record() {
                Some((entry, _)) if self.select.takes(&entry) => return Some(entry),
                Some(_) => {}
                None => {
                    if !self.turn() {
                        return None;
                    }
                }
            }
        }
    }
}

impl Reader {
    /// Returns the next record of the current file and its offset.
    fn record(&mut self) -> Option<(Entry, u64)> {
        loop {
            let left = self.buffer.len() - self.at;
            if let Some((entry, length)) = self.buffer.get(self.at..).and_then(decode) {
                self.at += length;
                return Some((entry, self.offset - left as u64));
            }
            if left >= size(LINE_BYTES_MAX) {
                // There are enough bytes for any record, but none decodes: a power failure left a
                // hole. Scan forward for the next record.
                self.at += 1;
            } else if !self.fill() {
                return None;
            }
        }
    }

    /// Reads more of the current file. Returns false if there is no more data.
    fn fill(&mut self) -> bool {
        if self.file.is_none() {
            self.file = Source::open(&self.folder.join(file_name(self.number))).ok();
        }
        let Some(file) = &mut self.file else {
            return false;
        };
        if matches!(&file, Source::Plain(file) if file.metadata().is_ok_and(|of| of.len() < self.offset))
        {
            // A user truncated it: start again.
            (self.offset, self.at) = (0, self.buffer.len());
        }
        self.buffer.drain(..self.at);
        self.at = 0;
        let old = self.buffer.len();
        self.buffer.resize(old + READ_BYTES, 0);
        let space = self.buffer.get_mut(old..).unwrap_or_default();
        let length = file.read_at(space, self.offset).unwrap_or(0);
        self.buffer.truncate(old + length);
        self.offset += length as u64;
        length > 0
    }

    /// Advances to the next file, if one exists. The current file is then complete, so any
    /// remainder is a torn record and is skipped.
    fn turn(&mut self) -> bool {
        let Some(next) = files(&self.folder).into_iter().find(|n| *n > self.number) else {
            return false;
        };
        // The file may have grown between the last read and the rotation.
        if self.fill() {
            return true;
        }
        self.go_to(next, 0);
        true
    }

    fn go_to(&mut self, number: u64, offset: u64) {
        self.number = number;
        self.file = None;
        self.buffer.clear();
        self.at = 0;
        self.offset = offset;
    }

    /// Seeks to the start of the last `lines` selected lines, searching backwards from the end.
    fn rewind(&mut self, lines: u64) {
        let mut wanted = lines;
        for number in files(&self.folder).into_iter().rev() {
            let Ok(file) = File::open(self.folder.join(file_name(number))) else {
                continue;
            };
            if is_packed(&file) {
                let Err(lines) = self.find_line(number, u64::MAX) else {
                    continue;
                };
                if let Some(skipped) = lines.checked_sub(wanted) {
                    // If no lines are requested, this leaves the reader at the end.
                    if let Ok(start) = self.find_line(number, skipped) {
                        self.go_to(number, start);
                    }
                    return;
                }
                wanted -= lines;
                self.go_to(number, 0);
                continue;
            }
            let mut end = whole(&file);
            self.go_to(number, end);
            while wanted > 0
                && let Some((entry, start)) = before(&file, end)
            {
                // A fragmented line is counted once, at its last fragment.
                if self.select.takes(&entry) && !entry.partial {
                    wanted -= 1;
                    if wanted == 0 {
                        self.go_to(number, self.line_start(&file, start, entry.stderr));
                        return;
                    }
                }
                end = start;
            }
            if wanted == 0 {
                return;
            }
            self.go_to(number, 0);
        }
    }

    /// Returns the offset of the selected line that follows the first `skipped` ones. Scans from
    /// the start, because a compressed file cannot be read backwards.
    ///
    /// # Errors
    /// Returns the number of selected lines if there are no more than `skipped`.
    fn find_line(&mut self, number: u64, skipped: u64) -> Result<u64, u64> {
        self.go_to(number, 0);
        let mut lines = 0;
        let mut begun = [None; 2];
        while let Some((entry, start)) = self.record() {
            let begun = &mut begun[usize::from(entry.stderr)];
            let line = begun.take().unwrap_or(start);
            if entry.partial {
                *begun = Some(line);
            } else if self.select.takes(&entry) {
                if lines == skipped {
                    return Ok(line);
                }
                lines += 1;
            }
        }
        Err(lines)
    }

    /// Returns the offset of the line whose last fragment is at `start`.
    fn line_start(&self, file: &File, start: u64, stderr: bool) -> u64 {
        let (mut at, mut line) = (start, start);
        while let Some((entry, begin)) = before(file, at) {
            if entry.stderr == stderr {
                if !entry.partial {
                    break;
                }
                line = begin;
            }
            at = begin;
            if start - at > LINE_SEARCH_BYTES {
                break;
            }
        }
        line
    }
}

/// Follows a ring; see [`follow`].
struct Follower {
    task_dir: PathBuf,
    reader: Option<Reader>,
    watch: Option<smol::Async<OwnedFd>>,
    ready: VecDeque<Entry>,
    until: Option<i64>,
    /// The log directory exists and has an inotify watch.
    ring_watched: bool,
}

/// Streams existing and new log records. Ends once the container has exited (its exit record
/// exists) and all records are read, or once `until` has passed.
pub(crate) fn follow(
    task_dir: PathBuf,
    select: Select,
) -> impl smol::stream::Stream<Item = Result<Entry>> + Send {
    let follower = Follower {
        until: select.until,
        task_dir: task_dir.clone(),
        reader: None,
        watch: None,
        ready: VecDeque::new(),
        ring_watched: false,
    };
    smol::stream::unfold(Some((follower, select)), async |state| {
        let (mut follower, select) = state?;
        match follower.next(&select).await {
            Ok(Some(entry)) => Some((Ok(entry), Some((follower, select)))),
            Ok(None) => None,
            Err(e) => Some((Err(e), None)),
        }
    })
}

impl Follower {
    async fn next(&mut self, select: &Select) -> Result<Option<Entry>> {
        loop {
            if let Some(entry) = self.ready.pop_front() {
                return Ok(Some(entry));
            }
            if self.reader.is_none() {
                self.watch = Some(watch(&self.task_dir)?);
                self.ring_watched = self.watch_ring();
                let (task_dir, select) = (self.task_dir.clone(), select.clone());
                self.reader =
                    Some(crate::threads::unblock(move || read(&task_dir, &select)).await?);
            }
            // Check for the exit before reading, so that all output written before the exit is
            // read. A removed container no longer has an exit record.
            let ended =
                self.task_dir.join("exit").exists() || !self.task_dir.exists() || self.is_over();
            let Some(mut reader) = self.reader.take() else {
                return Ok(None);
            };
            let (reader, batch) = crate::threads::unblock(move || {
                let batch: VecDeque<Entry> = reader.by_ref().take(BATCH).collect();
                (reader, batch)
            })
            .await;
            self.reader = Some(reader);
            self.ready = batch;
            if !self.ready.is_empty() {
                continue;
            }
            if ended {
                return Ok(None);
            }
            self.wait().await?;
        }
    }

    fn is_over(&self) -> bool {
        let now = || {
            let since = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
            i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
        };
        self.until.is_some_and(|until| now() > until)
    }

    /// Waits for an inotify event, or for at most one second if `until` is set.
    async fn wait(&mut self) -> Result<()> {
        let Some(watch) = &self.watch else {
            return Ok(());
        };
        let mut buffer = [0; 4096];
        let changed = async {
            watch
                .read_with(|fd| Ok(rustix::io::read(fd, &mut buffer)?))
                .await
                .map(drop)
        };
        // A deadline in the request has to be noticed without any output.
        let deadline = async {
            if self.until.is_some() {
                smol::Timer::after(std::time::Duration::from_secs(1)).await;
            } else {
                std::future::pending::<()>().await;
            }
            Ok(())
        };
        smol::future::or(changed, deadline).await?;
        if !self.ring_watched {
            self.ring_watched = self.watch_ring();
        }
        Ok(())
    }

    /// Tries to watch the log directory, which may be created after the follower starts.
    fn watch_ring(&self) -> bool {
        let flags = inotify::WatchFlags::MODIFY | inotify::WatchFlags::CREATE;
        let folder = self.task_dir.join(FOLDER);
        self.watch
            .as_ref()
            .is_some_and(|watch| inotify::add_watch(watch.get_ref(), folder, flags).is_ok())
    }
}

fn watch(task_dir: &Path) -> Result<smol::Async<OwnedFd>> {
    let fd = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)
        .map_err(std::io::Error::from)?;
    let names = inotify::WatchFlags::CREATE | inotify::WatchFlags::MOVED_TO;
    inotify::add_watch(&fd, task_dir, names).map_err(std::io::Error::from)?;
    Ok(smol::Async::new(fd)?)
}

#[cfg(test)]
mod tests {
    use super::super::{Options, Writer, pack};
    use super::*;
    use std::os::unix::fs::FileExt;

    struct Ring(PathBuf);

    impl Drop for Ring {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }

    fn ring(name: &str) -> Ring {
        let dir = std::env::temp_dir().join(format!("skep-logs-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        Ring(dir)
    }

    fn writer(ring: &Ring, max_size: u64, max_file: u32) -> Writer {
        Writer::open(
            &ring.0,
            &Options {
                max_size,
                max_file,
                remote: None,
            },
        )
        .unwrap()
        .unwrap()
    }

    fn select(tail: Option<u64>) -> Select {
        Select {
            stdout: true,
            stderr: true,
            tail,
            ..Select::default()
        }
    }

    fn lines(ring: &Ring, select: &Select) -> Vec<String> {
        let entries = read(&ring.0, select).unwrap();
        entries
            .map(|e| String::from_utf8(e.data).unwrap())
            .collect()
    }

    #[test]
    fn filters_by_stream_time_and_tail() {
        let ring = ring("choose");
        let mut log = writer(&ring, 1000, 2);
        for n in 0..10 {
            log.write(n % 2 == 1, n, format!("line {n}\n").as_bytes())
                .unwrap();
        }
        assert_eq!(lines(&ring, &select(None)).len(), 10);
        assert_eq!(lines(&ring, &select(Some(2))), ["line 8", "line 9"]);
        assert_eq!(lines(&ring, &select(Some(0))), [""; 0]);
        assert_eq!(lines(&ring, &select(Some(99))).len(), 10);
        let mut chosen = select(Some(2));
        chosen.stderr = false;
        assert_eq!(lines(&ring, &chosen), ["line 6", "line 8"]);
        chosen = select(None);
        (chosen.since, chosen.until) = (Some(3), Some(5));
        assert_eq!(lines(&ring, &chosen), ["line 3", "line 4", "line 5"]);
    }

    #[test]
    fn the_ring_is_bounded_and_tails_cross_files() {
        let ring = ring("bound");
        let mut log = writer(&ring, 300, 3);
        for n in 0..100 {
            log.write(false, n, format!("{n}\n").as_bytes()).unwrap();
        }
        let folder = ring.0.join(FOLDER);
        assert_eq!(files(&folder).len(), 3);
        for number in files(&folder) {
            assert!(
                std::fs::metadata(folder.join(file_name(number)))
                    .unwrap()
                    .len()
                    <= 300
            );
        }
        let all = lines(&ring, &select(None));
        assert_eq!(all.last().unwrap(), "99");
        let tail = lines(&ring, &select(Some(20)));
        assert_eq!((tail.len(), tail[0].as_str()), (20, "80"));
    }

    #[test]
    fn long_lines_are_split_as_in_docker_and_count_once_for_tail() {
        let ring = ring("long");
        let mut log = writer(&ring, 1 << 20, 2);
        let long = "x".repeat(40_000);
        // As with a pipe, the chunks do not end at line boundaries.
        for piece in format!("before\n{long}\nafter\nopen")
            .as_bytes()
            .chunks(7_777)
        {
            log.write(false, 1, piece).unwrap();
        }
        log.finish(2).unwrap();
        let entries: Vec<Entry> = read(&ring.0, &select(None)).unwrap().collect();
        let shape: Vec<_> = entries.iter().map(|e| (e.data.len(), e.partial)).collect();
        assert_eq!(
            shape,
            [
                (6, false),
                (16_384, true),
                (16_384, true),
                (7_232, false),
                (5, false),
                (4, false)
            ]
        );
        assert_eq!(lines(&ring, &select(Some(3))).len(), 5);
    }

    #[test]
    fn a_torn_tail_is_skipped_and_written_over() {
        let ring = ring("torn");
        let mut log = writer(&ring, 1 << 20, 2);
        for n in 0..5 {
            log.write(false, n, format!("{n}\n").as_bytes()).unwrap();
        }
        drop(log);
        let path = ring.0.join(FOLDER).join(file_name(0));
        let length = std::fs::metadata(&path).unwrap().len();
        let file = File::options().write(true).open(&path).unwrap();
        file.set_len(length - 3).unwrap();
        assert_eq!(lines(&ring, &select(None)), ["0", "1", "2", "3"]);
        assert_eq!(lines(&ring, &select(Some(1))), ["3"]);
        let mut log = writer(&ring, 1 << 20, 2);
        log.write(false, 9, b"again\n").unwrap();
        assert_eq!(lines(&ring, &select(None)), ["0", "1", "2", "3", "again"]);
    }

    #[test]
    fn reads_records_after_a_hole() {
        let ring = ring("hole");
        let mut log = writer(&ring, 1 << 20, 2);
        for n in 0..2000 {
            log.write(false, n, format!("line {n}\n").as_bytes())
                .unwrap();
        }
        let path = ring.0.join(FOLDER).join(file_name(0));
        let file = File::options().write(true).open(&path).unwrap();
        file.write_all_at(&[0; 1000], 500).unwrap();
        let seen = lines(&ring, &select(None));
        assert!((1950..2000).contains(&seen.len()), "{}", seen.len());
        assert_eq!(seen.first().unwrap(), "line 0");
        assert_eq!(seen.last().unwrap(), "line 1999");

        // The power failure also tore the last record. Only that one is overwritten.
        drop(log);
        let length = file.metadata().unwrap().len();
        file.set_len(length - 3).unwrap();
        let mut log = writer(&ring, 1 << 20, 2);
        log.write(false, 9, b"again\n").unwrap();
        let after = lines(&ring, &select(None));
        assert_eq!(after.len(), seen.len());
        assert_eq!(after[after.len() - 2..], ["line 1998", "again"]);
    }

    #[test]
    fn reader_resumes_after_more_is_written() {
        let ring = ring("more");
        let mut log = writer(&ring, 200, 4);
        log.write(false, 1, b"a\n").unwrap();
        let mut reader = read(&ring.0, &select(None)).unwrap();
        assert_eq!(reader.next().unwrap().data, b"a");
        assert!(reader.next().is_none());
        for n in 0..20 {
            log.write(false, n, format!("{n}\n").as_bytes()).unwrap();
            assert_eq!(reader.next().unwrap().data, n.to_string().as_bytes());
        }
    }

    #[test]
    fn follow_ends_when_the_container_is_removed() {
        use smol::stream::StreamExt;
        let ring = ring("removed");
        writer(&ring, 1000, 2).write(false, 1, b"a\n").unwrap();
        let mut lines = std::pin::pin!(follow(ring.0.clone(), select(None)));
        smol::future::block_on(async {
            assert_eq!(lines.next().await.unwrap().unwrap().data, b"a");
            std::fs::remove_dir_all(&ring.0).unwrap();
            assert!(lines.next().await.is_none());
        });
    }

    #[test]
    fn compressed_files_read_like_plain_ones() {
        let ring = ring("packed");
        let mut log = writer(&ring, 50_000, 6);
        let mut say = |from: i64, to: i64| {
            for n in from..to {
                let long = "x".repeat(if n % 7 == 0 { 20_000 } else { 0 });
                let line = format!("{n} {long}\n");
                log.write(n % 2 == 1, n, line.as_bytes()).unwrap();
            }
        };
        say(0, 100);
        let chosen = |tail, stderr, since| Select {
            stderr,
            since,
            ..select(tail)
        };
        let tails = [None, Some(0), Some(1), Some(20), Some(43), Some(1000)];
        let selects: Vec<Select> = tails
            .into_iter()
            .flat_map(|tail| {
                [
                    (tail, true, None),
                    (tail, false, None),
                    (tail, true, Some(60)),
                ]
            })
            .map(|(tail, stderr, since)| chosen(tail, stderr, since))
            .collect();
        let all = |select: &Select| -> Vec<Entry> { read(&ring.0, select).unwrap().collect() };
        let plain: Vec<_> = selects.iter().map(all).collect();
        let mut reader = read(&ring.0, &select(None)).unwrap();
        let mut seen: Vec<Entry> = reader.by_ref().take(5).collect();

        // Simulate a leftover from a crash.
        let staged = ring.0.join("staged");
        std::fs::write(&staged, "half").unwrap();
        let folder = ring.0.join(FOLDER);
        let numbers = files(&folder);
        for _ in 0..2 {
            assert!(pack([ring.0.as_path()], &staged));
            assert!(!staged.exists());
            assert_eq!(files(&folder), numbers);
        }
        for number in &numbers {
            let file = File::open(folder.join(file_name(*number))).unwrap();
            assert_eq!(is_packed(&file), Some(number) != numbers.last());
        }
        for (select, plain) in selects.iter().zip(&plain) {
            assert!(all(select) == *plain, "{select:?}");
        }

        // The open reader and the writer both continue.
        seen.extend(reader.by_ref());
        assert!(seen == plain[0]);
        say(100, 200);
        assert_eq!(reader.next().unwrap().time, 100);
        assert_eq!(files(&folder).len(), 6);
    }

    #[test]
    fn writer_does_not_truncate_a_compressed_file() {
        let ring = ring("last");
        let mut log = writer(&ring, 100, 3);
        for n in 0..5 {
            log.write(false, n, format!("{n}\n").as_bytes()).unwrap();
        }
        drop(log);
        assert!(pack([ring.0.as_path()], &ring.0.join("staged")));
        std::fs::remove_file(ring.0.join(FOLDER).join(file_name(1))).unwrap();
        assert_eq!(lines(&ring, &select(Some(0))), [""; 0]);
        assert_eq!(lines(&ring, &select(Some(1))), ["3"]);
        let mut log = writer(&ring, 100, 3);
        log.write(false, 9, b"again\n").unwrap();
        assert_eq!(lines(&ring, &select(None)), ["0", "1", "2", "3", "again"]);
    }

    #[test]
    fn failed_compression_is_reported_and_keeps_the_file() {
        let ring = ring("unpacked");
        let mut log = writer(&ring, 100, 3);
        for n in 0..5 {
            log.write(false, n, format!("{n}\n").as_bytes()).unwrap();
        }
        let staged = ring.0.join("staged");
        std::fs::write(&staged, "left by a crash").unwrap();
        // A path below a regular file cannot be created.
        assert!(!pack([ring.0.as_path()], &staged.join("below")));
        assert_eq!(lines(&ring, &select(None)), ["0", "1", "2", "3", "4"]);
        assert!(pack([], &staged));
        assert!(!staged.exists());
    }

    #[test]
    fn zero_max_size_stores_nothing() {
        let ring = ring("none");
        let none = Options {
            max_size: 0,
            max_file: 1,
            ..Options::default()
        };
        assert!(Writer::open(&ring.0, &none).unwrap().is_none());
        assert_eq!(lines(&ring, &select(Some(3))).len(), 0);
    }
}
