//! The agent's logger. It writes each record to standard error as one line in a single write, so
//! that output from different threads never interleaves. It buffers nothing. Lines for the systemd
//! journal have a priority prefix and no timestamp, because the journal adds its own. A copy
//! goes to `skep_base::log_ring`.

use log::{Level, LevelFilter, Log, Metadata, Record};
use skep_model::WallTime;
use skep_model::secrecy;
use std::io::Write;
use std::time::{SystemTime, UNIX_EPOCH};

struct StderrLogger {
    is_journal: bool,
}

impl Log for StderrLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.level() <= log::max_level()
    }

    fn log(&self, record: &Record<'_>) {
        // Below warning level, show records from dependencies only when tracing.
        let ours = record.target().starts_with("skep");
        if !ours && record.level() > Level::Warn && log::max_level() < LevelFilter::Trace {
            return;
        }
        let line = format_line(now(), record);
        skep_base::log_ring::LOG.push(&line);
        let line = if self.is_journal {
            journal_line(record)
        } else {
            line
        };
        // A failure to write to stderr cannot be reported anywhere.
        let _ = std::io::stderr().lock().write_all(line.as_bytes());
    }

    fn flush(&self) {}
}

fn now() -> WallTime {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    WallTime(since.map_or(0, |since| {
        i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
    }))
}

/// Formats a record as `2026-01-02T03:04:05.678Z WARN executor: message`.
fn format_line(at: WallTime, record: &Record<'_>) -> String {
    let at = at.to_string();
    let millis = at.get(..23).unwrap_or(&at);
    format!(
        "{millis}Z {:<5} {}\n",
        record.level(),
        format_message(record)
    )
}

/// Formats a record as `<4>executor: message`, with the syslog priority as in sd-daemon(3).
fn journal_line(record: &Record<'_>) -> String {
    let priority = match record.level() {
        Level::Error => 3,
        Level::Warn => 4,
        Level::Info => 6,
        Level::Debug | Level::Trace => 7,
    };
    format!("<{priority}>{}\n", format_message(record))
}

fn format_message(record: &Record<'_>) -> String {
    let target = record.target();
    let short = target
        .strip_prefix("skep::")
        .or(target.strip_prefix("skep_"));
    let target = short.unwrap_or(target);
    let text = record.args().to_string().replace('\n', " | ");
    format!("{target}: {}", secrecy::hide(&text))
}

/// Returns whether standard error is connected to the systemd journal.
fn is_journal() -> bool {
    let expected = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    let stream = rustix::fs::fstat(std::io::stderr());
    stream.is_ok_and(|stream| expected == format!("{}:{}", stream.st_dev, stream.st_ino))
}

/// Installs the logger with `level` as the maximum level. Later calls only change the level.
pub(crate) fn install(level: LevelFilter) {
    static PLAIN: StderrLogger = StderrLogger { is_journal: false };
    static JOURNAL: StderrLogger = StderrLogger { is_journal: true };
    let logger = if is_journal() { &JOURNAL } else { &PLAIN };
    // This fails only if the same logger is already installed.
    let _ = log::set_logger(logger);
    log::set_max_level(level);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_multi_line_record_is_logged_as_one_line() {
        let at = WallTime(1_700_000_000_123_456_789);
        let text = format_line(
            at,
            &Record::builder()
                .level(Level::Warn)
                .target("skep_executor::start")
                .args(format_args!("two\nlines"))
                .build(),
        );
        assert_eq!(
            text,
            "2023-11-14T22:13:20.123Z WARN  executor::start: two | lines\n"
        );
    }

    #[test]
    fn journal_lines_have_a_priority_and_no_timestamp() {
        let text = journal_line(
            &Record::builder()
                .level(Level::Warn)
                .target("skep::executor::start")
                .args(format_args!("two\nlines"))
                .build(),
        );
        assert_eq!(text, "<4>executor::start: two | lines\n");
    }
}
