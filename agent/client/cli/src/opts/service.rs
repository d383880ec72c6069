//! Parses the values of service flags: ports, placement preferences, secrets, resources, command
//! lines and capabilities.

use skep_model::{
    CredentialSpec, DiscreteResource, FileTarget, GenericResource, PlacementPreference, PortConfig,
    SpreadOver,
};

use super::mount::split_csv;
use super::ports;

/// Parses a service's `--publish` in the long or short form.
pub(crate) fn parse_publish(text: &str) -> Result<Vec<PortConfig>, String> {
    if text.contains('=') {
        return parse_publish_long(text).map(|port| vec![port]);
    }
    let mut all = Vec::new();
    for port in ports::parse(text)? {
        let (first, last) = if port.host.is_empty() {
            (0, 0)
        } else {
            ports::parse_range(&port.host).ok_or_else(|| {
                format!(
                    "invalid hostport binding ({}) for port ({})",
                    port.host, port.container
                )
            })?
        };
        // skep extension: Docker's client rejects a host IP here.
        let host_ip = if port.ip == "0.0.0.0" { "" } else { &port.ip };
        all.extend((first..=last).map(|published| PortConfig {
            protocol: port.protocol.clone(),
            target_port: port.container.into(),
            published_port: published.into(),
            publish_mode: "ingress".to_owned(),
            host_ip: host_ip.to_owned(),
            ..PortConfig::default()
        }));
    }
    Ok(all)
}

fn parse_publish_long(text: &str) -> Result<PortConfig, String> {
    let mut port = PortConfig {
        protocol: "tcp".to_owned(),
        publish_mode: "ingress".to_owned(),
        ..PortConfig::default()
    };
    let number = |name: &str, value: &str| {
        value.parse::<u16>().map_err(|_| {
            format!("invalid {name} port ({value}): value must be an integer: invalid syntax")
        })
    };
    for field in split_csv(text)? {
        let (key, value) = field
            .split_once('=')
            .filter(|(_, v)| !v.is_empty())
            .ok_or_else(|| format!("invalid field: {field}"))?;
        match key {
            "protocol" if matches!(value, "tcp" | "udp" | "sctp") => port.protocol = value.into(),
            "protocol" => return Err(format!("invalid protocol value '{value}'")),
            "mode" if matches!(value, "ingress" | "host") => port.publish_mode = value.into(),
            "mode" => {
                return Err(format!(
                    "invalid publish mode value ({value}): must be either 'ingress' or 'host'"
                ));
            }
            "host_ip" => port.host_ip = value.into(),
            "target" => port.target_port = number("target", value)?.into(),
            "published" => port.published_port = number("published", value)?.into(),
            _ => return Err(format!("invalid field key: {key}")),
        }
    }
    if port.target_port == 0 {
        return Err("missing mandatory field 'target'".to_owned());
    }
    Ok(port)
}

/// Parses a placement preference such as `spread=node.labels.zone`.
pub(crate) fn parse_preference(text: &str) -> Result<PlacementPreference, String> {
    match text.split_once('=') {
        Some(("spread", label)) => Ok(PlacementPreference {
            spread: Some(SpreadOver {
                spread_descriptor: label.to_owned(),
            }),
        }),
        Some((other, _)) if !other.is_empty() => Err(format!(
            "unsupported placement preference {other} (only spread is supported)"
        )),
        _ => Err("placement preference must be of the format \"<strategy>=<arg>\"".to_owned()),
    }
}

/// The source of a `--secret` or `--config`, and its target file's settings.
pub(crate) struct FileReference {
    pub(crate) source: String,
    pub(crate) file: FileTarget,
}

/// Parses a name, or `source=…,target=…,uid=…,gid=…,mode=…`.
pub(crate) fn parse_file_reference(text: &str) -> Result<FileReference, String> {
    let mut source = String::new();
    let mut target = String::new();
    let mut file = FileTarget {
        name: String::new(),
        uid: "0".to_owned(),
        gid: "0".to_owned(),
        mode: 0o444,
    };
    let parts = split_csv(text)?;
    if let [name] = parts.as_slice()
        && !name.contains('=')
    {
        file.name.clone_from(name);
        return Ok(FileReference {
            source: name.clone(),
            file,
        });
    }
    for field in parts {
        let (key, value) = field
            .split_once('=')
            .ok_or_else(|| format!("invalid field '{field}' must be a key=value pair"))?;
        match key.to_lowercase().as_str() {
            "source" | "src" => source = value.to_owned(),
            "target" => target = value.to_owned(),
            "uid" => file.uid = value.into(),
            "gid" => file.gid = value.into(),
            "mode" => {
                file.mode = u32::from_str_radix(value, 8)
                    .map_err(|_| format!("invalid mode specified: {value}"))?;
            }
            other => return Err(format!("invalid field in secret request: {other}")),
        }
    }
    if source.is_empty() {
        return Err("source is required".to_owned());
    }
    file.name = if target.is_empty() {
        source.clone()
    } else {
        target
    };
    Ok(FileReference { source, file })
}

