//! Determines the type of a plain YAML scalar (number, boolean, null or string), and formats
//! scalars as Docker's client does.
//!
//! The rules are those of the YAML library in Docker's client: mostly YAML 1.2, with the octal
//! numbers of 1.1.

use super::node::Value;
use jiff::civil::Date;

/// Returns the typed value of an unquoted scalar.
pub(super) fn parse_plain(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => return Value::Null,
        "true" | "True" | "TRUE" => return Value::Bool(true),
        "false" | "False" | "FALSE" => return Value::Bool(false),
        ".nan" | ".NaN" | ".NAN" => return Value::Float(f64::NAN),
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => {
            return Value::Float(f64::INFINITY);
        }
        "-.inf" | "-.Inf" | "-.INF" => return Value::Float(f64::NEG_INFINITY),
        _ => {}
    }
    let starts_a_number =
        text.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.'));
    if !starts_a_number || is_date(text) {
        return Value::text(text);
    }
    let plain = text.replace('_', "");
    parse_int(&plain)
        .map(Value::Int)
        .or_else(|| parse_float(&plain).map(Value::Float))
        .unwrap_or_else(|| Value::text(text))
}

/// Parses a decimal, `0x`, `0b` or `0o` integer. As in C, a leading zero means octal.
fn parse_int(text: &str) -> Option<i128> {
    let (sign, digits) = match text.as_bytes().first()? {
        b'-' => (-1, &text[1..]),
        b'+' => (1, &text[1..]),
        _ => (1, text),
    };
    let (radix, digits) = match digits.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &digits[2..]),
        [b'0', b'b' | b'B', ..] => (2, &digits[2..]),
        [b'0', b'o' | b'O', ..] => (8, &digits[2..]),
        [b'0', _, ..] => (8, &digits[1..]),
        _ => (10, digits),
    };
    if digits.starts_with(['+', '-']) {
        return None;
    }
    let number = sign * i128::from_str_radix(digits, radix).ok()?;
    (i128::from(i64::MIN)..=i128::from(u64::MAX))
        .contains(&number)
        .then_some(number)
}

fn parse_float(text: &str) -> Option<f64> {
    let is_number = |c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.' | 'e' | 'E');
    let number: f64 = text.chars().all(is_number).then(|| text.parse().ok())??;
    number.is_finite().then_some(number)
}

/// Returns true for a YAML 1.1 timestamp. These stay strings here, but are quoted in the output,
/// because other parsers would read them as dates.
fn is_date(text: &str) -> bool {
    let (date, time) = match text.find(['T', 't', ' ']) {
        Some(at) => (&text[..at], Some((&text[at..=at], &text[at + 1..]))),
        None => (text, None),
    };
    let mut parts = date.split('-');
    let mut part = |digits: std::ops::RangeInclusive<usize>| {
        let part = parts.next().filter(|part| digits.contains(&part.len()))?;
        let is_number = part.bytes().all(|b| b.is_ascii_digit());
        is_number.then(|| part.parse::<u32>().ok())?
    };
    let year = part(4..=4);
    let month = part(1..=2);
    let day = part(1..=2);
    let Some(year) = year else {
        return false;
    };
    let Some(month) = month else {
        return false;
    };
    let Some(day) = day else {
        return false;
    };
    if parts.next().is_some() {
        return false;
    }
    let is_day = Date::new(year as i16, month as i8, day as i8).is_ok();
    is_day && time.is_none_or(|(separator, time)| is_time(time, separator != " "))
}

/// Returns true for a time such as `15:4:5.9`. With `has_zone`, it must end in a time zone.
fn is_time(time: &str, has_zone: bool) -> bool {
    let clock = match time.find(['Z', '+', '-']).filter(|_| has_zone) {
        Some(at) => {
            let zone = &time[at..];
            let is_offset = zone.len() == 6
                && zone.as_bytes()[3] == b':'
                && zone[1..]
                    .replacen(':', "", 1)
                    .bytes()
                    .all(|b| b.is_ascii_digit());
            if zone != "Z" && !is_offset {
                return false;
            }
            &time[..at]
        }
        None if has_zone => return false,
        None => time,
    };
    let parts: Vec<&str> = clock.split(':').collect();
    let below = |part: &str, end: f64| {
        part.starts_with(|c: char| c.is_ascii_digit()) && part.parse().is_ok_and(|n: f64| n < end)
    };
    matches!(parts[..], [h, m, s] if below(h, 24.0) && below(m, 60.0) && below(s, 60.0)
        && !h.contains('.') && !m.contains('.'))
}

