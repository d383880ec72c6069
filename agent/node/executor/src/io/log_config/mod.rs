//! Parses a container's log options: the size of the local log ring, the attributes of each line,
//! and the log server that also receives the lines. Drivers, options and error messages match
//! Docker's.

mod gelf;
pub(super) mod servers;
pub(super) mod shippers;

use crate::container::record::Record;
use regex::Regex;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use skep_base::error::{Error, Result};
use skep_model::{Labels, LogConfig};
use skep_shim::logs::{
    ClientTlsOptions, LogAddress, LogFormat, LogForwarding, Options, Syslog, SyslogFormat,
};
use skep_templates::golang::{Docker, Template};
use skep_templates::json::Value;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Bytes buffered for a log server before the container's writes block.
const BLOCKING_BUFFER_BYTES: usize = 64 << 10;
/// Docker's default for `max-buffer-size`, the buffer size in non-blocking mode, in bytes.
const BUFFER_BYTES: usize = 1 << 20;
/// Upper limit for `max-buffer-size`, in bytes, which keeps the shim small.
const BUFFER_BYTES_MAX: u64 = 64 << 20;
/// Timeout for connecting to a log server when a container starts.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The socket of the systemd journal.
const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";
/// Candidate sockets of the local syslog. The first one that accepts a connection is used.
const SYSLOG_SOCKETS: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];
const SYSLOG_PORT: u16 = 514;
/// The syslog facility for system daemons.
const FACILITY_DAEMON: u8 = 3;
/// Fallback path if the host has no CA bundle, so that the error names a missing file.
const DEFAULT_CA_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
/// Syslog facility names, indexed by number.
const FACILITIES: [&str; 24] = [
    "kern", "user", "mail", "daemon", "auth", "syslog", "lpr", "news", "uucp", "cron", "authpriv",
    "ftp", "", "", "", "", "local0", "local1", "local2", "local3", "local4", "local5", "local6",
    "local7",
];

const RING_OPTIONS: &[&str] = &["max-file", "max-size", "compress"];
const ATTRIBUTE_OPTIONS: &[&str] = &["labels", "labels-regex", "env", "env-regex", "tag"];
/// Options for the local copy that remote drivers keep so that logs can be read.
const CACHE_OPTIONS: &[&str] = &[
    "cache-disabled",
    "cache-max-size",
    "cache-max-file",
    "cache-compress",
];
const SYSLOG_OPTIONS: &[&str] = &[
    "syslog-address",
    "syslog-facility",
    "syslog-format",
    "syslog-tls-ca-cert",
    "syslog-tls-cert",
    "syslog-tls-key",
    "syslog-tls-skip-verify",
];

/// Validates the options and returns the size limits of the local ring. Contacts no server.
pub(crate) fn ring_options(config: &LogConfig) -> Result<Options> {
    let kind = match config.kind.as_str() {
        "" => "json-file",
        kind => kind,
    };
    let known: &[&[&str]] = match kind {
        "json-file" => &[RING_OPTIONS, ATTRIBUTE_OPTIONS],
        "local" => &[RING_OPTIONS],
        "journald" => &[ATTRIBUTE_OPTIONS, CACHE_OPTIONS],
        "syslog" => &[ATTRIBUTE_OPTIONS, CACHE_OPTIONS, SYSLOG_OPTIONS],
        "gelf" => &[ATTRIBUTE_OPTIONS, CACHE_OPTIONS, gelf::OPTIONS],
        "none" => {
            return Ok(Options {
                max_size: 0,
                ..Options::default()
            });
        }
        other => return Err(skep_backend::unknown_log_driver(other)),
    };
    parse_buffer(&config.config)?;
    let mode_options = ["mode", "max-buffer-size"];
    let is_known =
        |key: &str| mode_options.contains(&key) || known.iter().any(|item| item.contains(&key));
    if let Some(key) = config.config.keys().find(|key| !is_known(key)) {
        return Err(Error::invalid(match kind {
            "local" => format!("unknown log opt '{key}' for log driver local"),
            kind => format!("unknown log opt '{key}' for {kind} log driver"),
        }));
    }
    if kind == "syslog" {
        parse_address(&config.config)?;
        parse_facility(&config.config)?;
        parse_syslog_format(&config.config)?;
    }
    if kind == "gelf" {
        gelf::Settings::parse(&config.config)?;
    }
    parse_sizes(&config.config)
}

