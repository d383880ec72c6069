//! Substitutes variables in a stack file's values: `$NAME`, `${NAME}`, and the operators `:-`, `-`,
//! `:?`, `?`, `:+` and `+`.
//!
//! Keys are not substituted, and `$$` is a literal dollar sign. A `$` that starts no variable stays.
//! In a default, `docker stack` substitutes only `${...}`, and Compose everything.

use super::Dialect;
use super::encoding::UNDECODABLE;
use super::error::ComposeError;
use super::site_variables;
use super::variable_uses::Read;
use super::yaml::node::{Node, Value};
use skep_model::secrecy;
use skep_model::variables::VariableState;

/// Deepest nesting of `${...}` in defaults.
const DEPTH_MAX: usize = 16;
/// Longest value after substitution, in bytes. Variables that are defined by each
/// other can double in size with every line.
const VALUE_BYTES_MAX: usize = 4 << 20;

/// Returns the value of a variable, if it is set.
pub(super) type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Substitutes the variables in every string value under `node`.
pub(super) fn interpolate(
    node: &mut Node,
    dialect: Dialect,
    lookup: Lookup<'_>,
    warnings: &mut Vec<ComposeError>,
) -> Result<(), ComposeError> {
    let position = node.position;
    match &mut node.value {
        Value::Text(text) if text.contains('$') => {
            let expanded = substitute(text, dialect, lookup);
            let expanded = expanded.map_err(|message| ComposeError::new(position, message))?;
            if expanded.text.contains(UNDECODABLE) {
                let message =
                    "uses a variable of the shell or of .env that is not UTF-8: set it in UTF-8";
                return Err(ComposeError::new(position, message));
            }
            warnings.extend(
                expanded
                    .warnings()
                    .map(|message| ComposeError::new(position, message)),
            );
            let by_compose = substitute(text, Dialect::Compose, lookup);
            if by_compose.is_ok_and(|other| other.text != expanded.text) {
                let message = "a $ in this default is kept as it is, while Compose would substitute \
                    it: write ${NAME} for a variable";
                warnings.push(ComposeError::new(position, message));
            }
            *text = expanded.text;
        }
        Value::List(items) => {
            for (number, item) in items.iter_mut().enumerate() {
                interpolate(item, dialect, lookup, warnings)
                    .map_err(|p| p.within(number.to_string()))?;
            }
        }
        Value::Map(entries) => {
            for entry in entries {
                interpolate(&mut entry.node, dialect, lookup, warnings)
                    .map_err(|p| p.within(&entry.key))?;
            }
        }
        _ => {}
    }
    Ok(())
}

/// A text after substitution.
#[derive(Debug, Default)]
pub(super) struct Expanded {
    pub(super) text: String,
    pub(super) reads: Vec<Read>,
}

impl Expanded {
    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        let reads = self.reads.iter();
        let unset = reads.filter(|read| read.state == VariableState::Unset);
        unset.map(|Read { name, .. }| {
            let subject = match split_name(name) {
                Some((_, "")) => format!("the variable {name:?}"),
                _ => name.clone(),
            };
            format!(
                "{subject} is not set, so it is replaced by an empty string: \
                 set it, or write $$ for a dollar sign"
            )
        })
    }

    /// A `$` amid a password is seldom meant as a variable, so what follows it is a part of that
    /// password. This describes such a name in place of quoting it. `source` is the value of `made`.
    pub(super) fn hide_password(&mut self, made: &str, source: &str) {
        let secrets = secrecy::secrets_of(made, source);
        for read in &mut self.reads {
            let unbraced = format!("${}", read.name);
            let is_part = |secret: &&str| secret.contains(&unbraced) && **secret != unbraced;
            if read.state == VariableState::Unset && secrets.iter().any(is_part) {
                read.name = format!("the variable after the $ in {made}");
            }
        }
    }
}

/// Substitutes the variables in `text`.
pub(super) fn substitute(
    text: &str,
    dialect: Dialect,
    lookup: Lookup<'_>,
) -> Result<Expanded, String> {
    let mut substitution = Substitution {
        source: text,
        dialect,
        lookup,
        output: Expanded::default(),
    };
    substitution.expand(text, 0)?;
    Ok(substitution.output)
}

struct Substitution<'a> {
    source: &'a str,
    dialect: Dialect,
    lookup: Lookup<'a>,
    output: Expanded,
}

