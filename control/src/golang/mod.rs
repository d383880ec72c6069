//! Go's template language: fields, pipelines, variables, `if`, `with`, `range`,
//! Go's own functions, and those that Docker adds. An own small engine, because
//! the one published for Rust keeps maps unordered, and `{{json .}}` has to print
//! what a daemon sent.
//!
//! Owns: what templates mean, and how much one may become. Invariant: errors
//! have Go's wording, and say nothing of the data's values, which may be
//! secrets. Does not know what is filled in: whoever does so says, by
//! [`Context`], what is missing, and which other functions there are.

mod docker;
mod eval;
mod functions;
mod lex;
mod parse;
mod tree;

use crate::json::Value;
use std::fmt;
use tree::Node;

pub use docker::Docker;
pub use functions::{go_text, kind, takes};

/// A template that was understood.
#[derive(Debug)]
pub struct Template {
    body: Vec<Node>,
}

/// Why a template cannot be filled in; shown as Go does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    place: String,
    /// Without the place.
    pub what: String,
}

/// A field that is not there.
#[derive(Clone, Debug)]
pub struct Missing<'a> {
    pub name: &'a str,
    /// With the fields before it: `.Node.Name`.
    pub path: String,
    /// What has it not.
    pub of: &'a Value,
    /// That is the whole of the data.
    pub is_root: bool,
}

/// What whoever fills a template in knows of the data.
pub trait Context {
    /// A field of a value.
    fn field<'v>(&self, of: &'v Value, name: &str) -> Option<&'v Value> {
        of.get(name)
    }

    /// The value of a field that is not there. The keys of a map in the data are
    /// anybody's, and one that it has not is no mistake.
    ///
    /// # Errors
    /// There can be none, in Go's words.
    fn absent(&self, missing: &Missing<'_>) -> Result<Value, String> {
        if !missing.is_root && matches!(missing.of, Value::Map(_)) {
            return Ok(Value::Null);
        }
        let (name, kind) = (missing.name, kind(missing.of));
        Err(format!("can't evaluate field {name} in type {kind}"))
    }

    /// Calls a function; `None`: it is Go's own.
    fn call(&self, _name: &str, _arguments: &[Value]) -> Option<Result<Value, String>> {
        None
    }

    /// What `.Label "KEY"` is, if the data have such a method.
    fn label(&self, _data: &Value, _key: &str) -> Option<Value> {
        None
    }

    /// A value as an action prints it; `field` is its name, if it has one.
    fn shown(&self, _field: &str, value: &Value) -> String {
        match value {
            // Go's words for what a map has not.
            Value::Null => "<no value>".to_owned(),
            value => go_text(value),
        }
    }
}

impl Template {
    /// Reads a template that may call `functions` besides Go's own.
    ///
    /// # Errors
    /// What Go's parser would say.
    pub fn parse(source: &str, functions: &[&str]) -> Result<Self, String> {
        let tokens = lex::lex(source)?;
        Ok(Self {
            body: parse::Parser::new(tokens, functions).template()?,
        })
    }

    /// Fills the template in for one value.
    ///
    /// # Errors
    /// What the data have not, what a function refuses, or that it becomes too
    /// long.
    pub fn execute(&self, data: &Value, context: &dyn Context) -> Result<String, Fault> {
        self.execute_within(data, context, &mut { eval::BYTES_MAX })
    }

    /// As [`Template::execute`], charging the work to a budget in bytes that
    /// several templates may share.
    pub(crate) fn execute_within(
        &self,
        data: &Value,
        context: &dyn Context,
        budget: &mut usize,
    ) -> Result<String, Fault> {
        eval::execute(&self.body, data, context, budget)
    }
}

impl std::error::Error for Fault {}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.place, self.what)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(template: &str) -> Result<String, String> {
        let data = Value::parse(br#"{"L":["a","b"],"M":{"x":"1"}}"#).unwrap();
        let filled = Template::parse(template, &[])?.execute(&data, &Docker);
        filled.map_err(|fault| fault.to_string())
    }

    #[test]
    fn a_few_words_never_become_gigabytes() {
        let twice = "{{$x := \"a\"}}{{range 60}}{{$x = print $x $x}}{{end}}";
        let zeros = " 0".repeat(100);
        let idle = format!("{{{{range 400000}}}}{{{{or{zeros}}}}}{{{{end}}}}");
        for endless in [
            twice,
            idle.as_str(),
            "{{range 9000000000}}{{end}}",
            "{{range 9000}}{{range 9000}}{{range 9000}}{{end}}{{end}}{{end}}",
        ] {
            let refused = fill(endless).unwrap_err();
            assert!(refused.contains("it becomes too long"), "{refused}");
        }
        assert_eq!(fill("{{range 3}}{{.}}{{end}}").as_deref(), Ok("012"));
    }

    #[test]
    fn quoted_texts_have_gos_escapes() {
        let text = r#"{{"\u00e9\x41\101\U0001F41D\xc3\xa9 \t\"\\"}}"#;
        assert_eq!(fill(text).as_deref(), Ok("éAA🐝é \t\"\\"));
        for wrong in [r"\d", r"\u00", r"\x+1", r"\400", r"\ud800", r"\'"] {
            let refused = fill(&format!("{{{{\"{wrong}\"}}}}"));
            let why = "template: :1: invalid syntax".to_owned();
            assert_eq!(refused, Err(why), "{wrong}");
        }
    }

    #[test]
    fn what_and_and_or_guard_is_not_looked_at() {
        let guarded = fill("{{or .M.x (slice .M 1)}}{{and 0 (slice .M 1)}}");
        assert_eq!(guarded.as_deref(), Ok("10"));
        assert!(fill("{{and 1 (slice .M 1)}}").is_err());
    }

    #[test]
    fn blocks_are_counted_while_they_are_open() {
        let many = "{{if 0}}{{else if 1}}a{{end}}".repeat(200);
        assert_eq!(fill(&many), Ok("a".repeat(200)));
        let wrong = "template: :1: {{break}} outside {{range}}";
        assert_eq!(fill("a{{break}}b"), Err(wrong.to_owned()));
    }

    #[test]
    fn refusals_do_not_tell_values() {
        let refused = fill("{{range .M.x}}{{end}}").unwrap_err();
        assert!(
            refused.ends_with("range can't iterate over string"),
            "{refused}"
        );
        assert_eq!(fill("{{.M.other}}").as_deref(), Ok("<no value>"));
        assert!(fill("{{.Other}}").is_err());
        let refused = fill("{{.L.Name}}").unwrap_err();
        let wanted = "template: :1:2: executing \"\" at <.L.Name>: \
                      can't evaluate field Name in type []interface {}";
        assert_eq!(refused, wanted);
        assert!(fill("{{json .}}").is_err(), "it is not Go's own");
    }
}