/// Returns whether the logs are kept locally and can be read.
pub(super) fn is_readable(config: &LogConfig) -> bool {
    config.kind != "none" && !is_uncached(&config.config)
}

/// Returns whether rotated log files are compressed. This is opt-in, even for drivers where Docker
/// enables it by default, because it writes each line twice and wears SD cards.
pub(super) fn is_compressed(config: &LogConfig) -> bool {
    let key = match config.kind.as_str() {
        "" | "json-file" | "local" => "compress",
        _ => "cache-compress",
    };
    let value = config.config.get(key).map(String::as_str);
    matches!(value, Some("1" | "t" | "T" | "true" | "TRUE" | "True"))
}

fn is_uncached(options: &Labels) -> bool {
    options.get("cache-disabled").is_some_and(|is| is == "true")
}

fn parse_sizes(options: &Labels) -> Result<Options> {
    let mut ring = Options::default();
    for (key, value) in options {
        let invalid = || Error::invalid(format!("invalid value for {key}: {value}"));
        match key.as_str() {
            "max-size" if value == "-1" => {}
            "max-size" | "cache-max-size" => {
                ring.max_size = parse_size(value)
                    .filter(|bytes| *bytes > 0)
                    .ok_or_else(invalid)?;
            }
            "max-file" | "cache-max-file" => {
                ring.max_file = value.parse().ok().filter(|n| *n > 0).ok_or_else(invalid)?;
            }
            _ => {}
        }
    }
    if is_uncached(options) {
        ring.max_size = 0;
    }
    Ok(ring)
}

/// Returns the buffer size in bytes, and whether the container blocks when the buffer is full.
fn parse_buffer(options: &Labels) -> Result<(usize, bool)> {
    let blocks = match options.get("mode").map_or("", String::as_str) {
        "" | "blocking" => true,
        "non-blocking" => false,
        other => {
            let message = format!("logger: logging mode not supported: {other}");
            return Err(Error::invalid(message));
        }
    };
    let Some(text) = options.get("max-buffer-size") else {
        return Ok((
            if blocks {
                BLOCKING_BUFFER_BYTES
            } else {
                BUFFER_BYTES
            },
            blocks,
        ));
    };
    if blocks {
        return Err(Error::invalid(
            "logger: max-buffer-size option is only supported with 'mode=non-blocking'",
        ));
    }
    let bytes = parse_size(text).ok_or_else(|| {
        Error::invalid(format!(
            "error parsing option max-buffer-size: invalid size: '{text}'"
        ))
    })?;
    Ok((bytes.min(BUFFER_BYTES_MAX) as usize, false))
}

/// The log options of a container that is about to start.
struct Opened {
    options: Options,
    /// Set if the log server did not answer.
    failure: Option<Unreachable>,
}

/// A log server that did not answer.
#[derive(Clone, Debug)]
struct Unreachable {
    /// In Docker's words.
    reason: String,
    /// Where a shim can go on trying. `None` if the server's name did not resolve, or if the type
    /// of its Unix socket is unknown.
    address: Option<Box<LogAddress>>,
}

impl Unreachable {
    fn without_address(reason: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            address: None,
        }
    }
}

fn driver_error(reason: &str) -> Error {
    Error::internal(format!("failed to initialize logging driver: {reason}"))
}

