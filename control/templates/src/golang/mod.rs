//! Go's template language: fields, pipelines, variables, `if`, `with`, `range`, `define`, Go's
//! built-in functions and those that Docker adds. The published Rust implementation is not used
//! because its maps are unordered, and `{{json .}}` must keep the daemon's order.
//!
//! The size and work of an execution are limited. The caller's [`Context`] decides how missing
//! fields are handled and which extra functions exist.
//!
//! Invariant: errors use Go's wording and never include data values, which may be secrets.

mod docker;
mod eval;
mod functions;
mod lex;
mod parse;
mod tree;

use super::json::Value;
use std::fmt;
use tree::Tree;

pub use docker::Docker;
pub use docker::title;
pub use eval::{STEP_BYTES, value_size};
pub use functions::{check_arity, go_text, kind};

/// A parsed template.
#[derive(Debug)]
pub struct Template {
    tree: Tree,
}

/// A template execution error, displayed in Go's format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecError {
    location: String,
    /// The message without the position.
    pub what: String,
}

/// A field that is missing from the data.
#[derive(Clone, Debug)]
pub struct Missing<'a> {
    pub name: &'a str,
    /// The full field path, such as `.Node.Name`.
    pub path: String,
    /// The value that lacks the field.
    pub of: &'a Value,
    /// `of` is the root of the data.
    pub is_root: bool,
}

/// Hooks through which the caller customizes template execution.
pub trait Context {
    /// Looks up a field of a value.
    fn field<'v>(&self, of: &'v Value, name: &str) -> Option<&'v Value> {
        of.get(name)
    }

    /// Returns the value to use for a missing field. By default a missing key of a nested map is
    /// null, because such keys are user-defined.
    ///
    /// # Errors
    /// Returns Go's message if the field must exist.
    fn absent(&self, missing: &Missing<'_>) -> Result<Value, String> {
        if !missing.is_root && matches!(missing.of, Value::Map(_)) {
            return Ok(Value::Null);
        }
        let name = missing.name;
        let kind = kind(missing.of);
        Err(format!("can't evaluate field {name} in type {kind}"))
    }

    /// Calls an extra function. Returns `None` to fall back to Go's built-ins.
    fn call(&self, _name: &str, _arguments: &[Value]) -> Option<Result<Value, String>> {
        None
    }

    /// Calls the method `name` of a value, as in `.Tags.Contains "a"`. Returns `None` if the value
    /// has no such method.
    fn method(&self, _of: &Value, _name: &str, _with: &[Value]) -> Option<Result<Value, String>> {
        None
    }

    /// Returns the maximum size of the output, in bytes.
    fn output_max(&self) -> usize {
        usize::MAX
    }

    /// Evaluates `.Label "KEY"`, if the data has such a method.
    fn label(&self, _data: &Value, _key: &str) -> Option<Value> {
        None
    }

    /// Formats the value of an action. `field` is its field name, or empty.
    fn shown(&self, _field: &str, value: &Value) -> String {
        match value {
            // Go's output for a missing map key.
            Value::Null => "<no value>".to_owned(),
            value => go_text(value),
        }
    }
}

impl Template {
    /// Parses a template that may call `functions` in addition to Go's built-ins.
    ///
    /// # Errors
    /// Returns the message of Go's parser.
    pub fn parse(source: &str, functions: &[&str]) -> Result<Self, String> {
        let tokens = lex::lex(source)?;
        Ok(Self {
            tree: parse::Parser::new(tokens, functions).template()?,
        })
    }

    /// Executes the template with `data`.
    ///
    /// # Errors
    /// Fails if a field is missing, a function fails, or the work limit is exceeded.
    pub fn execute(&self, data: &Value, context: &dyn Context) -> Result<String, ExecError> {
        self.execute_within(data, context, &mut { eval::BYTES_MAX })
    }

    /// As [`Template::execute`], charging the work to a budget in bytes that
    /// several templates may share.
    pub fn execute_within(
        &self,
        data: &Value,
        context: &dyn Context,
        budget: &mut usize,
    ) -> Result<String, ExecError> {
        eval::execute(&self.tree, data, context, budget)
    }
}

impl std::error::Error for ExecError {}

impl fmt::Display for ExecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.location, self.what)
    }
}