impl Substitution<'_> {
    /// Expands and appends `text`, which is nested in `depth` defaults.
    fn expand(&mut self, text: &str, depth: usize) -> Result<(), String> {
        if depth > DEPTH_MAX {
            return Err(self.syntax_error());
        }
        let is_literal = self.dialect == Dialect::Stack && depth > 0;
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('$') {
            self.push(before)?;
            rest = if let Some(inner) = after.strip_prefix('{') {
                let end = self
                    .find_closing_brace(inner)
                    .ok_or_else(|| self.syntax_error())?;
                self.expand_braced(&inner[..end], depth)?;
                &inner[end + 1..]
            } else if after.starts_with(if is_literal { "${" } else { "$" }) {
                self.push("$")?;
                &after[1..]
            } else if let Some((name, after)) = split_name(after).filter(|_| !is_literal) {
                self.push_variable(name)?;
                after
            } else {
                self.push("$")?;
                after
            };
        }
        self.push(rest)
    }

    fn push(&mut self, text: &str) -> Result<(), String> {
        if self.output.text.len() + text.len() > VALUE_BYTES_MAX {
            return Err(format!(
                "has more than {VALUE_BYTES_MAX} bytes with its variables substituted"
            ));
        }
        self.output.text += text;
        Ok(())
    }

    fn push_variable(&mut self, name: &str) -> Result<(), String> {
        let value = (self.lookup)(name);
        self.note(name, value.as_deref(), VariableState::Unset);
        self.push(&value.unwrap_or_default())
    }

    fn note(&mut self, name: &str, value: Option<&str>, if_unset: VariableState) {
        self.output.reads.push(Read {
            name: name.to_owned(),
            state: VariableState::of(value, if_unset),
        });
    }

    /// Appends the value of `${expression}`.
    fn expand_braced(&mut self, expression: &str, depth: usize) -> Result<(), String> {
        let (name, rest) = split_name(expression).ok_or_else(|| self.syntax_error())?;
        let value = (self.lookup)(name);
        let is_open = |value: &String| site_variables::is_placeholder_of(name, value);
        if !rest.is_empty() && value.as_ref().is_some_and(is_open) {
            return self.push_open(name, rest, depth);
        }
        if !rest.is_empty() {
            self.note(name, value.as_deref(), VariableState::Defaulted);
        }
        // With a colon, an empty value counts as unset.
        let (value, operation) = match rest.strip_prefix(':') {
            Some(operation) => (value.filter(|value| !value.is_empty()), operation),
            None if rest.is_empty() => return self.push_variable(name),
            None => (value, rest),
        };
        match (operation.split_at_checked(1), value) {
            (Some(("-" | "?", _)), Some(value)) => self.push(&value),
            (Some(("-", text)), None) | (Some(("+", text)), Some(_)) => {
                self.expand(text, depth + 1)
            }
            (Some(("+", _)), None) => Ok(()),
            (Some(("?", message)), None) => Err(format!(
                "required variable {name} is missing a value: {message}"
            )),
            _ => Err(self.syntax_error()),
        }
    }

    /// Appends an expression whose variable only a site knows. Its text is expanded now.
    fn push_open(&mut self, name: &str, operation: &str, depth: usize) -> Result<(), String> {
        let mut operators = [":-", ":+", ":?", "-", "+", "?"].into_iter();
        let operator = operators.find(|operator| operation.starts_with(operator));
        let operator = operator.ok_or_else(|| self.syntax_error())?;
        let start = self.output.text.len();
        self.expand(&operation[operator.len()..], depth + 1)?;
        let text = self.output.text.split_off(start);
        self.push(&site_variables::with_operator(name, operator, &text))
    }

    /// Finds the brace that closes the one before `text`. Compose pairs all braces,
    /// within one line, and takes the line's last if they do not pair up.
    fn find_closing_brace(&self, text: &str) -> Option<usize> {
        let is_compose = self.dialect == Dialect::Compose;
        let mut depth = 1;
        let mut before = ' ';
        let mut last = None;
        for (at, c) in text.char_indices() {
            match c {
                '\n' if is_compose => break,
                // Compose skips the character after an opening brace.
                _ if is_compose && before == '{' => {
                    last = if c == '}' { Some(at) } else { last };
                    before = ' ';
                    continue;
                }
                '{' if is_compose || before == '$' => depth += 1,
                '}' if depth == 1 => return Some(at),
                '}' => {
                    depth -= 1;
                    last = Some(at);
                }
                _ => {}
            }
            before = c;
        }
        last.filter(|_| is_compose)
    }

    fn syntax_error(&self) -> String {
        format!(
            "has an invalid interpolation format: {:?}; you may need to escape any $ with another $",
            self.source
        )
    }
}

/// Splits a leading variable name from the rest of `text`.
pub(super) fn split_name(text: &str) -> Option<(&str, &str)> {
    let is_letter = |c: char| c == '_' || c.is_ascii_alphabetic();
    if !text.starts_with(is_letter) {
        return None;
    }
    let end = text.find(|c: char| !is_letter(c) && !c.is_ascii_digit());
    Some(text.split_at(end.unwrap_or(text.len())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(text: &str) -> Result<String, String> {
        let lookup = |name: &str| match name {
            "A" => Some("1".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        substitute(text, Dialect::Stack, &lookup).map(|expanded| expanded.text)
    }

    #[test]
    fn all_substitution_operators_work() {
        for (text, expanded) in [
            ("x:$A-alpine", "x:1-alpine"),
            ("${A}${NONE}$EMPTY", "1"),
            ("^/up$ $(date) $1 $", "^/up$ $(date) $1 $"),
            ("$$A $${A}", "$A ${A}"),
            ("${A:-b}${NONE:-b}${EMPTY:-b}", "1bb"),
            ("${A-b}${NONE-b}${EMPTY-b}", "1b"),
            ("${A:+b}${NONE:+b}${EMPTY:+b}", "b"),
            ("${A+b}${NONE+b}${EMPTY+b}", "bb"),
            ("${A:?no}${A?no}${EMPTY?no}", "11"),
            ("${NONE:-${A}x${NONE:-y}}z", "1xyz"),
            ("${NONE:-admin:$2y$05$abc$$}", "admin:$2y$05$abc$$"),
            ("${NONE:-{\"a\":1}}", "{\"a\":1}"),
            ("${NONE:-x$${A}}", "x${A}"),
        ] {
            assert_eq!(expand(text), Ok(expanded.to_owned()), "{text}");
        }
    }

    #[test]
    fn what_cannot_be_filled_in_says_why() {
        assert_eq!(
            expand("${NONE:?set it}"),
            Err("required variable NONE is missing a value: set it".into())
        );
        for text in ["${A", "${}", "${A!b}", "${A:}", "${NONE:-${}}"] {
            let error = expand(text).expect_err(text);
            assert!(error.contains("escape any $ with another $"), "{error}");
        }
        let bomb = "${NONE:-".repeat(100_000) + &"}".repeat(100_000);
        assert!(expand(&bomb).is_err());
    }
}