/// Reads a container's log options, and looks for its log server. Blocks while it resolves names
/// and connects to the server.
fn open(record: &Record, json_log: Option<PathBuf>) -> Result<Opened> {
    let config = &record.create.host.log_config;
    let mut options = ring_options(config)?;
    let kind = config.kind.as_str();
    if json_log.is_none() && !matches!(kind, "journald" | "syslog" | "gelf") {
        return Ok(Opened {
            options,
            failure: None,
        });
    }
    let tag = render_tag(record, "{{.ID}}").map_err(|reason| driver_error(&reason))?;
    let (reached, format) = match (kind, json_log) {
        (_, Some(path)) => (
            Ok(LogAddress::File(path)),
            LogFormat::Json(attributes(record)),
        ),
        ("gelf", _) => {
            let settings = gelf::Settings::parse(&config.config)?;
            (settings.connect(), settings.format(record, tag))
        }
        ("journald", _) => (
            connect_journal(),
            LogFormat::Journal(journal_fields(record, &tag)),
        ),
        _ => {
            let address = parse_address(&config.config)?;
            let dialect = parse_syslog_format(&config.config)?;
            let supports_framing =
                matches!(dialect, SyslogFormat::Rfc5424 | SyslogFormat::Rfc5424Micro);
            let syslog = Syslog {
                facility: parse_facility(&config.config)?,
                format: dialect,
                tag,
                hostname: hostname(),
                utc_offset: utc_offset(),
                octet_counting: supports_framing && matches!(address, Address::Tls(_)),
            };
            (address.connect(&config.config), LogFormat::Syslog(syslog))
        }
    };
    let address = match &reached {
        Ok(address) => Some(address.clone()),
        Err(failure) => failure.address.as_deref().cloned(),
    };
    let (queue_bytes_max, is_blocking) = parse_buffer(&config.config)?;
    options.remote = address.map(|address| LogForwarding {
        address,
        format,
        queue_bytes_max,
        is_blocking,
    });
    Ok(Opened {
        options,
        failure: reached.err(),
    })
}

fn hostname() -> String {
    let kernel = rustix::system::uname();
    kernel.nodename().to_string_lossy().into_owned()
}

/// Returns the local time zone's current offset from UTC, in seconds.
fn utc_offset() -> i32 {
    // The type is inferred because `time_t` is about to change for musl.
    let seconds = crate::time::now().seconds() as _;
    // SAFETY: all-zero is a valid `tm`: integers and a null name.
    let mut tm: libc::tm = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers are to live values of the right type.
    let result = unsafe { libc::localtime_r(&seconds, &mut tm) };
    if result.is_null() {
        0
    } else {
        tm.tm_gmtoff as i32
    }
}

fn connect_journal() -> Result<LogAddress, Unreachable> {
    let reached = UnixDatagram::unbound().and_then(|socket| socket.connect(JOURNAL_SOCKET));
    match reached {
        Ok(()) => Ok(LogAddress::Datagram(JOURNAL_SOCKET.into())),
        Err(_) => Err(Unreachable::without_address(
            "journald is not enabled on this host",
        )),
    }
}

/// Returns the journal fields that Docker sets for a container.
fn journal_fields(record: &Record, tag: &str) -> Vec<(String, String)> {
    let id = record.id.as_str();
    let own = [
        ("CONTAINER_ID", short_id(id)),
        ("CONTAINER_ID_FULL", id),
        ("CONTAINER_NAME", record.shown_name()),
        ("CONTAINER_TAG", tag),
        ("IMAGE_NAME", &record.create.config.image),
        ("SYSLOG_IDENTIFIER", tag),
    ];
    let own = own.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let mut fields = Labels::from(own);
    for (key, value) in selected_attributes(record) {
        let name: String = key
            .chars()
            .map(|c| match c.to_ascii_uppercase() {
                c @ ('A'..='Z' | '0'..='9') => c,
                _ => '_',
            })
            .collect();
        fields.insert(name.trim_start_matches('_').to_owned(), value);
    }
    fields
        .into_iter()
        .filter(|(name, _)| !name.is_empty())
        .collect()
}

/// A parsed log server address.
#[derive(Debug, PartialEq)]
enum Address {
    /// The host's local syslog.
    Local,
    Unix(PathBuf),
    /// `HOST:PORT`, and true for TCP or false for UDP.
    Net(String, bool),
    /// `HOST:PORT`, over TCP with TLS.
    Tls(String),
}

fn parse_address(options: &Labels) -> Result<Address> {
    let text = options.get("syslog-address").map_or("", String::as_str);
    if text.is_empty() {
        return Ok(Address::Local);
    }
    let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
    match scheme {
        "unix" | "unixgram" => {
            if Path::new(rest).exists() {
                Ok(Address::Unix(rest.into()))
            } else {
                Err(Error::invalid(format!(
                    "stat {rest}: no such file or directory"
                )))
            }
        }
        "tcp" | "udp" | "tcp+tls" => {
            let host = rest.split('/').next().unwrap_or_default();
            let has_port = host.rsplit_once(':').is_some_and(|(host, port)| {
                !port.contains(']') && (!host.contains(':') || host.ends_with(']'))
            });
            let host = if has_port {
                host.to_owned()
            } else {
                format!("{host}:{SYSLOG_PORT}")
            };
            Ok(match scheme {
                "tcp+tls" => Address::Tls(host),
                scheme => Address::Net(host, scheme == "tcp"),
            })
        }
        scheme => Err(Error::invalid(format!("unsupported scheme: '{scheme}'"))),
    }
}