/// Returns true if a string needs quotes to be read back as a string, here or by YAML 1.1 parsers.
pub(super) fn needs_quotes(text: &str) -> bool {
    const BOOL_WORDS: &[&str] = &["y", "yes", "on", "n", "no", "off"];
    let is_bool = BOOL_WORDS.iter().any(|word| {
        let capital = word[..1].to_ascii_uppercase() + &word[1..];
        text == *word || text == capital || text == word.to_ascii_uppercase()
    });
    is_bool || !matches!(parse_plain(text), Value::Text(_)) || is_date(text) || is_base_60(text)
}

/// Returns true for a YAML 1.1 base 60 number, such as `22:22` (1342).
fn is_base_60(text: &str) -> bool {
    let number = text.trim_prefix(['+', '-']);
    let mut parts = number.split(':');
    let is_number = |part: &str| part.bytes().all(|b| b.is_ascii_digit() || b == b'_');
    let first = parts.next().unwrap_or_default();
    let mut rest: Vec<&str> = parts.collect();
    let Some(last) = rest.pop() else {
        return false;
    };
    let (last, fraction) = last.split_once('.').unwrap_or((last, ""));
    let is_sixtieth = |part: &str| match part.as_bytes() {
        [one] => one.is_ascii_digit(),
        [ten, one] => (b'0'..=b'5').contains(ten) && one.is_ascii_digit(),
        _ => false,
    };
    first.starts_with(|c: char| c.is_ascii_digit())
        && is_number(first)
        && rest.into_iter().chain([last]).all(is_sixtieth)
        && is_number(fraction)
}

/// Formats a scalar as text. Returns `None` for lists, mappings and null.
pub(super) fn to_text(value: &Value) -> Option<String> {
    match value {
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Int(number) => Some(number.to_string()),
        Value::Float(number) => Some(format_float(*number)),
        Value::Text(text) => Some(text.clone()),
        Value::Null | Value::List(_) | Value::Map(_) => None,
    }
}

/// Formats a float as Go does: the shortest exact digits, with a two-digit exponent (`1.5e+06`)
/// from 1e6 up and below 1e-4.
pub(super) fn format_float(number: f64) -> String {
    if !number.is_finite() {
        return match number {
            _ if number.is_nan() => "NaN",
            _ if number > 0.0 => "+Inf",
            _ => "-Inf",
        }
        .to_owned();
    }
    let scientific = format!("{number:e}");
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..6).contains(&exponent) {
        return number.to_string();
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{mantissa}e{sign}{:02}", exponent.abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_scalars_get_the_same_types_as_in_docker() {
        for (text, value) in [
            ("yes", Value::text("yes")),
            ("True", Value::Bool(true)),
            ("~", Value::Null),
            ("0777", Value::Int(0o777)),
            ("0o17", Value::Int(15)),
            ("08", Value::Float(8.0)),
            ("-0x10", Value::Int(-16)),
            ("0b11", Value::Int(3)),
            ("1_000", Value::Int(1000)),
            ("18446744073709551615", Value::Int(u64::MAX.into())),
            ("1.10", Value::Float(1.1)),
            (".5", Value::Float(0.5)),
            ("1e400", Value::text("1e400")),
            ("22:22", Value::text("22:22")),
            ("2001-01-01", Value::text("2001-01-01")),
            ("+-5", Value::text("+-5")),
            ("-", Value::text("-")),
            ("0x", Value::text("0x")),
        ] {
            assert_eq!(parse_plain(text), value, "{text}");
        }
    }

    #[test]
    fn floats_are_formatted_as_in_go() {
        for (number, text) in [
            (1.1, "1.1"),
            (100_000.0, "100000"),
            (1e6, "1e+06"),
            (1_234_567.5, "1.2345675e+06"),
            (1e-4, "0.0001"),
            (1e-5, "1e-05"),
            (-0.5, "-0.5"),
        ] {
            assert_eq!(format_float(number), text);
        }
    }

    #[test]
    fn strings_that_yaml_parsers_would_misread_are_quoted() {
        for text in [
            "",
            "yes",
            "OFF",
            "null",
            "1",
            "1e3",
            "22:22",
            "1:20.5",
            "190:20:30",
            "2001-1-1",
            "2001-12-14 21:59:43",
            "2001-12-14t21:59:43.10-05:00",
        ] {
            assert!(needs_quotes(text), "{text}");
        }
        for text in [
            "yEs",
            "12:70",
            "a",
            "0x",
            "2001-13-01",
            "2001-12-14t21:59:43",
            "::1",
            "22:22:",
        ] {
            assert!(!needs_quotes(text), "{text}");
        }
    }
}
