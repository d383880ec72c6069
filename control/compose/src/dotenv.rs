//! Parses variables in the grammar of Compose's `.env` files.
//!
//! A statement is `[export] NAME=VALUE`, `NAME: VALUE`, or a name alone, which
//! takes its value from the environment. Quoted values may span lines. Variables
//! are substituted except in single quotes.

use super::encoding::{SAVE_AS_UTF8, UNDECODABLE, position_at};
use super::error::{ComposeError, Position};
use super::interpolate::{Lookup, substitute};
use super::variable_uses::Read;
use skep_model::secrecy;
use skep_model::variables::VariableState;
use std::collections::BTreeMap;

/// Maximum total bytes of all values in one file, after substitution.
const VALUES_BYTES_MAX: usize = 16 << 20;

#[derive(Debug, Default)]
pub(super) struct DotEnv {
    pub(super) variables: BTreeMap<String, String>,
    /// Lines that were skipped because they are not statements. Compose rejects them.
    pub(super) skipped: Vec<ComposeError>,
    pub(super) warnings: Vec<ComposeError>,
    /// What each variable was made of.
    pub(super) reads: Vec<(String, Read)>,
}

impl DotEnv {
    /// Fails if any line was skipped.
    pub(super) fn reject_skipped(mut self) -> Result<Self, ComposeError> {
        if self.skipped.is_empty() {
            Ok(self)
        } else {
            Err(self.skipped.swap_remove(0))
        }
    }
}

pub(super) fn parse(text: &str, lookup: Lookup<'_>) -> Result<DotEnv, ComposeError> {
    // UTF-16 without its mark has NULs. Its names would all be wrong, and so its variables unset.
    if let Some(at) = text.find('\0') {
        let message = format!("this {SAVE_AS_UTF8}");
        return Err(ComposeError::new(position_at(text, at), message));
    }
    let mut parser = Parser {
        rest: text.trim_start_matches('\u{feff}'),
        line: 1,
        bytes: 0,
        lookup,
        file: DotEnv::default(),
    };
    loop {
        parser.advance_to(parser.rest.trim_start());
        if parser.rest.is_empty() {
            return Ok(parser.file);
        } else if parser.rest.starts_with('#') {
            parser.take_line();
        } else {
            parser.parse_statement()?;
        }
    }
}

/// Returns true for white space other than a newline.
fn is_blank(c: char) -> bool {
    "\t\u{b}\u{c}\r \u{85}\u{a0}".contains(c)
}

struct Parser<'a> {
    rest: &'a str,
    line: usize,
    /// Total size of the values parsed so far.
    bytes: usize,
    lookup: Lookup<'a>,
    file: DotEnv,
}

impl<'a> Parser<'a> {
    /// Moves on to `rest`, a suffix of the remaining text.
    fn advance_to(&mut self, rest: &'a str) {
        let passed = &self.rest[..self.rest.len() - rest.len()];
        self.line += passed.matches('\n').count();
        self.rest = rest;
    }

