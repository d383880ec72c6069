//! Parses the values of service flags: ports, placement preferences, secrets, resources, command
//! lines and capabilities.

use serde_json::{Value, json};

use super::mount::split_csv;
use super::ports;

/// Parses a service's `--publish` in the long or short form.
pub(crate) fn parse_publish(text: &str) -> Result<Vec<Value>, String> {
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
        for published in first..=last {
            let mut config = json!({
                "Protocol": port.protocol,
                "TargetPort": port.container,
                "PublishedPort": published,
                "PublishMode": "ingress",
            });
            // skep extension: Docker's client rejects a host IP here.
            if !port.ip.is_empty() && port.ip != "0.0.0.0" {
                config["HostIP"] = port.ip.as_str().into();
            }
            all.push(config);
        }
    }
    Ok(all)
}

fn parse_publish_long(text: &str) -> Result<Value, String> {
    let mut port = json!({ "Protocol": "tcp", "PublishMode": "ingress" });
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
            "protocol" if matches!(value, "tcp" | "udp" | "sctp") => {
                port["Protocol"] = value.into()
            }
            "protocol" => return Err(format!("invalid protocol value '{value}'")),
            "mode" if matches!(value, "ingress" | "host") => port["PublishMode"] = value.into(),
            "mode" => {
                return Err(format!(
                    "invalid publish mode value ({value}): must be either 'ingress' or 'host'"
                ));
            }
            "host_ip" => port["HostIP"] = value.into(),
            "target" => port["TargetPort"] = number("target", value)?.into(),
            "published" => port["PublishedPort"] = number("published", value)?.into(),
            _ => return Err(format!("invalid field key: {key}")),
        }
    }
    if port["TargetPort"].as_u64().unwrap_or(0) == 0 {
        return Err("missing mandatory field 'target'".to_owned());
    }
    Ok(port)
}

/// Parses a placement preference such as `spread=node.labels.zone`.
pub(crate) fn parse_preference(text: &str) -> Result<Value, String> {
    match text.split_once('=') {
        Some(("spread", label)) => Ok(json!({ "Spread": { "SpreadDescriptor": label } })),
        Some((other, _)) if !other.is_empty() => Err(format!(
            "unsupported placement preference {other} (only spread is supported)"
        )),
        _ => Err("placement preference must be of the format \"<strategy>=<arg>\"".to_owned()),
    }
}

/// The source of a `--secret` or `--config`, and its target file's settings.
pub(crate) struct FileReference {
    pub(crate) source: String,
    pub(crate) file: Value,
}

/// Parses a name, or `source=…,target=…,uid=…,gid=…,mode=…`.
pub(crate) fn parse_file_reference(text: &str) -> Result<FileReference, String> {
    let (mut source, mut target) = (String::new(), String::new());
    let mut file = json!({ "UID": "0", "GID": "0", "Mode": 0o444 });
    let parts = split_csv(text)?;
    if let [name] = parts.as_slice()
        && !name.contains('=')
    {
        file["Name"] = name.as_str().into();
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
            "uid" => file["UID"] = value.into(),
            "gid" => file["GID"] = value.into(),
            "mode" => {
                let mode = u32::from_str_radix(value, 8);
                file["Mode"] = mode
                    .map_err(|_| format!("invalid mode specified: {value}"))?
                    .into();
            }
            other => return Err(format!("invalid field in secret request: {other}")),
        }
    }
    if source.is_empty() {
        return Err("source is required".to_owned());
    }
    file["Name"] = if target.is_empty() {
        source.clone()
    } else {
        target
    }
    .into();
    Ok(FileReference { source, file })
}

/// Parses `KIND=N`. Rejects named resources.
pub(crate) fn parse_generic_resource(text: &str) -> Result<Value, String> {
    let (kind, value) = text
        .split_once('=')
        .filter(|(kind, value)| !kind.is_empty() && !value.is_empty())
        .ok_or_else(|| format!("invalid generic-resource format `{text}` expected `name=value`"))?;
    match value.parse::<i64>() {
        Ok(n) if n > 0 => Ok(json!({ "DiscreteResourceSpec": { "Kind": kind, "Value": n } })),
        _ => Err("invalid generic-resource request, Named Generic Resources is not supported for service create or update".to_owned()),
    }
}

/// Splits a command line like a shell, honoring whitespace, quotes and backslashes.
pub(crate) fn split_command_line(text: &str) -> Result<Vec<String>, String> {
    let (mut words, mut word) = (Vec::new(), None::<String>);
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
pub(crate) fn parse_credential_spec(text: &str) -> Result<Value, String> {
    match text.split_once("://") {
        _ if text.is_empty() => Ok(json!({})),
        Some(("config", value)) => Ok(json!({ "Config": value })),
        Some(("file", value)) => Ok(json!({ "File": value })),
        Some(("registry", value)) => Ok(json!({ "Registry": value })),
        _ => Err("invalid credential spec: value must be prefixed with \"config://\", \"file://\", or \"registry://\""
            .to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_short_and_long_publish_syntax() {
        assert_eq!(
            parse_publish("8080:80").unwrap(),
            [
                json!({"Protocol":"tcp","TargetPort":80,"PublishedPort":8080,"PublishMode":"ingress"})
            ]
        );
        assert_eq!(parse_publish("80").unwrap()[0]["PublishedPort"], 0);
        assert_eq!(
            parse_publish("published=53,target=5353,protocol=udp,mode=host").unwrap(),
            [json!({"Protocol":"udp","TargetPort":5353,"PublishedPort":53,"PublishMode":"host"})]
        );
        assert_eq!(
            parse_publish("mode=host").unwrap_err(),
            "missing mandatory field 'target'"
        );
        for text in ["1.2.3.4:80:80", "published=80,target=80,host_ip=1.2.3.4"] {
            let port = &parse_publish(text).unwrap()[0];
            assert_eq!(
                (&port["HostIP"], &port["PublishedPort"]),
                (&json!("1.2.3.4"), &json!(80))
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
            (long.source.as_str(), &long.file["Name"], &long.file["Mode"]),
            ("a", &json!("b"), &json!(0o400))
        );
        assert_eq!(
            parse_generic_resource("GPU=2").unwrap()["DiscreteResourceSpec"]["Value"],
            2
        );
        assert_eq!(normalize_capability("net_admin"), "CAP_NET_ADMIN");
        assert_eq!(
            parse_preference("x").unwrap_err(),
            "placement preference must be of the format \"<strategy>=<arg>\""
        );
    }
}
