//! Go's built-in template functions.

use crate::json::Value;
use skep_units::significant;

const BUILTINS: &[&str] = &[
    "and", "or", "not", "len", "index", "slice", "print", "printf", "println", "eq", "ne", "lt",
    "le", "gt", "ge", "urlquery",
];

pub(super) fn is_builtin(name: &str) -> bool {
    BUILTINS.contains(&name)
}

pub(super) fn is_truthy(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(b) => *b,
        Value::Int(n) => *n != 0,
        Value::Float(f) => *f != 0.0,
        Value::String(s) => !s.is_empty(),
        Value::List(items) => !items.is_empty(),
        Value::Map(entries) => !entries.is_empty(),
    }
}

/// Returns true if `and` or `or` short-circuits at this argument. Later arguments must not be
/// evaluated, because they may be invalid.
pub(super) fn short_circuits(name: &str, argument: &Value) -> bool {
    match name {
        "and" => !is_truthy(argument),
        "or" => is_truthy(argument),
        _ => false,
    }
}

/// Returns the Go name of a value's type.
pub fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "nil",
        Value::Bool(_) => "bool",
        Value::Int(_) => "int",
        Value::Float(_) => "float64",
        Value::String(_) => "string",
        Value::List(_) => "[]interface {}",
        Value::Map(_) => "map[string]interface {}",
    }
}

/// Formats a value like Go's `%v`.
pub fn go_text(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".to_owned(),
        Value::Bool(b) => b.to_string(),
        Value::Int(n) => n.to_string(),
        Value::Float(f) if f.fract() == 0.0 && f.abs() < 1e21 => format!("{f:.0}"),
        Value::Float(f) => f.to_string(),
        Value::String(s) => s.clone(),
        Value::List(items) => {
            let items: Vec<String> = items.iter().map(go_text).collect();
            format!("[{}]", items.join(" "))
        }
        Value::Map(_) => {
            let entries: Vec<String> = value
                .sorted_root()
                .into_iter()
                .map(|(k, v)| format!("{k}:{}", go_text(v)))
                .collect();
            format!("map[{}]", entries.join(" "))
        }
    }
}

type CallResult = Result<Value, String>;

/// Checks that a function received `expected` arguments.
///
/// # Errors
/// Returns Go's message for a wrong argument count.
pub fn check_arity(name: &str, expected: usize, arguments: &[Value]) -> Result<(), String> {
    let given = arguments.len();
    if given == expected {
        return Ok(());
    }
    Err(format!(
        "wrong number of args for {name}: want {expected} got {given}"
    ))
}

pub(super) fn call(name: &str, arguments: &[Value]) -> CallResult {
    match name {
        "not" | "len" => check_arity(name, 1, arguments)?,
        "ne" | "lt" | "le" | "gt" | "ge" => check_arity(name, 2, arguments)?,
        _ => {}
    }
    let arg = |i: usize| arguments.get(i).unwrap_or(&Value::Null);
    match name {
        "not" => Ok((!is_truthy(arg(0))).into()),
        "and" | "or" => {
            let at = arguments
                .iter()
                .position(|argument| short_circuits(name, argument))
                .unwrap_or(arguments.len().saturating_sub(1));
            Ok(arg(at).clone())
        }
        "len" => length(arg(0)),
        "index" => match arguments.split_first() {
            Some((first, keys)) => index(first, keys),
            None => Err("index of untyped nil".to_owned()),
        },
        "slice" => slice(arguments),
        "print" => Ok(print(arguments).into()),
        "println" => {
            let words: Vec<String> = arguments.iter().map(go_text).collect();
            Ok(format!("{}\n", words.join(" ")).into())
        }
        "printf" => Ok(printf(arg(0).str(), arguments.get(1..).unwrap_or(&[])).into()),
        "urlquery" => Ok(url_escape(&print(arguments)).into()),
        "eq" => {
            if arguments.len() < 2 {
                return Err("missing argument for comparison".to_owned());
            }
            for other in &arguments[1..] {
                if compare(arg(0), other)?.is_eq() {
                    return Ok(true.into());
                }
            }
            Ok(false.into())
        }
        "ne" => Ok((!compare(arg(0), arg(1))?.is_eq()).into()),
        "lt" => Ok(compare(arg(0), arg(1))?.is_lt().into()),
        "le" => Ok(compare(arg(0), arg(1))?.is_le().into()),
        "gt" => Ok(compare(arg(0), arg(1))?.is_gt().into()),
        "ge" => Ok(compare(arg(0), arg(1))?.is_ge().into()),
        _ => Err("not defined".to_owned()),
    }
}