impl Address {
    /// Resolves the address and, except for UDP, checks that a server accepts connections.
    fn connect(&self, options: &Labels) -> Result<LogAddress, Unreachable> {
        match self {
            Self::Local => {
                let mut sockets = SYSLOG_SOCKETS.iter().map(Path::new);
                let found = sockets.find_map(|path| connect_unix(path).ok());
                found.ok_or_else(|| Unreachable::without_address("Unix syslog delivery error"))
            }
            Self::Unix(path) => connect_unix(path).map_err(|error| {
                let cause = go_error_text(&error);
                Unreachable::without_address(format!("dial unix {}: {cause}", path.display()))
            }),
            Self::Net(host, false) => resolve("udp", host).map(LogAddress::Udp),
            Self::Net(host, true) => {
                let addr = resolve("tcp", host)?;
                match TcpStream::connect_timeout(&addr, DIAL_TIMEOUT) {
                    Ok(_) => Ok(LogAddress::Tcp(addr)),
                    Err(error) => Err(Unreachable {
                        reason: format!("dial tcp {host}: {}", go_error_text(&error)),
                        address: Some(Box::new(LogAddress::Tcp(addr))),
                    }),
                }
            }
            Self::Tls(host) => {
                let addr = resolve("tcp", host)?;
                let trust = tls_settings(host, options);
                let Err(error) = trust.check(addr, DIAL_TIMEOUT) else {
                    return Ok(LogAddress::Tls(addr, trust));
                };
                let cause = match error.raw_os_error() {
                    Some(_) => go_error_text(&error),
                    None => format!("tls: {error}"),
                };
                // The shim verifies the server again on each connection.
                Err(Unreachable {
                    reason: format!("dial tcp {host}: {cause}"),
                    address: Some(Box::new(LogAddress::Tls(addr, trust))),
                })
            }
        }
    }
}

fn resolve(kind: &str, host: &str) -> Result<SocketAddr, Unreachable> {
    let failed = |cause: &str| Unreachable::without_address(format!("dial {kind} {host}: {cause}"));
    let found = skep_base::resolver::resolve_address(host);
    let found = found.map_err(|error| failed(&go_error_text(&error)))?;
    let addr = found.first().copied();
    addr.ok_or_else(|| failed("no such host"))
}

/// Builds the TLS settings from the options. Without a CA option, the host's CA bundle is used.
fn tls_settings(host: &str, options: &Labels) -> ClientTlsOptions {
    let file = |name: &str| {
        let path = options.get(name).filter(|path| !path.is_empty());
        path.map(PathBuf::from)
    };
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    let ca_file = || file("syslog-tls-ca-cert").or_else(skep_http::system_ca_bundle);
    let cert = file("syslog-tls-cert");
    let key = file("syslog-tls-key");
    ClientTlsOptions {
        name: name.trim_matches(['[', ']']).to_owned(),
        // As in Docker, the option's presence disables verification, whatever its value.
        ca: if options.contains_key("syslog-tls-skip-verify") {
            None
        } else {
            Some(ca_file().unwrap_or_else(|| DEFAULT_CA_BUNDLE.into()))
        },
        client_cert: (cert.is_some() || key.is_some())
            .then(|| (cert.unwrap_or_default(), key.unwrap_or_default())),
    }
}

fn connect_unix(path: &Path) -> io::Result<LogAddress> {
    let datagrams = UnixDatagram::unbound().and_then(|socket| socket.connect(path));
    if datagrams.is_ok() {
        return Ok(LogAddress::Datagram(path.to_owned()));
    }
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    match net::connect(&socket, &SocketAddrUnix::new(path)?) {
        // `EAGAIN` means a full backlog. The server exists but may never accept, so do not wait.
        Ok(()) | Err(Errno::AGAIN) => Ok(LogAddress::Stream(path.to_owned())),
        Err(error) => Err(error.into()),
    }
}

/// Formats an error as Go does: in lower case and without the error number.
fn go_error_text(error: &io::Error) -> String {
    let text = error.to_string().to_lowercase();
    let end = text.find(" (os error").unwrap_or(text.len());
    format!("connect: {}", &text[..end])
}

