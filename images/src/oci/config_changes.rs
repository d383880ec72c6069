//! Applies the Dockerfile instructions of `docker import -c` and `commit -c` to an image's
//! container defaults. No I/O.

use super::config::{ContainerDefaults, Empty, Healthcheck};
use crate::error::{Error, Result};

/// The shell that runs commands written in shell form.
const SHELL: [&str; 2] = ["/bin/sh", "-c"];
/// The highest port number in an EXPOSE range.
const PORTS_MAX: u32 = 65_535;

/// Applies all lines in order. Setting a new entrypoint discards the inherited command.
pub(crate) fn apply_all(lines: &[String], config: &mut ContainerDefaults) -> Result<()> {
    let command = config.cmd.take();
    let entrypoint = config.entrypoint.take();
    for line in lines {
        apply(line, config)?;
    }
    if config.entrypoint.is_none() {
        config.entrypoint = entrypoint;
        config.cmd = config.cmd.take().or(command);
    }
    Ok(())
}

/// Applies one line (`CMD ["x"]`).
fn apply(line: &str, config: &mut ContainerDefaults) -> Result<()> {
    let line = line.trim();
    let (instruction, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    let instruction = instruction.to_ascii_uppercase();
    let rest = rest.trim();
    if rest.is_empty() {
        return Err(Error::invalid(format!(
            "{instruction} requires at least one argument"
        )));
    }
    match instruction.as_str() {
        "CMD" => config.cmd = Some(parse_command(rest)),
        "ENTRYPOINT" => config.entrypoint = Some(parse_command(rest)),
        "ENV" => {
            for (key, value) in parse_pairs(&instruction, rest)? {
                let prefix = format!("{key}=");
                config.env.retain(|existing| !existing.starts_with(&prefix));
                config.env.push(prefix + &value);
            }
        }
        "LABEL" => config.labels.extend(parse_pairs(&instruction, rest)?),
        "EXPOSE" => {
            for item in split_words(rest)? {
                expose(&item, config)?;
            }
        }
        "USER" => config.user = rest.into(),
        "WORKDIR" => config.working_dir = resolve_working_dir(&config.working_dir, rest),
        "VOLUME" => {
            let paths = parse_json_list(rest).map_or_else(|| split_words(rest), Ok)?;
            if paths.iter().any(|path| path.trim().is_empty()) {
                return Err(Error::invalid(
                    "VOLUME specified can not be an empty string",
                ));
            }
            config
                .volumes
                .extend(paths.into_iter().map(|path| (path, Empty {})));
        }
        "STOPSIGNAL" => config.stop_signal = rest.into(),
        "ONBUILD" => config.on_build.push(rest.into()),
        "HEALTHCHECK" => config.healthcheck = Some(parse_healthcheck(rest)?),
        _ => {
            return Err(Error::invalid(format!(
                "{instruction} is not a valid change command"
            )));
        }
    }
    Ok(())
}

fn parse_json_list(text: &str) -> Option<Vec<String>> {
    if text.starts_with('[') {
        serde_json::from_str(text).ok()
    } else {
        None
    }
}

fn parse_command(text: &str) -> Vec<String> {
    parse_json_list(text).unwrap_or_else(|| {
        SHELL
            .iter()
            .map(|part| (*part).to_owned())
            .chain([text.to_owned()])
            .collect()
    })
}

/// Splits at white space outside quotes, and removes quotes and backslash escapes.
fn split_words(text: &str) -> Result<Vec<String>> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut chars = text.chars();
    while let Some(ch) = chars.next() {
        match (quote, ch) {
            (None | Some('"'), '\\') => {
                word.get_or_insert_default().extend(chars.next());
            }
            (None, '"' | '\'') => {
                quote = Some(ch);
                word.get_or_insert_default();
            }
            (Some(open), ch) if ch == open => quote = None,
            (None, ch) if ch.is_whitespace() => words.extend(word.take()),
            (_, ch) => word.get_or_insert_default().push(ch),
        }
    }
    if quote.is_some() {
        return Err(Error::invalid(format!(
            "unexpected end of statement while looking for matching quote in {text:?}"
        )));
    }
    words.extend(word);
    Ok(words)
}