/// Escapes `text` for a URL query. A space becomes `+`.
fn url_escape(text: &str) -> String {
    skep_units::percent_encode(text).replace("%20", "+")
}

pub(super) fn length(value: &Value) -> CallResult {
    let n = match value {
        Value::String(s) => s.len(),
        Value::List(items) => items.len(),
        Value::Map(entries) => entries.len(),
        Value::Null => 0,
        other => return Err(format!("len of type {}", kind(other))),
    };
    Ok(i64::try_from(n).unwrap_or(i64::MAX).into())
}

pub(super) fn index(first: &Value, keys: &[Value]) -> CallResult {
    let mut value = first;
    for key in keys {
        value = match (value, key) {
            (Value::Map(_), Value::String(key)) => match value.get(key) {
                Some(found) => found,
                // Go returns the zero value of the map's element type, which is usually a string.
                None => return Ok("".into()),
            },
            (Value::List(items), Value::Int(n)) => usize::try_from(*n)
                .ok()
                .and_then(|n| items.get(n))
                .ok_or_else(|| format!("reflect: slice index out of range: {n}"))?,
            (Value::Null, _) => return Err("index of nil pointer".to_owned()),
            (other, key) => {
                return Err(format!(
                    "cannot index slice/array with type {} of {}",
                    kind(key),
                    kind(other)
                ));
            }
        };
    }
    Ok(value.clone())
}

fn slice(arguments: &[Value]) -> CallResult {
    let at = |i: usize, default: usize| match arguments.get(i) {
        Some(Value::Int(n)) => usize::try_from(*n).map_err(|_| format!("index out of range: {n}")),
        _ => Ok(default),
    };
    match arguments.first() {
        Some(Value::String(s)) => {
            let from = at(1, 0)?;
            let to = at(2, s.len())?;
            s.get(from..to)
                .map(Value::from)
                .ok_or_else(|| format!("index out of range: {to}"))
        }
        Some(Value::List(items)) => {
            let from = at(1, 0)?;
            let to = at(2, items.len())?;
            items
                .get(from..to)
                .map(|l| Value::List(l.to_vec()))
                .ok_or_else(|| format!("index out of range: {to}"))
        }
        _ => Err("slice of untyped nil".to_owned()),
    }
}

/// Implements Go's `Sprint`, which adds a space between operands when neither is a string.
fn print(arguments: &[Value]) -> String {
    let mut out = String::new();
    for (i, value) in arguments.iter().enumerate() {
        let before = i.checked_sub(1).and_then(|i| arguments.get(i));
        if before.is_some_and(|b| !matches!(b, Value::String(_)))
            && !matches!(value, Value::String(_))
        {
            out.push(' ');
        }
        out += &go_text(value);
    }
    out
}

fn compare(a: &Value, b: &Value) -> Result<std::cmp::Ordering, String> {
    use std::cmp::Ordering;
    match (a, b) {
        (Value::Int(a), Value::Int(b)) => Ok(a.cmp(b)),
        (Value::Int(_) | Value::Float(_), Value::Int(_) | Value::Float(_)) => {
            let number = |v: &Value| {
                if let Value::Float(f) = v {
                    *f
                } else {
                    v.as_int() as f64
                }
            };
            Ok(number(a).partial_cmp(&number(b)).unwrap_or(Ordering::Less))
        }
        (Value::String(a), Value::String(b)) => Ok(a.cmp(b)),
        (Value::Bool(a), Value::Bool(b)) => Ok(a.cmp(b)),
        (Value::Null, Value::Null) => Ok(Ordering::Equal),
        (Value::Null, _) | (_, Value::Null) => Ok(Ordering::Less),
        _ => Err("incompatible types for comparison".to_owned()),
    }
}

