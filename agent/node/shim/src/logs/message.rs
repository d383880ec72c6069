//! Formats log lines for syslog (RFC 3164, RFC 5424) and for journald's native protocol, with
//! Docker's fields. No I/O.

use super::gelf::Gelf;
use super::line::Line;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};
use skep_model::WallTime;
use std::fmt::Write as _;

/// The output format of a log line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogFormat {
    Syslog(Syslog),
    /// The journald protocol. Holds the name and value of the fields added to every message.
    Journal(Vec<(String, String)>),
    Gelf(Gelf),
    /// Docker's JSON lines with these attributes. They go to a file, not to a server.
    Json(skep_model::Labels),
}

/// The header fields and format of syslog messages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Syslog {
    /// 0 to 23.
    pub facility: u8,
    #[serde(rename = "dialect")]
    pub format: SyslogFormat,
    pub tag: String,
    pub hostname: String,
    /// The node's offset from UTC, in seconds east.
    pub utc_offset: i32,
    /// Prefixes each message with its length (octet counting), as RFC 5425 requires over TLS.
    #[serde(rename = "is_counted")]
    pub octet_counting: bool,
}

/// Docker's `syslog-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyslogFormat {
    /// Omits the hostname, as is usual for messages to the local syslog daemon.
    Local,
    Rfc3164,
    Rfc5424,
    Rfc5424Micro,
}

impl LogFormat {
    /// Returns the messages to send for a line. As in Docker, only journald gets empty lines.
    pub(super) fn messages(&self, line: &Line<'_>) -> Vec<Vec<u8>> {
        match self {
            Self::Journal(fields) => vec![journald_message(fields, line)],
            _ if line.data.is_empty() => Vec::new(),
            Self::Syslog(syslog) => vec![syslog.message(line)],
            Self::Gelf(gelf) => gelf.messages(line),
            Self::Json(_) => Vec::new(),
        }
    }
}

impl Syslog {
    fn message(&self, line: &Line<'_>) -> Vec<u8> {
        let severity = line.severity();
        let priority = self.facility * 8 + severity;
        // A tag may come from a label. It must not end the message, or a field.
        let has_fields = matches!(
            self.format,
            SyslogFormat::Rfc5424 | SyslogFormat::Rfc5424Micro
        );
        let tag = self
            .tag
            .replace(|c: char| c.is_control() || has_fields && c == ' ', "_");
        let host = self.hostname.replace(char::is_control, "_");
        let pid = std::process::id();
        let offset = Offset::from_seconds(self.utc_offset).unwrap_or(Offset::UTC);
        let time = WallTime(line.time).timestamp();
        let rfc3164_time = || offset.to_datetime(time).strftime("%b %e %T");
        let head = match self.format {
            SyslogFormat::Local => format!("<{priority}>{} {tag}[{pid}]: ", rfc3164_time()),
            SyslogFormat::Rfc3164 => {
                format!("<{priority}>{} {host} {tag}[{pid}]: ", rfc3164_time())
            }
            SyslogFormat::Rfc5424 | SyslogFormat::Rfc5424Micro => {
                let digits = match self.format {
                    SyslogFormat::Rfc5424 => 0,
                    _ => 6,
                };
                let time = if offset.is_zero() {
                    format!("{time:.digits$}")
                } else {
                    format!("{:.digits$}", time.display_with_offset(offset))
                };
                format!("<{priority}>1 {time} {host} {tag} {pid} {tag} - ")
            }
        };
        let mut message = head.into_bytes();
        message.extend(line.data);
        message.push(b'\n');
        if self.octet_counting {
            let mut counted = format!("{} ", message.len()).into_bytes();
            counted.append(&mut message);
            return counted;
        }
        message
    }
}

fn journald_message(fields: &[(String, String)], line: &Line<'_>) -> Vec<u8> {
    let mut message = Vec::with_capacity(line.data.len() + 512);
    append_field(&mut message, "MESSAGE", line.data);
    let severity = line.severity();
    let mut metadata = format!("PRIORITY={severity}\n");
    let time = WallTime(line.time);
    // Writing to a `String` never fails.
    let _ = write!(
        metadata,
        "SYSLOG_TIMESTAMP={time}\nCONTAINER_LOG_ORDINAL={}\n",
        line.number
    );
    if let Some(fragment) = line.fragment {
        let _ = write!(
            metadata,
            "CONTAINER_PARTIAL_ID={:016x}\nCONTAINER_PARTIAL_ORDINAL={}\nCONTAINER_PARTIAL_LAST={}\n",
            fragment.first, fragment.ordinal, fragment.is_last
        );
        if !fragment.is_last {
            metadata.push_str("CONTAINER_PARTIAL_MESSAGE=true\n");
        }
    }
    message.extend(metadata.as_bytes());
    for (name, value) in fields {
        append_field(&mut message, name, value.as_bytes());
    }
    message
}