/// Parses `K=V …`, or the legacy form `K V` if the first word has no `=`.
fn parse_pairs(instruction: &str, rest: &str) -> Result<Vec<(String, String)>> {
    let first = rest.split_whitespace().next().unwrap_or_default();
    if !first.contains('=') {
        return match rest.split_once(char::is_whitespace) {
            Some((key, value)) => Ok(vec![(key.into(), value.trim().into())]),
            None => Err(Error::invalid(format!(
                "{instruction} must have two arguments"
            ))),
        };
    }
    let mut pairs = Vec::new();
    for pair in split_words(rest)? {
        match pair.split_once('=') {
            Some(("", _)) => {
                return Err(Error::invalid(format!(
                    "{instruction} names can not be blank"
                )));
            }
            Some((key, value)) => pairs.push((key.to_owned(), value.to_owned())),
            None => {
                return Err(Error::invalid(format!(
                    "Syntax error - can't find = in {pair:?}. Must be of the form: name=value"
                )));
            }
        }
    }
    Ok(pairs)
}

/// Adds exposed ports written as `80`, `80/udp` or `8000-8010/tcp`.
fn expose(item: &str, config: &mut ContainerDefaults) -> Result<()> {
    let invalid = || Error::invalid(format!("Invalid containerPort: {item}"));
    let (ports, protocol) = item.split_once('/').unwrap_or((item, "tcp"));
    let protocol = protocol.to_ascii_lowercase();
    if !matches!(protocol.as_str(), "tcp" | "udp" | "sctp") {
        return Err(Error::invalid(format!("Invalid proto: {protocol}")));
    }
    let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
    let number = |text: &str| text.parse::<u32>().ok().filter(|port| *port <= PORTS_MAX);
    let (first, last) = number(first).zip(number(last)).ok_or_else(invalid)?;
    if first > last {
        return Err(invalid());
    }
    config
        .exposed_ports
        .extend((first..=last).map(|port| (format!("{port}/{protocol}"), Empty {})));
    Ok(())
}

/// Resolves `path` against the previous working directory and normalizes it.
fn resolve_working_dir(previous: &str, path: &str) -> String {
    let joined = if path.starts_with('/') {
        path.to_owned()
    } else {
        format!("{previous}/{path}")
    };
    let mut parts: Vec<&str> = Vec::new();
    for part in joined.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    format!("/{}", parts.join("/"))
}

fn parse_healthcheck(text: &str) -> Result<Healthcheck> {
    let mut check = Healthcheck::default();
    let mut rest = text;
    while let Some(flag) = rest.strip_prefix("--") {
        let (flag, after) = flag.split_once(char::is_whitespace).unwrap_or((flag, ""));
        let (name, value) = flag.split_once('=').unwrap_or((flag, ""));
        match name {
            "interval" => check.interval = parse_duration(value)?,
            "timeout" => check.timeout = parse_duration(value)?,
            "start-period" => check.start_period = parse_duration(value)?,
            "start-interval" => check.start_interval = parse_duration(value)?,
            "retries" => {
                let retries = value.parse::<i64>().ok().filter(|retries| *retries >= 0);
                check.retries = retries.ok_or_else(|| {
                    Error::invalid(format!("--retries must be at least 1 (not {value})"))
                })?;
            }
            _ => return Err(Error::invalid(format!("unknown flag: --{name}"))),
        }
        rest = after.trim_start();
    }
    let (kind, rest) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    let rest = rest.trim();
    check.test = match kind.to_ascii_uppercase().as_str() {
        "NONE" if rest.is_empty() => vec!["NONE".into()],
        "CMD" if !rest.is_empty() => match parse_json_list(rest) {
            Some(list) => [vec!["CMD".to_owned()], list].concat(),
            None => vec!["CMD-SHELL".into(), rest.into()],
        },
        "CMD" => return Err(Error::invalid("missing command after HEALTHCHECK CMD")),
        other => {
            return Err(Error::invalid(format!(
                "Unknown type {other:?} in HEALTHCHECK (try CMD)"
            )));
        }
    };
    Ok(check)
}