/// Parses `KIND=N`. Rejects named resources.
pub(crate) fn parse_generic_resource(text: &str) -> Result<GenericResource, String> {
    let (kind, value) = text
        .split_once('=')
        .filter(|(kind, value)| !kind.is_empty() && !value.is_empty())
        .ok_or_else(|| format!("invalid generic-resource format `{text}` expected `name=value`"))?;
    match value.parse::<i64>() {
        Ok(value) if value > 0 => Ok(GenericResource {
            discrete_resource_spec: Some(DiscreteResource {
                kind: kind.to_owned(),
                value,
            }),
            named_resource_spec: None,
        }),
        _ => Err("invalid generic-resource request, Named Generic Resources is not supported for service create or update".to_owned()),
    }
}

/// Splits a command line like a shell, honoring whitespace, quotes and backslashes.
pub(crate) fn split_command_line(text: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut chars = text.chars();
    let mut quote = None;
    while let Some(c) = chars.next() {
        match (quote, c) {
            (Some(q), c) if c == q => quote = None,
            (Some('"') | None, '\\') => match chars.next() {
                Some(escaped) => word.get_or_insert_default().push(escaped),
                None => return Err("EOF found after escape character".to_owned()),
            },
            (Some(_), c) => word.get_or_insert_default().push(c),
            (None, '"' | '\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, '#') if word.is_none() => break,
            (None, c) if c.is_whitespace() => words.extend(word.take()),
            (None, c) => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        return Err("EOF found when expecting closing quote".to_owned());
    }
    words.extend(word);
    Ok(words)
}

/// Normalizes `cap_net_admin` and `NET_ADMIN` to `CAP_NET_ADMIN`.
pub(crate) fn normalize_capability(text: &str) -> String {
    let upper = text.trim().to_uppercase();
    match upper.as_str() {
        "ALL" | "RESET" => upper,
        name if name.starts_with("CAP_") => upper,
        name => format!("CAP_{name}"),
    }
}

/// Parses `config://…`, `file://…` or `registry://…`.
pub(crate) fn parse_credential_spec(text: &str) -> Result<CredentialSpec, String> {
    let mut spec = CredentialSpec::default();
    match text.split_once("://") {
        _ if text.is_empty() => {}
        Some(("config", value)) => spec.config = value.to_owned(),
        Some(("file", value)) => spec.file = value.to_owned(),
        Some(("registry", value)) => spec.registry = value.to_owned(),
        _ => {
            return Err(
                "invalid credential spec: value must be prefixed with \"config://\", \
                \"file://\", or \"registry://\""
                    .to_owned(),
            );
        }
    }
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_short_and_long_publish_syntax() {
        let port = |published_port, target_port, protocol: &str, mode: &str| PortConfig {
            protocol: protocol.into(),
            target_port,
            published_port,
            publish_mode: mode.into(),
            ..PortConfig::default()
        };
        assert_eq!(
            parse_publish("8080:80").unwrap(),
            [port(8080, 80, "tcp", "ingress")]
        );
        assert_eq!(parse_publish("80").unwrap()[0].published_port, 0);
        assert_eq!(
            parse_publish("published=53,target=5353,protocol=udp,mode=host").unwrap(),
            [port(53, 5353, "udp", "host")]
        );
        assert_eq!(
            parse_publish("mode=host").unwrap_err(),
            "missing mandatory field 'target'"
        );
        for text in ["1.2.3.4:80:80", "published=80,target=80,host_ip=1.2.3.4"] {
            let port = &parse_publish(text).unwrap()[0];
            assert_eq!(
                (port.host_ip.as_str(), port.published_port),
                ("1.2.3.4", 80)
            );
        }
    }

    #[test]
    fn command_lines_are_split() {
        assert_eq!(
            split_command_line(r#"sh -c "echo 'a b'" x\ y"#).unwrap(),
            ["sh", "-c", "echo 'a b'", "x y"]
        );
        assert_eq!(split_command_line("''").unwrap(), [""]);
        assert!(split_command_line("'a").is_err());
    }

    #[test]
    fn secrets_resources_and_capabilities() {
        let long = parse_file_reference("source=a,target=b,mode=0400").unwrap();
        assert_eq!(
            (
                long.source.as_str(),
                long.file.name.as_str(),
                long.file.mode
            ),
            ("a", "b", 0o400)
        );
        assert_eq!(
            parse_generic_resource("GPU=2")
                .unwrap()
                .discrete_resource_spec
                .unwrap()
                .value,
            2
        );
        assert_eq!(normalize_capability("net_admin"), "CAP_NET_ADMIN");
        assert_eq!(
            parse_preference("x").unwrap_err(),
            "placement preference must be of the format \"<strategy>=<arg>\""
        );
    }
}
