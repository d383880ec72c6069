//! Converts CLI flags to API request bodies, with Docker's error messages.

pub(crate) mod alerts;
pub(crate) mod backup;
pub(crate) mod logs;
pub(crate) mod mount;
pub(crate) mod networks;
pub(crate) mod pairs;
pub(crate) mod passphrase;
pub(crate) mod platform;
pub(crate) mod ports;
pub(crate) mod project;
pub(crate) mod reference;
pub(crate) mod releases;
pub(crate) mod resources;
pub(crate) mod rollback;
pub(crate) mod service;
pub(crate) mod subnets;
pub(crate) mod wait;

use crate::args::go_literal::{parse_bool, parse_int, strconv_error};
use skep_console::units;
use skep_model::{ExternalCa, Labels};

/// Parses `--external-ca protocol=cfssl,url=…[,cacert=FILE]`.
pub(crate) fn parse_external_ca(text: &str, trust_root: &str) -> Result<ExternalCa, String> {
    let mut protocol = String::new();
    let mut url = String::new();
    let mut cert = trust_root.to_owned();
    let mut options = Labels::new();
    for field in text.split(',') {
        let (key, value) = field
            .split_once('=')
            .ok_or_else(|| format!("invalid field '{field}' must be a key=value pair"))?;
        match key.to_lowercase().as_str() {
            "protocol" if value.eq_ignore_ascii_case("cfssl") => protocol = "cfssl".to_owned(),
            "protocol" => return Err(format!("unrecognized external CA protocol {value}")),
            "url" => url = value.to_owned(),
            "cacert" => {
                cert = skep_text_file::read_text(value)
                    .map_err(|e| format!("unable to read CA cert for external CA: {e}"))?;
            }
            _ => {
                options.insert(key.to_owned(), value.into());
            }
        }
    }
    if protocol.is_empty() {
        return Err("the external-ca option needs a protocol= parameter".to_owned());
    }
    if url.is_empty() {
        return Err("the external-ca option needs a url= parameter".to_owned());
    }
    Ok(ExternalCa {
        protocol,
        url,
        options,
        ca_cert: cert,
    })
}

/// Checks that a certificate or key file is readable and in PEM format.
fn check_pem_file(path: &str) -> Result<(), String> {
    let text = skep_text_file::read_text(path).map_err(|e| {
        let reason = e.to_string().to_lowercase();
        let reason = reason.split(" (os error").next().unwrap_or_default();
        format!("open {path}: {reason}")
    })?;
    if text.starts_with("-----BEGIN ") {
        Ok(())
    } else {
        Err("file contents must be in PEM format".to_owned())
    }
}

/// Validates a comma-separated list of CIDR networks.
fn check_address_pools(text: &str) -> Result<(), String> {
    for pool in text.split(',') {
        if skep_units::parse_cidr(pool.trim()).is_none() {
            return Err(format!("invalid string being converted to CIDR: {pool}"));
        }
    }
    Ok(())
}

/// Validates an address or interface name with an optional port.
fn check_node_address(text: &str) -> Result<(), String> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
            match port.parse::<u16>() {
                Ok(_) => Ok(()),
                Err(_) => Err(format!(
                    "parse \"tcp://{text}\": invalid port \":{port}\" after host"
                )),
            }
        }
        _ => Ok(()),
    }
}

/// Validates a flag's value for its kind. Errors use Docker's messages.
pub(crate) fn check(kind: &str, value: &str) -> Result<(), String> {
    match kind {
        "bool" => parse_bool(value).map(drop),
        "int" => parse_int(value).map(drop),
        "uint" | "uint16" => match parse_int(value) {
            Ok(_) if !value.starts_with('-') => Ok(()),
            _ => Err(strconv_error("ParseUint", value)),
        },
        "float" => value
            .parse::<f64>()
            .map(drop)
            .map_err(|_| strconv_error("ParseFloat", value)),
        "bytes" => units::ram_in_bytes(value).map(drop),
        "decimal" => units::nano_cpus(value).map(drop),
        "duration" => units::parse_duration(value).map(drop),
        "filter" if !value.is_empty() && !value.contains('=') => {
            Err("bad format of filter (expected name=value)".to_owned())
        }
        "mount" => mount::parse_request(value).map(drop),
        "network" => networks::parse_attachment(value).map(drop),
        "resource" => service::parse_generic_resource(value).map(drop),
        "command" => service::split_command_line(value).map(drop),
        "pref" => service::parse_preference(value).map(drop),
        "port" => service::parse_publish(value).map(drop),
        "ulimit" => resources::ulimit(value).map(drop),
        "env" => pairs::check_variable_name(value),
        "label" => pairs::check_label_name(value),
        "host" => resources::parse_extra_host(value).map(drop),
        "sysctl" => resources::check_sysctl(value),
        "gpus" => resources::parse_gpus(value).map(drop),
        "rule" => resources::check_device_rule(value),
        "weight" => resources::parse_weight_device(value).map(drop),
        "rate" => resources::parse_rate_device(value, true).map(drop),
        "count" => resources::parse_rate_device(value, false).map(drop),
        "external-ca" => parse_external_ca(value, "").map(drop),
        "credential-spec" => service::parse_credential_spec(value).map(drop),
        "pem-file" => check_pem_file(value),
        "ipNetSlice" => check_address_pools(value),
        "node-addr" => check_node_address(value),
        "address" => value
            .parse::<std::net::IpAddr>()
            .map(drop)
            .map_err(|_| format!("IP address is not correctly formatted: {value}")),
        "stream" => match value.to_lowercase().as_str() {
            "stdin" | "stdout" | "stderr" => Ok(()),
            _ => Err("valid streams are STDIN, STDOUT and STDERR".to_owned()),
        },
        _ => Ok(()),
    }
}

/// The kinds that [`check`] knows.
#[cfg(test)]
pub(crate) const KINDS: &[&str] = &[
    "mount",
    "resource",
    "command",
    "pref",
    "port",
    "network",
    "ulimit",
    "env",
    "label",
    "host",
    "sysctl",
    "gpus",
    "rule",
    "weight",
    "rate",
    "count",
    "address",
    "stream",
    "external-ca",
    "credential-spec",
    "pem-file",
    "ipNetSlice",
    "node-addr",
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::flags::{self, FlagOrder};

    #[test]
    fn invalid_values_are_refused_with_dockers_messages() {
        let table = flags::table(&["d detach bool Run apart\nm memory bytes Memory"]);
        for (flag, message) in [
            (
                "-mabc",
                r#"invalid argument "abc" for "-m, --memory" flag: invalid size: 'abc'"#,
            ),
            (
                "--detach=maybe",
                r#"invalid argument "maybe" for "-d, --detach" flag: strconv.ParseBool: parsing "maybe": invalid syntax"#,
            ),
        ] {
            let parsed = flags::parse(&table, &[flag.to_owned()], FlagOrder::FlagsFirst, check);
            assert_eq!(parsed.unwrap_err().message, message);
        }
        for text in ["", "-", "08", "0x", "--1", "0x-1", "1é"] {
            assert!(check("uint", text).is_err(), "{text}");
        }
    }
}