/// Parses a health check's duration into nanoseconds. It must not be negative.
fn parse_duration(text: &str) -> Result<i64> {
    // The parser saturates on overflow.
    match skep_units::parse_duration(text).map_err(Error::invalid)? {
        nanos if (0..i64::MAX).contains(&nanos) => Ok(nanos),
        _ => Err(Error::invalid(format!("time: invalid duration {text:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply_lines(lines: &[&str]) -> Result<ContainerDefaults> {
        let mut config = ContainerDefaults::default();
        for line in lines {
            apply(line, &mut config)?;
        }
        Ok(config)
    }

    #[test]
    fn applies_instructions_with_dockerfile_semantics() {
        let config = apply_lines(&[
            "CMD echo hi",
            r#"ENTRYPOINT ["/bin/a", "b c"]"#,
            "ENV A=1 B=\"two words\" C='x'",
            "env OLD style value",
            "ENV A=2",
            "EXPOSE 80 53/udp 8000-8002",
            "LABEL a.b=c",
            "USER 1000:1000",
            "WORKDIR /srv",
            "WORKDIR app/../web",
            r#"VOLUME ["/data", "/log"]"#,
            "STOPSIGNAL SIGINT",
            "HEALTHCHECK --interval=1m30s --retries=2 CMD curl x",
        ])
        .unwrap();
        assert_eq!(config.cmd.unwrap(), ["/bin/sh", "-c", "echo hi"]);
        assert_eq!(config.entrypoint.unwrap(), ["/bin/a", "b c"]);
        assert_eq!(config.env, ["B=two words", "C=x", "OLD=style value", "A=2"]);
        let ports: Vec<&String> = config.exposed_ports.keys().collect();
        assert_eq!(
            ports,
            ["53/udp", "80/tcp", "8000/tcp", "8001/tcp", "8002/tcp"]
        );
        assert_eq!(config.labels["a.b"], "c");
        assert_eq!(
            (config.user.as_str(), config.working_dir.as_str()),
            ("1000:1000", "/srv/web")
        );
        assert_eq!(config.volumes.len(), 2);
        assert_eq!(config.stop_signal, "SIGINT");
        let check = config.healthcheck.unwrap();
        assert_eq!((check.interval, check.retries), (90_000_000_000, 2));
        assert_eq!(check.test, ["CMD-SHELL", "curl x"]);
    }

    #[test]
    fn new_entrypoint_clears_the_inherited_command() {
        let words = |config: &ContainerDefaults| {
            [&config.entrypoint, &config.cmd].map(|argv| argv.clone().unwrap_or_default().concat())
        };
        for (lines, expected) in [
            ("ENV A=1", ["old", "c"]),
            ("CMD [\"d\"]", ["old", "d"]),
            ("ENTRYPOINT [\"new\"]", ["new", ""]),
            ("CMD [\"d\"]\nENTRYPOINT [\"new\"]", ["new", "d"]),
        ] {
            let mut config = ContainerDefaults {
                entrypoint: Some(vec!["old".into()]),
                cmd: Some(vec!["c".into()]),
                ..ContainerDefaults::default()
            };
            let all: Vec<String> = lines.lines().map(str::to_owned).collect();
            apply_all(&all, &mut config).unwrap();
            assert_eq!(words(&config), expected, "{lines}");
        }
    }

    #[test]
    fn rejects_invalid_instructions() {
        for (line, part) in [
            ("RUN x", "RUN is not a valid change command"),
            ("CMD", "requires at least one argument"),
            ("EXPOSE x", "Invalid containerPort: x"),
            ("EXPOSE 80/icmp", "Invalid proto"),
            ("EXPOSE 70000", "Invalid containerPort"),
            ("ENV A=\"x", "matching quote"),
            ("ENV A=1 B", "can't find ="),
            ("ENV A", "two arguments"),
            ("HEALTHCHECK TCP x", "Unknown type"),
            ("HEALTHCHECK --interval=x CMD y", "invalid duration"),
            ("HEALTHCHECK --interval=-1s CMD y", "invalid duration"),
            ("HEALTHCHECK --timeout=9999999h CMD y", "invalid duration"),
        ] {
            let error = apply_lines(&[line]).expect_err(line);
            assert!(error.message.contains(part), "{line}: {error}");
        }
    }
}
