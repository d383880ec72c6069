//! Flag tables and command-line parsing.
//!
//! A table is text with one flag per line: `short long type description`. `.` means no short form,
//! and `# Title` starts a group.
//!
//! clap does the tokenizing, but semantics and error messages follow Docker's flag parser:
//! clustered short flags, attached values, `--bool=false`, and the last value of a repeated scalar
//! wins. For commands such as `run` and `exec`, flags end at the first operand.

use std::collections::BTreeMap;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction};

use super::go_literal::{parse_bool, parse_int};
use super::suggestion::suggestion;
use skep_console::units;

/// One flag of a table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flag {
    pub(super) group: &'static str,
    pub(crate) short: Option<char>,
    pub(crate) long: &'static str,
    /// The value's type: `bool`, `string`, `list`, `int`, `bytes`, …
    pub(crate) kind: &'static str,
    pub(crate) about: &'static str,
}

/// Whether flags may follow operands.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FlagOrder {
    Mixed,
    FlagsFirst,
}

/// All values of the flags given on a command line.
#[derive(Debug, Default)]
pub(crate) struct Flags {
    values: BTreeMap<&'static str, Vec<String>>,
    count_after_dashes: Option<usize>,
}

#[derive(Debug)]
pub(crate) struct ParsedArgs {
    pub(crate) flags: Flags,
    pub(crate) operands: Vec<String>,
}

/// A command-line error, with the message of Docker's parser.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct FlagError {
    pub(crate) message: String,
}

impl FlagError {
    /// Returns the error for an unknown flag.
    pub(crate) fn unknown(word: &str) -> Self {
        match word.strip_prefix("--") {
            Some(long) => Self {
                message: format!("unknown flag: --{}", long.split('=').next().unwrap_or(long)),
            },
            None => {
                let first = word.chars().nth(1).unwrap_or('-');
                Self {
                    message: format!("unknown shorthand flag: {first:?} in {word}"),
                }
            }
        }
    }

    fn invalid_value(flag: &Flag, value: &str, reason: &str) -> Self {
        let name = match flag.short {
            Some(short) => format!("-{short}, --{}", flag.long),
            None => format!("--{}", flag.long),
        };
        Self {
            message: format!("invalid argument {value:?} for {name:?} flag: {reason}"),
        }
    }
}

