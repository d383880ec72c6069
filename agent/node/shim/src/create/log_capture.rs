//! Captures libcontainer's log to improve its error messages. Its errors name the failed operation,
//! but only its log names the mount, sysctl, device or limit.
//!
//! libcontainer logs through `tracing`, which falls back to `log` because we install no subscriber
//! (quinn's `log` feature enables this). Most lines come from processes that libcontainer forks, so
//! a socket pair carries them back.

use log::{LevelFilter, Log, Metadata, Record};
use std::os::unix::net::UnixDatagram;

/// Maximum number of bytes kept of a log line.
const LINE_BYTES_MAX: usize = 2048;

/// The errnos that creating a container commonly ends in, by libcontainer's name for them.
const ERRNOS: [(&str, i32); 9] = [
    ("EACCES", libc::EACCES),
    ("EBUSY", libc::EBUSY),
    ("EEXIST", libc::EEXIST),
    ("EINVAL", libc::EINVAL),
    ("ENOENT", libc::ENOENT),
    ("ENOSPC", libc::ENOSPC),
    ("ENOTDIR", libc::ENOTDIR),
    ("EPERM", libc::EPERM),
    ("EROFS", libc::EROFS),
];

struct Logger {
    socket: UnixDatagram,
}

impl Log for Logger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("libcontainer")
    }

    fn log(&self, record: &Record<'_>) {
        if self.enabled(record.metadata()) {
            // Only the first line is used, so later ones may be dropped.
            let _ = self.socket.send(record.args().to_string().as_bytes());
        }
    }

    fn flush(&self) {}
}

/// The receiving end of the captured log.
pub(super) struct CapturedLog {
    socket: Option<UnixDatagram>,
}

/// Starts capturing the log of this process and of its future children.
pub(super) fn start() -> CapturedLog {
    let Ok((receiver, sender)) = UnixDatagram::pair() else {
        return CapturedLog { socket: None };
    };
    let _ = receiver.set_nonblocking(true);
    let _ = sender.set_nonblocking(true);
    // The leak is short-lived: this process exits once the container runs.
    let _ = log::set_logger(Box::leak(Box::new(Logger { socket: sender })));
    log::set_max_level(LevelFilter::Error);
    CapturedLog {
        socket: Some(receiver),
    }
}

impl CapturedLog {
    /// Appends the first logged line, which is the root cause, to the error text.
    pub(super) fn explain(&self, error: String) -> String {
        let mut line = [0; LINE_BYTES_MAX];
        let length = self
            .socket
            .as_ref()
            .and_then(|receiver| receiver.recv(&mut line).ok());
        let line = line.get(..length.unwrap_or(0)).unwrap_or_default();
        append_cause(
            strip_debug(&error),
            &strip_debug(&String::from_utf8_lossy(line)),
        )
    }
}

/// Removes Rust's debug output. A mount becomes its destination and options, another
/// structure its first string, and `e=ENOENT` the errno's text.
fn strip_debug(text: &str) -> String {
    let mut flat = String::new();
    let mut rest = text;
    while let Some((before, inside)) = rest.split_once(" { ") {
        let mut depth = 1;
        let end = inside.find(|c| {
            depth += i32::from(c == '{') - i32::from(c == '}');
            depth == 0
        });
        let (fields, after) = inside.split_at(end.unwrap_or(inside.len()));
        flat += before.trim_end_matches(|c: char| c.is_ascii_alphanumeric());
        flat += fields.split('"').nth(1).unwrap_or_default();
        let options = fields.split_once("options: Some([");
        if let Some((options, _)) = options.and_then(|(_, list)| list.split_once(']')) {
            flat += &format!(" with options {}", options.replace(['"', ' '], ""));
        }
        rest = after.get(1..).unwrap_or_default();
    }
    flat += rest;
    let words = flat.split(' ').map(|word| {
        let value = word.split_once('=').map_or("", |(_, value)| value);
        let named = ERRNOS.iter().find(|(name, _)| value.contains(name));
        let text =
            |errno: i32| crate::failure::os_error_text(&std::io::Error::from_raw_os_error(errno));
        named.map_or_else(
            || word.to_owned(),
            |(_, errno)| format!("({})", text(*errno)),
        )
    });
    words.collect::<Vec<_>>().join(" ")
}

/// Appends to `error` the part of `line` that does not repeat it.
fn append_cause(error: String, line: &str) -> String {
    // libcontainer logs these before every error, so they name no object.
    const SUMMARIES: [&str; 2] = [
        "failed to initialize container process",
        "failed to run intermediate process",
    ];
    if error.contains(line) || SUMMARIES.iter().any(|summary| line.starts_with(summary)) {
        return error;
    }
    match line.split_once(": ") {
        Some((operation, cause)) if format!(": {error}: ").contains(&format!(": {cause}: ")) => {
            format!("{operation}: {error}")
        }
        _ => format!("{error}: {line}"),
    }
}

#[cfg(test)]
mod tests {
    use super::append_cause;

    #[test]
    fn plain_removes_rust_debug_output() {
        let line = r#"failed to mount Mount { destination: "/c", o: Some(X { a: 1 }) }: bad"#;
        assert_eq!(super::strip_debug(line), "failed to mount /c: bad");
        let plain = super::strip_debug("failed to chdir e=Nix(EACCES)");
        assert_eq!(plain, "failed to chdir (permission denied)");
    }

    #[test]
    fn a_log_line_that_repeats_the_error_is_omitted() {
        let error = || "exec failed: no such thing".to_owned();
        assert_eq!(append_cause(error(), ""), error());
        assert_eq!(
            append_cause(
                error(),
                "failed to initialize container process: no such thing"
            ),
            error()
        );
        let named = append_cause(error(), "failed to set a=b: no such thing");
        assert_eq!(named, "failed to set a=b: exec failed: no such thing");
        let more = append_cause(error(), "failed to set a=b: no");
        assert_eq!(more, "exec failed: no such thing: failed to set a=b: no");
    }
}
