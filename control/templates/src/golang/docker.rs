//! The functions that Docker adds to Go templates, in the client's `--format` and in log tags.

use super::Context;
use super::functions::{check_arity, go_text, kind};
use crate::json::Value;

/// A template context that provides only Docker's functions.
#[derive(Clone, Copy, Debug)]
pub struct Docker;

impl Docker {
    /// The function names, for [`super::Template::parse`].
    pub const FUNCTIONS: &[&str] = &[
        "json", "split", "join", "title", "lower", "upper", "pad", "truncate",
    ];
}

impl Context for Docker {
    fn call(&self, name: &str, arguments: &[Value]) -> Option<CallResult> {
        let arity = match name {
            "json" | "title" | "lower" | "upper" => 1,
            "split" | "join" | "truncate" => 2,
            "pad" => 3,
            _ => return None,
        };
        Some(check_arity(name, arity, arguments).and_then(|()| call_function(name, arguments)))
    }
}

type CallResult = Result<Value, String>;

fn call_function(name: &str, arguments: &[Value]) -> CallResult {
    let arg = |i: usize| arguments.get(i).unwrap_or(&Value::Null);
    match name {
        "json" => Ok(arg(0).to_json().into()),
        "split" => Ok(Value::List(
            arg(0).str().split(arg(1).str()).map(Value::from).collect(),
        )),
        "join" => join(arg(0), arg(1).str()),
        "title" => Ok(title(expect_string(arg(0))?).into()),
        "lower" => Ok(expect_string(arg(0))?.to_lowercase().into()),
        "upper" => Ok(expect_string(arg(0))?.to_uppercase().into()),
        "pad" => Ok(pad(arg(0).str(), arg(1).as_int(), arg(2).as_int()).into()),
        "truncate" => {
            let length = usize::try_from(arg(1).as_int()).unwrap_or(0);
            Ok(expect_string(arg(0))?
                .get(..length)
                .unwrap_or(arg(0).str())
                .into())
        }
        _ => Err("not defined".to_owned()),
    }
}

fn expect_string(value: &Value) -> Result<&str, String> {
    match value {
        Value::String(s) => Ok(s),
        other => Err(format!(
            "wrong type for value; expected string; got {}",
            kind(other)
        )),
    }
}

fn join(value: &Value, separator: &str) -> CallResult {
    let items: Vec<String> = match value {
        Value::List(items) => items.iter().map(go_text).collect(),
        Value::Map(entries) => {
            let mut items: Vec<String> = entries.iter().map(|(_, v)| go_text(v)).collect();
            items.sort();
            items
        }
        Value::Null => Vec::new(),
        other => return Err(format!("expected slice, got {}", kind(other))),
    };
    Ok(items.join(separator).into())
}

/// Makes the first letter of each word a capital.
pub fn title(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut starts = true;
    for c in text.chars() {
        if starts {
            out.extend(c.to_uppercase())
        } else {
            out.push(c)
        }
        starts = !c.is_alphanumeric() && c != '_' && c != '\'';
    }
    out
}

/// Maximum padding on each side, in characters.
const PAD_MAX: i64 = 1000;

fn pad(text: &str, before: i64, after: i64) -> String {
    let blanks = |n: i64| " ".repeat(usize::try_from(n.clamp(0, PAD_MAX)).unwrap_or(0));
    if text.is_empty() {
        String::new()
    } else {
        format!("{}{text}{}", blanks(before), blanks(after))
    }
}