    fn take_line(&mut self) -> &'a str {
        let (line, rest) = self.rest.split_once('\n').unwrap_or((self.rest, ""));
        self.advance_to(rest);
        line
    }

    fn parse_statement(&mut self) -> Result<(), ComposeError> {
        let position = Position {
            line: self.line,
            column: 1,
        };
        let problem = |message: String| ComposeError::new(position, message);
        let exported = self.rest.strip_prefix("export");
        if let Some(rest) = exported.filter(|rest| rest.starts_with([' ', '\t'])) {
            self.advance_to(rest.trim_start_matches(is_blank));
        }
        let end = self.rest.find(['=', ':', '\n']).unwrap_or(self.rest.len());
        let (name, rest) = self.rest.split_at(end);
        let name = name.trim_end();
        let is_allowed = |c: char| c.is_alphanumeric() || "_.-[]".contains(c);
        let value = rest.strip_prefix(['=', ':']);
        if name.is_empty() || !name.chars().all(is_allowed) {
            // Labels have names such as `example.org/owner`.
            let is_named = !name.is_empty() && !name.contains(char::is_whitespace);
            if !(is_named && rest.starts_with('=')) {
                let message = "this line is not NAME=VALUE: correct it, or start it with #";
                self.file.skipped.push(problem(message.to_owned()));
                self.take_line();
                return Ok(());
            }
        }
        let value = match value {
            Some(value) => {
                self.advance_to(value.trim_start_matches(is_blank));
                Some(self.parse_value(name, position).map_err(problem)?)
            }
            None => {
                self.advance_to(rest);
                let value = (self.lookup)(name);
                let read = Read {
                    name: name.to_owned(),
                    state: VariableState::of(value.as_deref(), VariableState::Unset),
                };
                self.file.reads.push((name.to_owned(), read));
                value
            }
        };
        let Some(value) = value else { return Ok(()) };
        if value.contains(UNDECODABLE) {
            let message = format!("the value of {name} {SAVE_AS_UTF8}");
            self.file.warnings.push(problem(message));
        }
        self.bytes += value.len();
        if self.bytes > VALUES_BYTES_MAX {
            let message = format!("the values total more than {VALUES_BYTES_MAX} bytes");
            return Err(problem(message));
        }
        self.file.variables.insert(name.to_owned(), value);
        Ok(())
    }

    fn parse_value(&mut self, made: &str, position: Position) -> Result<String, String> {
        let template = match self.rest.chars().next() {
            Some('\'') => return self.parse_quoted('\'', position),
            Some('"') => unescape(&self.parse_quoted('"', position)?),
            _ => {
                let line = self.take_line();
                let (value, _comment) = line.split_once(" #").unwrap_or((line, ""));
                value.trim_end().to_owned()
            }
        };
        let earlier = &self.file.variables;
        let lookup = |name: &str| (self.lookup)(name).or_else(|| earlier.get(name).cloned());
        let hide = |message: String| {
            let shown = if secrecy::is_secret(made, &template) {
                secrecy::HIDDEN.to_owned()
            } else {
                secrecy::hide(&template)
            };
            message.replace(&format!("{template:?}"), &format!("{shown:?}"))
        };
        let mut expanded = substitute(&template, super::Dialect::Compose, &lookup).map_err(hide)?;
        expanded.hide_password(made, &template);
        let warnings = expanded
            .warnings()
            .map(|message| ComposeError::new(position, message));
        self.file.warnings.extend(warnings);
        let reads = expanded.reads.into_iter();
        self.file
            .reads
            .extend(reads.map(|read| (made.to_owned(), read)));
        Ok(expanded.text)
    }

    /// Reads up to the closing quote, and removes the backslash from escaped quotes.
    fn parse_quoted(&mut self, quote: char, position: Position) -> Result<String, String> {
        let mut value = String::new();
        let mut chars = self.rest[1..].chars();
        loop {
            match chars.next() {
                None => {
                    return Err(format!(
                        "unterminated quoted value: add the closing {quote}"
                    ));
                }
                Some(c) if c == quote => break,
                Some('\\') => match chars.next() {
                    Some(c) if c == quote => value.push(c),
                    other => value.extend(['\\'].into_iter().chain(other)),
                },
                Some(c) => value.push(c),
            }
        }
        self.advance_to(chars.as_str());
        let after = self.rest.trim_start_matches(is_blank);
        if !after.is_empty() && !after.starts_with(['\n', '#']) {
            let message = format!(
                "the value ends at its second {quote}, before the end of the line: \
                 write \\{quote} for a quote inside it"
            );
            self.file
                .warnings
                .push(ComposeError::new(position, message));
        }
        Ok(value)
    }
}