/// Returns a template that expands to `text`.
pub fn quote(text: &str) -> String {
    text.replace("{{", r#"{{"{{"}}"#)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(template: &str) -> Result<String, String> {
        let data = Value::parse(br#"{"L":["a","b"],"M":{"x":"1"}}"#).unwrap();
        let filled = Template::parse(template, &[])?.execute(&data, &Docker);
        filled.map_err(|error| error.to_string())
    }

    #[test]
    fn the_work_limit_stops_runaway_templates() {
        let twice = "{{$x := \"a\"}}{{range 60}}{{$x = print $x $x}}{{end}}";
        let zeros = " 0".repeat(100);
        let idle = format!("{{{{range 400000}}}}{{{{or{zeros}}}}}{{{{end}}}}");
        for endless in [
            twice,
            idle.as_str(),
            "{{range 9000000000}}{{end}}",
            "{{range 9000}}{{range 9000}}{{range 9000}}{{end}}{{end}}{{end}}",
        ] {
            let result = fill(endless).unwrap_err();
            assert!(result.contains("it becomes too long"), "{result}");
        }
        assert_eq!(fill("{{range 3}}{{.}}{{end}}").as_deref(), Ok("012"));
    }

    #[test]
    fn quoted_strings_support_go_escapes() {
        let text = r#"{{"\u00e9\x41\101\U0001F41D\xc3\xa9 \t\"\\"}}"#;
        assert_eq!(fill(text).as_deref(), Ok("éAA🐝é \t\"\\"));
        for wrong in [r"\d", r"\u00", r"\x+1", r"\400", r"\ud800", r"\'"] {
            let result = fill(&format!("{{{{\"{wrong}\"}}}}"));
            let expected = "template: :1: invalid syntax".to_owned();
            assert_eq!(result, Err(expected), "{wrong}");
        }
    }

    #[test]
    fn a_named_template_has_its_own_variables_and_limited_depth() {
        let named = r#"{{define "a"}}<{{.}}{{$}}>{{end}}{{range .L}}{{template "a" .}}{{end}}"#;
        assert_eq!(fill(named).as_deref(), Ok("<aa><bb>"));
        assert_eq!(fill(r#"{{block "a" .M}}{{.x}}{{end}}"#).as_deref(), Ok("1"));
        for (wrong, expected) in [
            (r#"{{template "a"}}"#, r#"template "a" not defined"#),
            (
                r#"{{$x := 1}}{{block "a" 0}}{{$x}}{{end}}"#,
                "undefined variable",
            ),
            (
                r#"{{block "a" 0}}{{template "a"}}{{end}}"#,
                "maximum template depth",
            ),
            (
                r#"{{if 1}}{{define "a"}}{{end}}{{end}}"#,
                "unexpected {{define}}",
            ),
        ] {
            let result = fill(wrong).unwrap_err();
            assert!(result.contains(expected), "{result}");
        }
    }

    #[test]
    fn and_and_or_short_circuit() {
        let guarded = fill("{{or .M.x (slice .M 1)}}{{and 0 (slice .M 1)}}");
        assert_eq!(guarded.as_deref(), Ok("10"));
        assert!(fill("{{and 1 (slice .M 1)}}").is_err());
    }

    #[test]
    fn only_open_blocks_count_toward_nesting() {
        let many = "{{if 0}}{{else if 1}}a{{end}}".repeat(200);
        assert_eq!(fill(&many), Ok("a".repeat(200)));
        let wrong = "template: :1: {{break}} outside {{range}}";
        assert_eq!(fill("a{{break}}b"), Err(wrong.to_owned()));
    }

    #[test]
    fn errors_do_not_reveal_data_values() {
        let result = fill("{{range .M.x}}{{end}}").unwrap_err();
        assert!(
            result.ends_with("range can't iterate over string"),
            "{result}"
        );
        assert_eq!(fill("{{.M.other}}").as_deref(), Ok("<no value>"));
        assert!(fill("{{.Other}}").is_err());
        let result = fill("{{.L.Name}}").unwrap_err();
        let expected = "template: :1:2: executing \"\" at <.L.Name>: \
                      can't evaluate field Name in type []interface {}";
        assert_eq!(result, expected);
        assert!(fill("{{json .}}").is_err(), "it is not Go's own");
    }

    #[test]
    fn an_error_names_the_failed_function_once() {
        let result = fill("{{index .L 2}}").unwrap_err();
        let expected = ">: error calling index: reflect: slice index out of range: 2";
        assert!(result.ends_with(expected), "{result}");
    }
}
