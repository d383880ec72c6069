//! Options of the `gelf` log driver. The options and error messages match Docker's.

use super::{Address, Unreachable, hostname, selected_attributes};
use crate::container::record::Record;
use skep_base::error::{Error, Result};
use skep_model::Labels;
use skep_shim::logs::{Gelf, GelfFraming, LogAddress, LogFormat};

pub(super) const OPTIONS: &[&str] = &[
    "gelf-address",
    "gelf-compression-type",
    "gelf-compression-level",
    "gelf-tcp-max-reconnect",
    "gelf-tcp-reconnect-delay",
];
/// Docker's default compression level, which is the fastest.
const LEVEL_DEFAULT: u32 = 1;

pub(super) struct Settings {
    /// `HOST:PORT`.
    host: String,
    framing: GelfFraming,
}

impl Settings {
    pub(super) fn parse(options: &Labels) -> Result<Self> {
        let get = |key: &str| options.get(key).map(String::as_str);
        let address = get("gelf-address").filter(|address| !address.is_empty());
        let address =
            address.ok_or_else(|| Error::invalid("gelf-address is a required parameter"))?;
        let Some((scheme @ ("tcp" | "udp"), host)) = address.split_once("://") else {
            return Err(Error::invalid("gelf: endpoint needs to be TCP or UDP"));
        };
        let host = host.trim_end_matches('/').to_owned();
        if host
            .rsplit_once(':')
            .is_none_or(|(_, port)| port.parse::<u16>().is_err())
        {
            return Err(Error::invalid(
                "gelf: please provide gelf-address as proto://host:port",
            ));
        }
        for (key, value) in options {
            let reason = match scheme {
                "tcp" if key.starts_with("gelf-compression-") => {
                    "compression is only supported on UDP".to_owned()
                }
                "udp" if key.starts_with("gelf-tcp-") => format!("{key:?} is only valid for TCP"),
                _ if key.starts_with("gelf-tcp-") && value.parse::<u32>().is_err() => {
                    format!("{key:?} must be a positive integer")
                }
                _ => continue,
            };
            return Err(Error::invalid(reason));
        }
        let unknown = |key: &str| {
            let value = get(key).unwrap_or_default();
            Error::invalid(format!(
                "unknown value {value:?} for log opt {key:?} for gelf log driver"
            ))
        };
        let level = match get("gelf-compression-level") {
            None | Some("-1") => Some(LEVEL_DEFAULT),
            Some(text) => text.parse().ok().filter(|level| *level <= 9),
        };
        let level = level.ok_or_else(|| unknown("gelf-compression-level"))?;
        let framing = match get("gelf-compression-type") {
            _ if scheme == "tcp" => GelfFraming::Stream,
            None | Some("gzip") => GelfFraming::Gzip(level),
            Some("zlib") => GelfFraming::Zlib(level),
            Some("none") => GelfFraming::Datagram,
            Some(_) => return Err(unknown("gelf-compression-type")),
        };
        Ok(Self { host, framing })
    }

    /// Resolves the server and, over TCP, checks that it accepts connections. Blocks.
    pub(super) fn connect(&self) -> Result<LogAddress, Unreachable> {
        let address = Address::Net(self.host.clone(), self.framing == GelfFraming::Stream);
        let reached = address.connect(&Labels::new());
        reached.map_err(|failure| Unreachable {
            reason: format!("gelf: cannot connect to GELF endpoint: {}", failure.reason),
            ..failure
        })
    }

    /// Collects the fields that every message includes.
    pub(super) fn format(self, record: &Record, tag: String) -> LogFormat {
        let argv = std::iter::once(&record.path).chain(&record.args);
        let own = [
            ("host", hostname()),
            ("_container_id", record.id.0.clone()),
            ("_container_name", record.shown_name().to_owned()),
            ("_image_id", record.image_id.clone()),
            ("_image_name", record.create.config.image.clone()),
            (
                "_command",
                argv.map(String::as_str).collect::<Vec<_>>().join(" "),
            ),
            ("_tag", tag),
            ("_created", record.created.to_string()),
        ];
        let mut fields = Labels::from(own.map(|(name, value)| (name.to_owned(), value)));
        for (key, value) in selected_attributes(record) {
            fields.insert(format!("_{}", key.trim_prefix('_')), value);
        }
        let framing = self.framing;
        LogFormat::Gelf(Gelf { fields, framing })
    }
}