/// Appends `NAME=value`, or the length-prefixed form if the value contains a newline.
fn append_field(message: &mut Vec<u8>, name: &str, value: &[u8]) {
    message.extend(name.as_bytes());
    if value.contains(&b'\n') {
        message.push(b'\n');
        message.extend((value.len() as u64).to_le_bytes());
    } else {
        message.push(b'=');
    }
    message.extend(value);
    message.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::line::Fragment;

    const TIME: i64 = 1_699_135_200_123_456_789;

    fn line(data: &[u8]) -> Line<'_> {
        Line {
            time: TIME,
            stderr: true,
            number: 7,
            fragment: None,
            data,
        }
    }

    #[test]
    fn tag_cannot_inject_a_message_or_field() {
        let syslog = Syslog {
            facility: 16,
            format: SyslogFormat::Rfc5424,
            tag: "web 1\n<0>forged".into(),
            hostname: "pi".into(),
            utc_offset: 0,
            octet_counting: false,
        };
        let message = String::from_utf8(syslog.message(&line(b"hi"))).unwrap();
        assert_eq!(message.lines().count(), 1);
        assert_eq!(message.split(' ').nth(3), Some("web_1_<0>forged"));
    }

    #[test]
    fn formats_each_syslog_format() {
        let pid = std::process::id();
        let render = |syslog_format, utc_offset| {
            let syslog = Syslog {
                facility: 16,
                format: syslog_format,
                tag: "web".into(),
                hostname: "pi".into(),
                utc_offset,
                octet_counting: false,
            };
            String::from_utf8(
                LogFormat::Syslog(syslog)
                    .messages(&line(b"hi"))
                    .pop()
                    .unwrap(),
            )
            .unwrap()
        };
        for (syslog_format, offset, expected) in [
            (
                SyslogFormat::Local,
                0,
                format!("<131>Nov  4 22:00:00 web[{pid}]: hi\n"),
            ),
            (
                SyslogFormat::Rfc3164,
                7200,
                format!("<131>Nov  5 00:00:00 pi web[{pid}]: hi\n"),
            ),
            (
                SyslogFormat::Rfc5424,
                0,
                format!("<131>1 2023-11-04T22:00:00Z pi web {pid} web - hi\n"),
            ),
            (
                SyslogFormat::Rfc5424Micro,
                -5400,
                format!("<131>1 2023-11-04T20:30:00.123456-01:30 pi web {pid} web - hi\n"),
            ),
        ] {
            assert_eq!(render(syslog_format, offset), expected);
        }
    }

    #[test]
    fn octet_counting_prefixes_the_message_length() {
        let mut syslog = Syslog {
            facility: 1,
            format: SyslogFormat::Rfc5424,
            tag: "web".into(),
            hostname: "pi".into(),
            utc_offset: 0,
            octet_counting: false,
        };
        let plain = syslog.message(&line(b"hi"));
        syslog.octet_counting = true;
        let expected = [format!("{} ", plain.len()).as_bytes(), &plain].concat();
        assert_eq!(syslog.message(&line(b"hi")), expected);
    }

    #[test]
    fn journald_message_contains_all_fields() {
        let log_format = LogFormat::Journal(vec![
            ("CONTAINER_NAME".into(), "web".into()),
            ("NOTE".into(), "a\nb".into()),
        ]);
        let mut input = line(b"hi");
        input.fragment = Some(Fragment {
            first: 6,
            ordinal: 2,
            is_last: true,
        });
        let message = log_format.messages(&input).pop().unwrap();
        let expected = b"MESSAGE=hi\nPRIORITY=3\nSYSLOG_TIMESTAMP=2023-11-04T22:00:00.123456789Z\n\
            CONTAINER_LOG_ORDINAL=7\nCONTAINER_PARTIAL_ID=0000000000000006\n\
            CONTAINER_PARTIAL_ORDINAL=2\nCONTAINER_PARTIAL_LAST=true\nCONTAINER_NAME=web\n\
            NOTE\n\x03\0\0\0\0\0\0\0a\nb\n";
        assert_eq!(message, expected);
    }
}