/// Parses the blocks of a flag table and adds `--help`.
pub(crate) fn table(blocks: &[&'static str]) -> Vec<Flag> {
    let mut flags = Vec::new();
    let mut group = "";
    for line in blocks.iter().flat_map(|block| block.lines()) {
        let line = line.trim();
        if let Some(title) = line.strip_prefix("# ") {
            group = title;
            continue;
        }
        let mut parts = line.splitn(4, ' ');
        let Some(short) = parts.next() else {
            continue;
        };
        let Some(long) = parts.next() else {
            continue;
        };
        let Some(kind) = parts.next() else {
            continue;
        };
        let short = short.chars().next().filter(|c| *c != '.');
        flags.push(Flag {
            group,
            short,
            long,
            kind,
            about: parts.next().unwrap_or(""),
        });
    }
    if !flags.iter().any(|f| f.long == "help") {
        flags.push(Flag {
            group: "",
            short: None,
            long: "help",
            kind: "bool",
            about: "Print usage",
        });
    }
    flags
}

/// Validates a value for a flag kind. Errors use Docker's messages.
pub(super) type ValueCheck = fn(kind: &str, value: &str) -> Result<(), String>;

/// Parses a command line against a flag table and validates the values with `check`.
pub(crate) fn parse(
    table: &[Flag],
    args: &[String],
    order: FlagOrder,
    check: ValueCheck,
) -> Result<ParsedArgs, FlagError> {
    let matches = parser(table, order)
        .try_get_matches_from(args)
        .map_err(|e| to_flag_error(&e, table, args))?;
    let dashes = args.iter().position(|arg| arg == "--");
    let mut flags = Flags {
        count_after_dashes: dashes.map(|index| args.len() - index - 1),
        ..Flags::default()
    };
    for flag in table {
        let values: Vec<String> = matches
            .get_many::<String>(flag.long)
            .map(|v| v.cloned().collect())
            .unwrap_or_default();
        for value in &values {
            check(flag.kind, value)
                .map_err(|reason| FlagError::invalid_value(flag, value, &reason))?;
        }
        if !values.is_empty() {
            flags.values.insert(flag.long, values);
        }
    }
    let operands = matches
        .get_many::<String>(OPERANDS)
        .map(|v| v.cloned().collect())
        .unwrap_or_default();
    Ok(ParsedArgs { flags, operands })
}

/// A name no flag can have.
const OPERANDS: &str = "\0operands";

fn parser(table: &[Flag], order: FlagOrder) -> clap::Command {
    let mut parser = clap::Command::new("")
        .no_binary_name(true)
        .disable_help_flag(true)
        .disable_version_flag(true);
    for flag in table {
        let mut arg = Arg::new(flag.long)
            .long(flag.long)
            .action(ArgAction::Append);
        if let Some(short) = flag.short {
            arg = arg.short(short);
        }
        arg = if flag.kind == "bool" {
            arg.num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true")
        } else {
            arg.num_args(1).allow_hyphen_values(true)
        };
        parser = parser.arg(arg);
    }
    let operands = Arg::new(OPERANDS)
        .num_args(0..)
        .action(ArgAction::Append)
        .trailing_var_arg(order == FlagOrder::FlagsFirst);
    parser.arg(operands)
}

fn to_flag_error(error: &clap::Error, table: &[Flag], args: &[String]) -> FlagError {
    let invalid_arg = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(name)) => name.clone(),
        Some(ContextValue::Strings(names)) => names.first().cloned().unwrap_or_default(),
        _ => String::new(),
    };
    if error.kind() == ErrorKind::UnknownArgument {
        if invalid_arg.starts_with("--") {
            let word = invalid_arg
                .trim_start_matches('-')
                .split('=')
                .next()
                .unwrap_or_default();
            let hint = suggestion(
                word,
                "--",
                table
                    .iter()
                    .filter(|flag| !flag.about.is_empty())
                    .map(|flag| flag.long),
            );
            let text = format!("{}\n{hint}", FlagError::unknown(&invalid_arg).message);
            return FlagError {
                message: text.trim_end().to_owned(),
            };
        }
        let letter = invalid_arg.chars().nth(1).unwrap_or('-');
        let cluster = args
            .iter()
            .find(|w| w.starts_with('-') && !w.starts_with("--") && w.contains(letter))
            .map_or(invalid_arg.as_str(), String::as_str);
        // Report from the unknown letter on; the earlier letters were valid.
        let tail = cluster.find(letter).map_or("", |at| &cluster[at..]);
        return FlagError {
            message: format!("unknown shorthand flag: {letter:?} in -{tail}"),
        };
    }
    // The remaining case is a missing value for the last argument.
    let last = args.last().map_or("", String::as_str);
    if last.starts_with("--") {
        return FlagError {
            message: format!("flag needs an argument: {last}"),
        };
    }
    let letter = last.chars().last().unwrap_or('-');
    if table.iter().any(|f| f.short == Some(letter)) && last.starts_with('-') {
        return FlagError {
            message: format!("flag needs an argument: {letter:?} in -{letter}"),
        };
    }
    FlagError {
        message: error
            .to_string()
            .trim_start_matches("error: ")
            .lines()
            .next()
            .unwrap_or("")
            .to_owned(),
    }
}

impl Flags {
    /// Gives a flag a value, as if the command line had.
    pub(crate) fn set(&mut self, long: &'static str, value: String) {
        self.values.insert(long, vec![value]);
    }

    /// Adds the flags of another part of the command line. They come first.
    pub(crate) fn add_earlier(&mut self, earlier: Self) {
        for (long, values) in earlier.values {
            self.values.entry(long).or_default().splice(..0, values);
        }
    }

    /// Returns how many arguments follow the first `--`, if there is one.
    pub(crate) fn count_after_dashes(&self) -> Option<usize> {
        self.count_after_dashes
    }

    /// Whether no flag was given at all.
    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Whether the flag was given.
    pub(crate) fn changed(&self, long: &str) -> bool {
        self.values.contains_key(long)
    }