/// Resolves the escapes of a double-quoted value. Unknown ones keep their backslash.
fn unescape(text: &str) -> String {
    let mut value = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('\\') {
        value += before;
        let (replacement, length) = match after.as_bytes() {
            [b'$', ..] => ("$$".to_owned(), 1),
            [b'0', digits @ ..] => {
                let count = digits.iter().take(3).take_while(|c| c.is_ascii_digit());
                let digits = &after[1..=count.count()];
                let code = u8::from_str_radix(digits, 8).ok();
                let octal = code.filter(|_| digits.len() == 3).map(char::from);
                // Compose drops the 0 of a malformed octal escape.
                let text = octal.map_or_else(|| format!("\\{digits}"), String::from);
                (text, 1 + digits.len())
            }
            bytes => {
                let at = bytes
                    .first()
                    .and_then(|c| b"abfnrtv\"\\".iter().position(|item| item == c));
                match at {
                    Some(at) => (char::from(b"\x07\x08\x0c\n\r\t\x0b\"\\"[at]).into(), 1),
                    None => ("\\".to_owned(), 0),
                }
            }
        };
        value += &replacement;
        rest = &after[length..];
    }
    value + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<DotEnv, ComposeError> {
        parse(text, &|name| (name == "HOME").then(|| "/root".to_owned()))
    }

    #[test]
    fn utf_16_without_its_mark_is_refused() {
        for text in ["V\0=\0o\0k\0", "#\0 \0V\0=\x001\0", "\0V\0=\x001\0\r\0\n"] {
            let error = read(text).expect_err(text).to_string();
            assert!(error.contains("save the file as UTF-8"), "{error}");
        }
    }

    #[test]
    fn no_message_and_no_record_has_a_part_of_a_password() {
        for line in [
            "DB_PASS=Db${hunter2",
            "DB_PASS=Db$hunter2",
            "URL=db://u:a$hunter2@db",
        ] {
            let said = match read(line) {
                Ok(file) => format!("{:?} {:?}", file.warnings[0], file.reads),
                Err(error) => format!("{error:?}"),
            };
            assert!(!said.contains("hunter2"), "{said}");
        }
        for line in ["DB_PASS=$VAULT", "DB_PASS=a${VAULT}", "CITY=a$VAULT"] {
            assert_eq!(read(line).unwrap().reads[0].1.name, "VAULT");
        }
    }

    #[test]
    fn values_are_read_as_compose_reads_them() {
        for (text, value) in [
            ("export X=1 # one", "1"),
            ("X = a b \r\n", "a b"),
            ("X: a", "a"),
            ("X=#00ff7f", "#00ff7f"),
            ("X=\"one\ntwo\"\nY=1", "one\ntwo"),
            ("X='one\n$HOME #'", "one\n$HOME #"),
            (r#"X="D:\\notes\\today""#, r"D:\notes\today"),
            (r#"X="\"\t\0101\$HOME\q""#, "\"\tA$HOME\\q"),
            (r"X='it\'s\n'", r"it's\n"),
            ("X=$(date +%s)", "$(date +%s)"),
            ("X=$2b$12$!", "$2b$12$!"),
            ("A=1\nX=${NONE:-$A$HOME}", "1/root"),
            ("X=${NONE:-{\"a\":1}}", "{\"a\":1}"),
        ] {
            let file = read(text).unwrap();
            assert_eq!(file.variables["X"], value, "{text}");
            assert!(
                file.warnings.is_empty() && file.skipped.is_empty(),
                "{text}"
            );
        }
    }

    #[test]
    fn nothing_is_dropped_silently() {
        let file = read("A=pa$word\nB='a'b\njust words\nC=\u{ffff}\n# \u{ffff}").unwrap();
        let lines = |all: &[ComposeError]| {
            all.iter()
                .map(|item| item.position.line)
                .collect::<Vec<_>>()
        };
        assert_eq!(lines(&file.warnings), [1, 2, 4]);
        assert_eq!(lines(&file.skipped), [3]);
    }

    #[test]
    fn errors_name_their_line() {
        let error = |text: &str| read(text).unwrap_err().in_file(".env").to_string();
        assert!(error("A='1\n'\nB=\"b").starts_with(".env:3:1: unterminated quoted value"));
        assert!(error("A=1\nB=${").starts_with(".env:2:1: has an invalid"));
        assert!(error(&format!("A=1\n{}", "A=$A$A\n".repeat(60))).contains("more than"));
    }
}
