//! Parses `key=value` arguments and files for labels, options and environment variables.

use std::cell::OnceCell;
use std::collections::BTreeMap;

/// Converts arguments to a map. An argument without `=` gets an empty value.
pub(crate) fn to_map(args: &[String]) -> BTreeMap<String, String> {
    args.iter()
        .map(|arg| {
            arg.split_once('=')
                .map_or((arg.clone(), String::new()), |(k, v)| {
                    (k.to_owned(), v.to_owned())
                })
        })
        .collect()
}

/// Collects variables from files and then from flags. A bare name takes its value from the client's
/// environment. If it is unset there, a file's entry is dropped and a flag's stays bare.
pub(crate) fn environment(files: &[String], args: &[String]) -> Result<Vec<String>, String> {
    let undecodable = OnceCell::new();
    let lookup = |name: &str| {
        let value = std::env::var_os(name)?.into_string();
        value.map_err(|_| undecodable.set(name.to_owned())).ok()
    };
    let mut entries = Vec::new();
    for path in files {
        entries.extend(read_env_file(path, &lookup)?);
    }
    for arg in args {
        entries.push(resolve_variable(arg, &lookup)?);
    }
    match undecodable.get() {
        Some(name) => Err(format!(
            "the shell's variable {name} is not UTF-8: set it in UTF-8"
        )),
        None => Ok(entries),
    }
}

/// Collects labels from files and then from flags.
pub(crate) fn labels(
    files: &[String],
    args: &[String],
) -> Result<BTreeMap<String, String>, String> {
    let mut entries = Vec::new();
    for path in files {
        entries.extend(read_env_file(path, &|_| None)?);
    }
    entries.extend(args.iter().cloned());
    Ok(to_map(&entries))
}

/// Rejects a variable without a name.
pub(super) fn check_variable_name(arg: &str) -> Result<(), String> {
    if arg.is_empty() || arg.starts_with('=') {
        return Err(format!("invalid environment variable: {arg}"));
    }
    Ok(())
}

/// Rejects a label whose name is empty or contains whitespace.
pub(super) fn check_label_name(arg: &str) -> Result<(), String> {
    match arg.split_once('=').map_or(arg, |(name, _)| name) {
        "" => Err(format!("invalid label '{arg}': empty name")),
        name if name.contains(char::is_whitespace) => Err(format!(
            "invalid label '{arg}': label name contains whitespace"
        )),
        _ => Ok(()),
    }
}

/// Returns `NAME=VALUE`, filling in a bare name from the client's environment if it is set there.
fn resolve_variable(arg: &str, lookup: &dyn Fn(&str) -> Option<String>) -> Result<String, String> {
    check_variable_name(arg)?;
    if arg.contains('=') {
        return Ok(arg.to_owned());
    }
    Ok(lookup(arg).map_or_else(|| arg.to_owned(), |value| format!("{arg}={value}")))
}

/// Maximum bytes read from an env or label file.
const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;

fn read_env_file(
    path: &str,
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<String>, String> {
    use std::io::Read;
    let read = || -> std::io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?
            .take(FILE_BYTES_MAX + 1)
            .read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().map_err(|e| {
        let text = skep_console::files::error_text(&e);
        match e.kind() {
            std::io::ErrorKind::IsADirectory => {
                format!("invalid env file ({path}): read {path}: {text}")
            }
            _ => format!("open {path}: {text}"),
        }
    })?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!(
            "invalid env file ({path}): it is larger than {FILE_BYTES_MAX} bytes"
        ));
    }
    parse_env_file(path, &bytes, lookup)
}

/// Parses an env file, skipping comments and blank lines.
fn parse_env_file(
    path: &str,
    bytes: &[u8],
    lookup: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<String>, String> {
    let text = skep_units::text::decode(bytes)
        .map_err(|error| format!("env file {path} contains invalid utf8 bytes: {error}"))?;
    let mut entries = Vec::new();
    for line in text.lines() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = line
            .split_once('=')
            .map_or((line, None), |(n, v)| (n, Some(v)));
        if name.is_empty() {
            return Err(format!(
                "invalid env file ({path}): no variable name on line {:?}",
                line
            ));
        }
        if name.contains(char::is_whitespace) {
            return Err(format!(
                "invalid env file ({path}): variable '{name}' contains whitespaces"
            ));
        }
        if let Some(value) = value.map(str::to_owned).or_else(|| lookup(name)) {
            entries.push(format!("{name}={value}"));
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fake_env(name: &str) -> Option<String> {
        (name == "HOME").then(|| "/root".to_owned())
    }

    #[test]
    fn key_value_arguments_become_a_map() {
        let args = ["a=b=c".to_owned(), "d".to_owned()];
        assert_eq!(
            to_map(&args),
            BTreeMap::from([("a".into(), "b=c".into()), ("d".into(), String::new())])
        );
    }

    #[test]
    fn bare_names_take_the_clients_value() {
        assert_eq!(resolve_variable("HOME", &fake_env), Ok("HOME=/root".into()));
        assert_eq!(resolve_variable("NOPE", &fake_env), Ok("NOPE".into()));
        assert_eq!(
            resolve_variable("=x", &fake_env),
            Err("invalid environment variable: =x".into())
        );
    }

    #[test]
    fn an_oversized_file_is_refused_and_not_truncated() {
        assert!(
            read_env_file("/dev/zero", &fake_env)
                .unwrap_err()
                .contains("larger than")
        );
    }

    #[test]
    fn files_have_comments_and_bare_names() {
        let text = b"# no\n\nA=1 # kept\n  B=\nHOME\nNOPE\n";
        assert_eq!(
            parse_env_file("f", text, &fake_env).unwrap(),
            ["A=1 # kept", "B=", "HOME=/root"]
        );
        assert_eq!(
            parse_env_file("f", b"A B=1", &fake_env).unwrap_err(),
            "invalid env file (f): variable 'A B' contains whitespaces"
        );
    }
}