    /// Returns the flag's last value.
    pub(crate) fn get(&self, long: &str) -> Option<&str> {
        self.values
            .get(long)
            .and_then(|values| values.last())
            .map(String::as_str)
    }

    /// Returns the flag's last value, or the empty string.
    pub(crate) fn str(&self, long: &str) -> &str {
        self.get(long).unwrap_or("")
    }

    /// Returns all of the flag's values, in order.
    pub(crate) fn list(&self, long: &str) -> &[String] {
        self.values.get(long).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn bool(&self, long: &str) -> bool {
        self.bool_or(long, false)
    }

    pub(crate) fn bool_or(&self, long: &str, default: bool) -> bool {
        self.get(long)
            .and_then(|v| parse_bool(v).ok())
            .unwrap_or(default)
    }

    /// Returns an integer flag. Values are validated during parsing, so `None` means absent.
    pub(crate) fn int(&self, long: &str) -> Option<i64> {
        self.get(long).and_then(|v| parse_int(v).ok())
    }

    pub(crate) fn float(&self, long: &str) -> Option<f64> {
        self.get(long).and_then(|v| v.parse().ok())
    }

    /// Returns a size such as `512m` in bytes.
    pub(crate) fn bytes(&self, long: &str) -> Option<i64> {
        self.get(long).and_then(|v| units::ram_in_bytes(v).ok())
    }

    /// Returns a CPU count such as `0.5` in billionths of a CPU.
    pub(crate) fn nano_cpus(&self, long: &str) -> Option<i64> {
        self.get(long).and_then(|v| units::nano_cpus(v).ok())
    }

    /// Returns a duration such as `1m30s` in nanoseconds.
    pub(crate) fn duration(&self, long: &str) -> Option<i64> {
        self.get(long).and_then(|v| units::parse_duration(v).ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "# General
        d detach bool Run apart
        i interactive bool Keep stdin
        t tty bool Terminal
        p publish list Ports
        . name string Name
        m memory bytes Memory
        . cpus decimal CPUs";

    fn split_args(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    fn parse_line(line: &str, order: FlagOrder) -> Result<ParsedArgs, FlagError> {
        parse(&table(&[TABLE]), &split_args(line), order, |_, _| Ok(()))
    }

    #[test]
    fn clusters_attached_values_and_explicit_booleans() {
        let p = parse_line(
            "-it -p8000:8000 -p 1:2 --detach=false --name=x -m 64m img",
            FlagOrder::FlagsFirst,
        )
        .unwrap();
        assert!(p.flags.bool("interactive") && p.flags.bool("tty") && !p.flags.bool("detach"));
        assert!(p.flags.changed("detach"));
        assert_eq!(p.flags.list("publish"), ["8000:8000", "1:2"]);
        assert_eq!(p.flags.bytes("memory"), Some(64 << 20));
        assert_eq!(p.operands, ["img"]);
    }

    #[test]
    fn flags_end_at_the_first_operand_when_they_must() {
        let p = parse_line("-d img sh -c x --name y -- z", FlagOrder::FlagsFirst).unwrap();
        assert_eq!(
            p.operands,
            ["img", "sh", "-c", "x", "--name", "y", "--", "z"]
        );
        assert!(!p.flags.changed("name"));
        let p = parse_line("a -d b --name y -- -c", FlagOrder::Mixed).unwrap();
        assert_eq!(p.operands, ["a", "b", "-c"]);
        assert_eq!(p.flags.str("name"), "y");
    }

    #[test]
    fn error_messages_match_docker() {
        let error_for = |line| parse_line(line, FlagOrder::FlagsFirst).unwrap_err().message;
        assert_eq!(error_for("--foo=1 img"), "unknown flag: --foo");
        assert_eq!(error_for("-itx img"), "unknown shorthand flag: 'x' in -x");
        assert_eq!(error_for("--name"), "flag needs an argument: --name");
        assert_eq!(error_for("-p"), "flag needs an argument: 'p' in -p");
    }

    #[test]
    fn a_lone_dash_and_negative_values_are_values() {
        let p = parse_line("--name -x -", FlagOrder::Mixed).unwrap();
        assert_eq!(p.flags.str("name"), "-x");
        assert_eq!(p.operands, ["-"]);
    }
}
