//! Reads the files that a service's `env_file` names.
//!
//! `docker stack` takes each value literally, while Compose reads the file as a
//! `.env`. A file that only Compose accepts is read its way in both dialects.

use super::dotenv;
use super::encoding::{SAVE_AS_UTF8, UNDECODABLE};
use super::interpolate::Lookup;
use super::{Dialect, Reading};
use std::collections::BTreeMap;

/// Returns the file's variables. `is_raw` is set if the stack file requests literal values.
pub(super) fn read(
    (path, text): (&str, &str),
    is_raw: bool,
    lookup: Lookup<'_>,
    reading: &mut Reading,
) -> Result<BTreeMap<String, String>, String> {
    let parse_as_compose = || dotenv::parse(text, lookup).and_then(dotenv::DotEnv::reject_skipped);
    let variables: BTreeMap<String, String> = match parse_literal(text, lookup) {
        Ok(pairs) if is_raw => pairs.into_iter().collect(),
        Err(message) if is_raw => return Err(message),
        Ok(pairs) if reading.dialect == Dialect::Stack => {
            let literal: BTreeMap<String, String> = pairs.into_iter().collect();
            let other = parse_as_compose().map_or_else(|_| literal.clone(), |file| file.variables);
            let mut differing: Vec<&str> = (literal.keys().chain(other.keys()))
                .filter(|name| literal.get(*name) != other.get(*name))
                .map(String::as_str)
                .collect();
            differing.sort_unstable();
            differing.dedup();
            if !differing.is_empty() {
                let names = differing.join(", ");
                reading.differences.insert(format!(
                    "env_file ({path}: {names} read literally, with any quotes, comments and $)"
                ));
            }
            literal
        }
        literal => {
            let file = parse_as_compose()
                .map_err(|e| literal.err().unwrap_or_else(|| e.in_file(path).to_string()))?;
            let located = file
                .warnings
                .into_iter()
                .map(|warning| warning.in_file(path));
            reading
                .remarks
                .warnings
                .extend(located.map(|problem| problem.to_string()));
            file.variables
        }
    };
    reject_undecodable(variables)
}

pub(super) fn reject_undecodable(
    variables: BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, String> {
    let is_bad = |text: &str| text.contains([UNDECODABLE, '\0']);
    match variables
        .iter()
        .find(|(name, value)| is_bad(name) || is_bad(value))
    {
        Some((name, _)) => Err(format!("the variable {name:?} {SAVE_AS_UTF8}")),
        None => Ok(variables),
    }
}

/// Parses `NAME=VALUE` lines as Docker's client does: the value is everything after `=`, including
/// quotes. A bare name takes its value from `lookup`.
fn parse_literal(text: &str, lookup: Lookup<'_>) -> Result<Vec<(String, String)>, String> {
    let mut pairs = Vec::new();
    for line in text.trim_start_matches('\u{feff}').lines() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = match line.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (line, lookup(line)),
        };
        if name.is_empty() {
            return Err(format!("no variable name on line '{line}'"));
        }
        if name.contains([' ', '\t']) {
            return Err(format!("variable '{name}' contains whitespaces"));
        }
        pairs.extend(value.map(|value| (name.to_owned(), value)));
    }
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_pairs(pairs: Vec<(String, String)>) -> Vec<String> {
        pairs.iter().map(|(k, v)| format!("{k}={v}")).collect()
    }

    fn home(name: &str) -> Option<String> {
        (name == "HOME").then(|| "/root".to_owned())
    }

    #[test]
    fn env_file_values_are_read_literally() {
        let text = "\u{feff}# x\n\nA=\"1\" # 2\n  B=$A=b \nC=\nHOME\nNONE\r\n";
        let read = ["A=\"1\" # 2", "B=$A=b ", "C=", "HOME=/root"];
        assert_eq!(
            parse_literal(text, &home).map(format_pairs),
            Ok(read.map(str::to_owned).into())
        );
        assert!(parse_literal("A b=1", &home).is_err());
        assert!(parse_literal("=1", &home).is_err());
    }

    #[test]
    fn a_difference_from_compose_warns_without_showing_the_value() {
        let mut reading = Reading::default();
        let file = ("a.env", "A=\"secret\"\nB=2\nC=3 # three");
        assert_eq!(
            read(file, true, &home, &mut reading).unwrap()["A"],
            "\"secret\""
        );
        assert!(reading.differences.is_empty());
        assert_eq!(
            read(file, false, &home, &mut reading).unwrap()["C"],
            "3 # three"
        );
        let warnings = Vec::from_iter(reading.differences);
        assert!(warnings[0].contains("a.env: A, C read literally"));
        assert!(!warnings[0].contains("secret"));
    }

    #[test]
    fn a_file_that_only_compose_accepts_is_parsed_with_its_grammar() {
        let read = |text: &str| read(("a.env", text), false, &home, &mut Reading::default());
        assert_eq!(read("export A=\"a b\"").unwrap()["A"], "a b");
        assert_eq!(read("# \u{ffff}\nA=1").unwrap()["A"], "1");
        assert!(read("A=\u{ffff}").unwrap_err().contains("not UTF-8"));
    }
}