fn parse_facility(options: &Labels) -> Result<u8> {
    let Some(name) = options
        .get("syslog-facility")
        .filter(|name| !name.is_empty())
    else {
        return Ok(FACILITY_DAEMON);
    };
    let named = FACILITIES.iter().position(|known| known == name);
    let number = named.or_else(|| name.parse().ok().filter(|n| *n < FACILITIES.len()));
    let number = number.and_then(|number| u8::try_from(number).ok());
    number.ok_or_else(|| Error::invalid("invalid syslog facility"))
}

fn parse_syslog_format(options: &Labels) -> Result<SyslogFormat> {
    match options.get("syslog-format").map_or("", String::as_str) {
        "" => Ok(SyslogFormat::Local),
        "rfc3164" => Ok(SyslogFormat::Rfc3164),
        "rfc5424" => Ok(SyslogFormat::Rfc5424),
        "rfc5424micro" => Ok(SyslogFormat::Rfc5424Micro),
        _ => Err(Error::invalid("invalid syslog format")),
    }
}

fn short_id(id: &str) -> &str {
    id.get(..12).unwrap_or(id)
}

/// Expands the `tag` option's template, or `default` if the option is not set.
fn render_tag(record: &Record, default: &str) -> Result<String, String> {
    let config = &record.create.config;
    let image = record.image_id.trim_start_matches("sha256:");
    let name = format!("/{}", record.shown_name());
    let argv = std::iter::once(&record.path).chain(&record.args);
    let command = argv.map(String::as_str).collect::<Vec<_>>().join(" ");
    let mut data = Value::default();
    for (field, value) in [
        ("ID", short_id(record.id.as_str())),
        ("FullID", record.id.as_str()),
        ("ContainerID", record.id.as_str()),
        ("Name", record.shown_name()),
        ("ContainerName", name.as_str()),
        ("ImageID", short_id(image)),
        ("ImageFullID", record.image_id.as_str()),
        ("ContainerImageID", record.image_id.as_str()),
        ("ImageName", config.image.as_str()),
        ("ContainerImageName", config.image.as_str()),
        ("Command", command.as_str()),
        ("DaemonName", "docker"),
    ] {
        data.set(field, value);
    }
    let labels = config.labels.iter();
    let labels = labels.map(|(name, value)| (name.clone(), value.as_str().into()));
    data.set("ContainerLabels", Value::Map(labels.collect()));
    let text = record.create.host.log_config.config.get("tag");
    let text = text.filter(|text| !text.is_empty());
    let text = text.map_or(default, String::as_str);
    let template = Template::parse(text, Docker::FUNCTIONS);
    let rendered = template.and_then(|template| {
        let rendered = template.execute(&data, &Docker);
        rendered.map_err(|error| error.what)
    });
    rendered.map_err(|reason| format!("template: log-tag: {reason}"))
}

/// Returns the attributes that the options add to each log line.
pub(super) fn attributes(record: &Record) -> Labels {
    let mut attributes = selected_attributes(record);
    if let Ok(tag) = render_tag(record, "")
        && !tag.is_empty()
    {
        attributes.insert("tag".to_owned(), tag);
    }
    attributes
}

/// Returns the labels and environment variables that the options select by name or regular
/// expression.
fn selected_attributes(record: &Record) -> Labels {
    let config = &record.create.config;
    let options = &record.create.host.log_config.config;
    let env = config.env.iter().filter_map(|pair| pair.split_once('='));
    let labels = config
        .labels
        .iter()
        .map(|(key, value)| (key.as_str(), value.as_str()));
    let mut selected = Labels::new();
    let mut select = |option: &str, pairs: &mut dyn Iterator<Item = (&str, &str)>| {
        let names = options.get(option).map_or("", String::as_str);
        let pattern = options.get(&format!("{option}-regex"));
        let pattern = pattern.and_then(|pattern| Regex::new(pattern).ok());
        for (key, value) in pairs {
            let is_named = names.split(',').any(|name| name == key);
            if is_named || pattern.as_ref().is_some_and(|item| item.is_match(key)) {
                selected.insert(key.to_owned(), value.to_owned());
            }
        }
    };
    select("labels", &mut labels.into_iter());
    select("env", &mut env.into_iter());
    selected
}