/// Returns the most bytes that a function adds to its arguments, for those that
/// can multiply their size.
pub(super) fn padding_max(name: &str, arguments: &[Value]) -> usize {
    let text = |index: usize| arguments.get(index).map_or(0, |value| value.str().len());
    let items = |index: usize| match arguments.get(index) {
        Some(Value::List(items)) => items.len(),
        _ => 0,
    };
    match name {
        "printf" => arguments.len().saturating_mul(2 * WIDTH_MAX),
        // Swarm's `join` takes the separator first. The client's takes the list first.
        "join" => text(0)
            .saturating_mul(arguments.len())
            .saturating_add(text(1).saturating_mul(items(0))),
        _ => 0,
    }
}

/// Maximum width and precision in `printf`.
const WIDTH_MAX: usize = 1000;

/// Implements Go's `Sprintf` for the verbs that apply to JSON values.
fn printf(format: &str, arguments: &[Value]) -> String {
    let mut out = String::new();
    let mut arguments = arguments.iter();
    let mut chars = format.chars().peekable();
    while let Some(c) = chars.next() {
        if c != '%' {
            out.push(c);
            continue;
        }
        let mut left = false;
        let mut zero = false;
        let mut sign = false;
        while let Some(flag) = chars.next_if(|c| "-0+ #".contains(*c)) {
            left |= flag == '-';
            zero |= flag == '0';
            sign |= flag == '+';
        }
        let mut number = || {
            let mut n: Option<usize> = None;
            while let Some(d) = chars.next_if(char::is_ascii_digit) {
                let digit = d as usize - '0' as usize;
                n = Some((n.unwrap_or(0) * 10 + digit).min(WIDTH_MAX));
            }
            n
        };
        let width = number().unwrap_or(0);
        let precision = if chars.next_if_eq(&'.').is_some() {
            let mut n = 0;
            while let Some(d) = chars.next_if(char::is_ascii_digit) {
                n = (n * 10 + (d as usize - '0' as usize)).min(WIDTH_MAX);
            }
            Some(n)
        } else {
            None
        };
        let Some(verb) = chars.next() else {
            out += "%!(NOVERB)";
            break;
        };
        if verb == '%' {
            out.push('%');
            continue;
        }
        let Some(value) = arguments.next() else {
            out += &format!("%!{verb}(MISSING)");
            continue;
        };
        let mut text = format_verb(verb, value, precision);
        if sign && matches!(value, Value::Int(0..)) {
            text.insert(0, '+');
        }
        let missing = width.saturating_sub(text.chars().count());
        out += &match () {
            () if left => format!("{text}{}", " ".repeat(missing)),
            () if zero && verb != 's' => format!("{}{text}", "0".repeat(missing)),
            () => format!("{}{text}", " ".repeat(missing)),
        };
    }
    out
}

fn format_verb(verb: char, value: &Value, precision: Option<usize>) -> String {
    let float = |v: &Value| {
        if let Value::Float(f) = v {
            *f
        } else {
            v.as_int() as f64
        }
    };
    match (verb, value) {
        ('v', _) | ('s', Value::List(_) | Value::Map(_)) => go_text(value),
        ('d', Value::Int(n)) => n.to_string(),
        ('x', Value::Int(n)) => format!("{n:x}"),
        ('x', Value::String(s)) => s.bytes().map(|b| format!("{b:02x}")).collect(),
        ('s', Value::String(s)) => match precision {
            Some(n) => s.chars().take(n).collect(),
            None => s.clone(),
        },
        ('q', Value::String(s)) => format!("{s:?}"),
        ('t', Value::Bool(b)) => b.to_string(),
        ('f', Value::Float(_)) => format!("{:.*}", precision.unwrap_or(6), float(value)),
        ('g', Value::Float(_)) => significant(float(value), precision.unwrap_or(17)),
        ('T', _) => kind(value).to_owned(),
        _ => format!("%!{verb}({}={})", kind(value), go_text(value)),
    }
}
