//! consul-template's functions for strings and numbers. The value to work on comes last, so that a
//! pipeline can supply it.

use super::functions::{Arguments, Outcome, Work, map, wrong_type};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use skep_templates::golang::{STEP_BYTES, title};
use skep_templates::json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Calls a function. Returns `Ok(None)` if it is not one of this module's.
pub(super) fn call(name: &str, given: Arguments<'_>, work: &Work) -> Result<Option<Value>, String> {
    let text = |index| given.text(index);
    let base64 = if name.contains("URL") {
        &URL_SAFE
    } else {
        &STANDARD
    };
    Ok(Some(match name {
        "toLower" => text(0)?.to_lowercase().into(),
        "toUpper" => text(0)?.to_uppercase().into(),
        "toTitle" => title(text(0)?).into(),
        "trimSpace" => text(0)?.trim().into(),
        "trim" => {
            let cut: BTreeSet<char> = text(0)?.chars().collect();
            text(1)?.trim_matches(|c| cut.contains(&c)).into()
        }
        "trimPrefix" => text(1)?.strip_prefix(text(0)?).unwrap_or(text(1)?).into(),
        "trimSuffix" => text(1)?.strip_suffix(text(0)?).unwrap_or(text(1)?).into(),
        "replaceAll" => {
            let from = text(0)?;
            let to = text(1)?;
            let within = text(2)?;
            work.spend(within.matches(from).count(), to.len())?;
            within.replace(from, to).into()
        }
        "split" => Value::List(split(text(0)?, text(1)?, work)?.map(Value::from).collect()),
        "splitToMap" => {
            let between = text(1)?;
            work.spend(text(2)?.len(), between.len())?;
            let pairs = split(text(0)?, text(2)?, work)?.filter_map(|it| it.split_once(between));
            map(pairs.collect::<BTreeMap<_, _>>())
        }
        "join" => {
            let items = Arguments {
                values: given.list(1)?,
            };
            work.spend(items.values.len(), text(0)?.len())?;
            let items: Result<Vec<_>, _> =
                (0..items.values.len()).map(|it| items.text(it)).collect();
            items?.join(text(0)?).into()
        }
        "indent" => indent(given.get(0), text(1)?, work)?,
        "base64Encode" | "base64URLEncode" => base64.encode(text(0)?).into(),
        "base64Decode" | "base64URLDecode" => {
            let bytes = base64.decode(text(0)?.replace(['\r', '\n'], ""));
            let bytes = bytes.map_err(|_| "illegal base64 data")?;
            String::from_utf8_lossy_owned(bytes).into()
        }
        "parseBool" | "parseInt" | "parseUint" | "parseFloat" => parse(name, text(0)?)?,
        "add" | "subtract" | "multiply" | "divide" | "modulo" | "minimum" | "maximum" => {
            calculate(name, given.get(1), given.get(0))?
        }
        "loop" => {
            let bound = |index| match given.get(index) {
                Value::Int(number) => Ok(*number),
                Value::String(text) => parse("parseInt", text).map(|it| it.as_int()),
                other => Err(wrong_type("int", other)),
            };
            let numbers = match given.values.len() {
                1 => 0..bound(0)?,
                _ => bound(0)?..bound(1)?,
            };
            work.spend(numbers.size_hint().0, STEP_BYTES)?;
            Value::List(numbers.map(Value::Int).collect())
        }
        _ => return Ok(None),
    }))
}

fn split<'a>(
    separator: &'a str,
    text: &'a str,
    work: &Work,
) -> Result<impl Iterator<Item = &'a str> + use<'a>, String> {
    let text = text.trim();
    work.spend(text.matches(separator).count(), STEP_BYTES)?;
    // An empty text has no parts, and an empty separator splits between characters.
    let keeps_empty = !text.is_empty() && !separator.is_empty();
    let parts = text.split(separator);
    Ok(parts.filter(move |part| keeps_empty || !part.is_empty()))
}

fn indent(spaces: &Value, text: &str, work: &Work) -> Outcome {
    let Value::Int(spaces @ 0..) = spaces else {
        return Err("indent value must be a positive integer".to_owned());
    };
    let spaces = usize::try_from(*spaces).unwrap_or(usize::MAX);
    work.spend(text.lines().count(), spaces)?;
    let lines = text.split_inclusive('\n').map(|line| match line {
        "\n" => line.to_owned(),
        _ => " ".repeat(spaces) + line,
    });
    Ok(lines.collect::<String>().into())
}

fn parse(function: &str, text: &str) -> Outcome {
    let text = if text.is_empty() { "0" } else { text };
    let value = match (function, text) {
        ("parseBool", "1" | "t" | "T" | "true" | "True" | "TRUE") => Some(true.into()),
        ("parseBool", "0" | "f" | "F" | "false" | "False" | "FALSE") => Some(false.into()),
        ("parseBool", _) => None,
        ("parseFloat", _) => text.parse().ok().map(Value::Float),
        ("parseUint", _) if text.starts_with(['-', '+']) => None,
        _ => text.parse().ok().map(Value::Int),
    };
    // The text may be a secret from the environment.
    value.ok_or_else(|| "invalid syntax".to_owned())
}

fn calculate(function: &str, left: &Value, right: &Value) -> Outcome {
    if let &Value::Int(a) = left
        && let &Value::Int(b) = right
    {
        return Ok(Value::Int(match function {
            "add" => a.wrapping_add(b),
            "subtract" => a.wrapping_sub(b),
            "multiply" => a.wrapping_mul(b),
            "minimum" => a.min(b),
            "maximum" => a.max(b),
            _ if b == 0 => return Err("integer divide by zero".to_owned()),
            "divide" => a.wrapping_div(b),
            _ => a.wrapping_rem(b),
        }));
    }
    let float = |value: &Value| match value {
        Value::Int(number) => Ok(*number as f64),
        Value::Float(number) => Ok(*number),
        other => Err(wrong_type("number", other)),
    };
    let a = float(left)?;
    let b = float(right)?;
    Ok(match function {
        "add" => Value::Float(a + b),
        "subtract" => Value::Float(a - b),
        "multiply" => Value::Float(a * b),
        "divide" => Value::Float(a / b),
        "minimum" if a < b => left.clone(),
        "maximum" if a > b => left.clone(),
        "minimum" | "maximum" => right.clone(),
        _ => return Err("wrong type for value; expected int; got float64".to_owned()),
    })
}