/// Parses a size such as `10m`, `1g`, `500k` or `1048576`, in powers of 1024 as Docker does.
fn parse_size(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    let lower = lower
        .strip_suffix("ib")
        .or(lower.strip_suffix('b'))
        .unwrap_or(&lower);
    let (number, shift) = match lower.strip_suffix(['k', 'm', 'g']) {
        Some(number) if lower.ends_with('k') => (number, 10),
        Some(number) if lower.ends_with('m') => (number, 20),
        Some(number) => (number, 30),
        None => (lower, 0),
    };
    number.trim().parse::<u64>().ok()?.checked_mul(1 << shift)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(kind: &str, options: &[(&str, &str)]) -> LogConfig {
        let options = options
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        LogConfig {
            kind: kind.into(),
            config: options.collect(),
        }
    }

    #[test]
    fn rotated_files_are_compressed_only_on_request() {
        for (kind, options, expected) in [
            ("", &[][..], false),
            ("json-file", &[("compress", "true")], true),
            ("local", &[], false),
            ("local", &[("compress", "true")], true),
            ("syslog", &[("cache-compress", "true")], true),
        ] {
            assert_eq!(is_compressed(&config(kind, options)), expected, "{kind}");
        }
    }

    #[test]
    fn options_and_errors_match_docker() {
        let read = ring_options(&config(
            "json-file",
            &[("max-size", "10m"), ("max-file", "3")],
        ));
        let read = read.expect("are valid");
        assert_eq!((read.max_size, read.max_file), (10 << 20, 3));
        assert_eq!(
            ring_options(&config("none", &[]))
                .expect("is valid")
                .max_size,
            0
        );
        let uncached = ring_options(&config("journald", &[("cache-disabled", "true")]));
        assert_eq!(uncached.expect("is valid").max_size, 0);
        for (kind, options, expected) in [
            (
                "splunk",
                &[][..],
                "error looking up logging plugin splunk: plugin \"splunk\" not found",
            ),
            (
                "",
                &[("x", "1")],
                "unknown log opt 'x' for json-file log driver",
            ),
            (
                "local",
                &[("tag", "1")],
                "unknown log opt 'tag' for log driver local",
            ),
            (
                "syslog",
                &[("max-size", "1m")],
                "unknown log opt 'max-size' for syslog log driver",
            ),
            (
                "",
                &[("max-size", "lots")],
                "invalid value for max-size: lots",
            ),
            (
                "",
                &[("mode", "slow")],
                "logger: logging mode not supported: slow",
            ),
            (
                "",
                &[("max-buffer-size", "1m")],
                "logger: max-buffer-size option is only supported with 'mode=non-blocking'",
            ),
            (
                "syslog",
                &[("syslog-facility", "24")],
                "invalid syslog facility",
            ),
            ("syslog", &[("syslog-format", "x")], "invalid syslog format"),
            (
                "syslog",
                &[("syslog-address", "http://a")],
                "unsupported scheme: 'http'",
            ),
        ] {
            let error = ring_options(&config(kind, options)).expect_err("is wrong");
            assert_eq!(error.message, expected);
        }
    }

    #[test]
    fn parses_syslog_addresses_and_facilities() {
        for (text, expected) in [
            ("tcp://logs", Address::Net("logs:514".into(), true)),
            (
                "udp://10.0.0.1:5140",
                Address::Net("10.0.0.1:5140".into(), false),
            ),
            (
                "udp://[fd00::1]",
                Address::Net("[fd00::1]:514".into(), false),
            ),
            ("tcp+tls://logs:6514", Address::Tls("logs:6514".into())),
            ("unix:///", Address::Unix("/".into())),
            ("", Address::Local),
        ] {
            let options = Labels::from([("syslog-address".into(), text.into())]);
            assert_eq!(parse_address(&options).expect("is valid"), expected);
        }
        assert_eq!(
            parse_facility(&Labels::new()).expect("there is a default"),
            FACILITY_DAEMON
        );
        let options = Labels::from([("syslog-facility".into(), "local3".into())]);
        assert_eq!(parse_facility(&options).expect("is valid"), 19);
    }

    #[test]
    fn tls_settings_follow_the_syslog_options() {
        let mut options = Labels::from([("syslog-tls-ca-cert".into(), "/ca.pem".into())]);
        let mut expected = ClientTlsOptions {
            name: "fd00::1".into(),
            ca: Some("/ca.pem".into()),
            client_cert: None,
        };
        assert_eq!(tls_settings("[fd00::1]:6514", &options), expected);
        for (name, value) in [
            ("syslog-tls-cert", "/cert.pem"),
            ("syslog-tls-key", "/key.pem"),
            ("syslog-tls-skip-verify", "true"),
        ] {
            options.insert(name.into(), value.into());
        }
        expected.ca = None;
        expected.client_cert = Some(("/cert.pem".into(), "/key.pem".into()));
        assert_eq!(tls_settings("[fd00::1]:6514", &options), expected);
    }

    fn record(options: &[(&str, &str)]) -> Record {
        let mut record = Record {
            id: "0123456789abcdef".into(),
            name: "web".into(),
            ..Record::default()
        };
        let create = &mut record.create;
        create.host.log_config = config("", options);
        create.config.image = "web:1".into();
        create.config.env = vec!["X=y".into(), "Z=w".into(), "ZZ=v".into()];
        let labels = [("a", "1"), ("b", "2")].map(|(k, v)| (k.into(), v.into()));
        create.config.labels = Labels::from(labels);
        record
    }

    #[test]
    fn a_tag_has_the_name_that_compose_gives_the_container() {
        let mut record = record(&[("tag", "{{.Name}}")]);
        record.task = Some("t1".into());
        let labels = &mut record.create.config.labels;
        labels.insert(skep_model::CONTAINER_NAME_LABEL.into(), "pihole".into());
        assert_eq!(render_tag(&record, "").unwrap(), "pihole");
    }

    #[test]
    fn a_syslog_server_that_never_accepts_does_not_block_a_start() {
        let name = format!("skep-logging-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        let _ = std::fs::remove_file(&path);
        let flags = SocketFlags::CLOEXEC;
        let server = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None);
        let server = server.expect("there are sockets");
        let address = SocketAddrUnix::new(&path).expect("it is short");
        net::bind(&server, &address).expect("the place is free");
        net::listen(&server, 0).expect("it is bound");
        // More connections than the backlog holds.
        for _ in 0..4 {
            let target = connect_unix(&path).expect("it is there");
            assert_eq!(target, LogAddress::Stream(path.clone()));
        }
        drop(server);
        assert!(connect_unix(&path).is_err(), "nobody is there any more");
        std::fs::remove_file(&path).expect("it was made");
    }

    #[test]
    fn attributes_and_tags_follow_the_options() {
        let options = [
            ("labels", "a,c"),
            ("env", "X"),
            ("env-regex", "^Z."),
            ("tag", "{{.Name}}/{{.ID}}"),
        ];
        let expected = [
            ("a", "1"),
            ("X", "y"),
            ("ZZ", "v"),
            ("tag", "web/0123456789ab"),
        ];
        let expected = expected.map(|(k, v)| (k.to_owned(), v.to_owned()));
        assert_eq!(attributes(&record(&options)), Labels::from(expected));
        assert_eq!(attributes(&record(&[])), Labels::new());
        let tagged = |text| render_tag(&record(&[("tag", text)]), "");
        let label = "{{index .ContainerLabels \"b\"}} of {{.ImageName}}";
        assert_eq!(tagged(label), Ok("2 of web:1".into()));
        assert_eq!(tagged("{{.ContainerLabels.none}}"), Ok("<no value>".into()));
        let dockers =
            "{{upper .Name}} {{join (split .ImageName \":\") \"_\"}} {{json .ContainerLabels}}";
        let rendered = "WEB web_1 {\"a\":\"1\",\"b\":\"2\"}";
        assert_eq!(tagged(dockers), Ok(rendered.into()));
        assert!(tagged("{{.Nothing}}").is_err());
    }

    #[test]
    fn journal_fields_match_docker() {
        let fields = Labels::from_iter(journal_fields(
            &record(&[("labels", "a"), ("env", "X")]),
            "t",
        ));
        for (name, value) in [
            ("CONTAINER_ID", "0123456789ab"),
            ("CONTAINER_NAME", "web"),
            ("SYSLOG_IDENTIFIER", "t"),
            ("A", "1"),
            ("X", "y"),
        ] {
            assert_eq!(fields.get(name).map(String::as_str), Some(value), "{name}");
        }
    }
}
