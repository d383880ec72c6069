//! Prints nodes as YAML, exactly as Docker's client does: two spaces per level, indented lists, and
//! quotes only where needed.

use super::node::{Entry, Node, Value};
use super::scalar;
use std::cmp::Ordering;

/// Spaces per level.
const INDENT: usize = 2;
/// Maximum length of a key that is printed on the same line as its value.
const KEY_BYTES_MAX: usize = 128;

/// Prints a document whose top level is a mapping. With `EXACT`, strings are quoted where the block
/// scalar of Docker's client would change them.
pub(crate) fn print_document<const EXACT: bool>(top: &Value) -> String {
    let mut text = String::new();
    match top {
        Value::Map(entries) if !entries.is_empty() => {
            write_mapping::<EXACT>(&mut text, entries, 0, true)
        }
        _ => text += "{}",
    }
    text.push('\n');
    text
}

/// Prints one entry per line. With `starts_here`, the first entry continues the current line.
fn write_mapping<const EXACT: bool>(
    text: &mut String,
    entries: &[Entry],
    indent: usize,
    starts_here: bool,
) {
    for (number, entry) in entries.iter().enumerate() {
        if number > 0 || !starts_here {
            new_line(text, indent);
        }
        // A long or multi-line key uses YAML's explicit form: `? key`, then `: value` on the next
        // line.
        let is_explicit_key = entry.key.len() > KEY_BYTES_MAX || entry.key.contains('\n');
        if is_explicit_key {
            text.push_str("? ");
        }
        write_string::<EXACT>(text, &entry.key, indent + INDENT);
        if is_explicit_key {
            new_line(text, indent);
            text.push_str(": ");
        } else {
            text.push(':');
        }
        match &entry.node.value {
            Value::Map(inner) if !inner.is_empty() => {
                write_mapping::<EXACT>(text, inner, indent + INDENT, is_explicit_key);
            }
            Value::List(items) if !items.is_empty() => {
                write_list::<EXACT>(text, items, indent + INDENT, is_explicit_key);
            }
            value if is_explicit_key => write_leaf::<EXACT>(text, value, indent + INDENT),
            value => {
                text.push(' ');
                write_leaf::<EXACT>(text, value, indent + INDENT);
            }
        }
    }
}

fn write_list<const EXACT: bool>(
    text: &mut String,
    items: &[Node],
    indent: usize,
    starts_here: bool,
) {
    for (number, item) in items.iter().enumerate() {
        if number > 0 || !starts_here {
            new_line(text, indent);
        }
        text.push_str("- ");
        match &item.value {
            Value::Map(entries) if !entries.is_empty() => {
                write_mapping::<EXACT>(text, entries, indent + INDENT, true);
            }
            Value::List(inner) if !inner.is_empty() => {
                write_list::<EXACT>(text, inner, indent + INDENT, true)
            }
            value => write_leaf::<EXACT>(text, value, indent + INDENT),
        }
    }
}

fn new_line(text: &mut String, indent: usize) {
    text.push('\n');
    text.extend(std::iter::repeat_n(' ', indent));
}

fn write_leaf<const EXACT: bool>(text: &mut String, value: &Value, indent: usize) {
    match value {
        Value::Null => text.push_str("null"),
        Value::Map(_) => text.push_str("{}"),
        Value::List(_) => text.push_str("[]"),
        Value::Text(content) => write_string::<EXACT>(text, content, indent),
        Value::Float(number) if !number.is_finite() => text.push_str(match number {
            _ if number.is_nan() => ".nan",
            _ if *number > 0.0 => ".inf",
            _ => "-.inf",
        }),
        scalar => text.push_str(&scalar::to_text(scalar).unwrap_or_default()),
    }
}

/// Prints a string in the simplest style that preserves it.
fn write_string<const EXACT: bool>(text: &mut String, content: &str, indent: usize) {
    let needs_escapes = content.chars().any(needs_escape);
    let has_space_at_break = content.contains(" \n");
    if content.contains('\n') {
        let is_fragile = EXACT && content.starts_with(char::is_whitespace);
        if needs_escapes || is_fragile || has_space_at_break || content.ends_with(' ') {
            write_double_quoted(text, content);
        } else {
            write_block_scalar(text, content, indent);
        }
    } else if needs_escapes || content.contains('\t') || scalar::needs_quotes(content) {
        write_double_quoted(text, content);
    } else if is_plain(content) {
        text.push_str(content);
    } else {
        text.push('\'');
        text.push_str(&content.replace('\'', "''"));
        text.push('\'');
    }
}

/// Returns true if the text has no YAML indicators that would require quotes.
fn is_plain(content: &str) -> bool {
    let blank_after = |at: usize| content[at + 1..].chars().next().is_none_or(|c| c == ' ');
    let first = content.chars().next().unwrap_or(' ');
    let starts_like_text = match first {
        ' ' | '#' | ',' | '[' | ']' | '{' | '}' | '&' | '*' | '!' | '|' | '>' | '\'' | '"'
        | '%' | '@' | '`' => false,
        '?' | ':' | '-' => !blank_after(0),
        _ => true,
    };
    let is_marker = content.starts_with("---") || content.starts_with("...");
    let has_mapping = content.match_indices(':').any(|(at, _)| blank_after(at));
    starts_like_text
        && !is_marker
        && !has_mapping
        && !content.contains(" #")
        && !content.ends_with(' ')
}

/// Returns true for characters that must be escaped: control characters, byte order marks and
/// everything outside the Basic Multilingual Plane.
fn needs_escape(c: char) -> bool {
    match c {
        '\n' | '\t' | ' '..='~' => false,
        '\u{a0}'..='\u{ffff}' => matches!(
            c,
            '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}'
        ),
        _ => true,
    }
}

fn write_double_quoted(text: &mut String, content: &str) {
    text.push('"');
    for c in content.chars() {
        let name = match c {
            '\0' => '0',
            '\u{7}' => 'a',
            '\u{8}' => 'b',
            '\t' => 't',
            '\n' => 'n',
            '\u{b}' => 'v',
            '\u{c}' => 'f',
            '\r' => 'r',
            '\u{1b}' => 'e',
            '"' => '"',
            '\\' => '\\',
            '\u{85}' => 'N',
            '\u{2028}' => 'L',
            '\u{2029}' => 'P',
            c if !needs_escape(c) => {
                text.push(c);
                continue;
            }
            c => {
                let code = u32::from(c);
                text.push_str(&match code {
                    0..=0xff => format!("\\x{code:02X}"),
                    0x100..=0xffff => format!("\\u{code:04X}"),
                    _ => format!("\\U{code:08X}"),
                });
                continue;
            }
        };
        text.extend(['\\', name]);
    }
    text.push('"');
}

/// Prints a multi-line string as a literal block scalar.
fn write_block_scalar(text: &mut String, content: &str, indent: usize) {
    text.push('|');
    if content.starts_with([' ', '\n']) {
        text.push_str(&INDENT.to_string());
    }
    match content.strip_suffix('\n') {
        None => text.push('-'),
        Some(rest) if rest.is_empty() || rest.ends_with('\n') => text.push('+'),
        Some(_) => {}
    }
    // Drop a leading line break, to match the output of Docker's client.
    let lines = content.trim_prefix('\n');
    if lines.is_empty() {
        return;
    }
    let lines = lines.trim_suffix('\n');
    for line in lines.split('\n') {
        match line {
            "" => text.push('\n'),
            line => {
                new_line(text, indent);
                text.push_str(line);
            }
        }
    }
}

/// Compares user-defined keys in natural order: runs of digits compare as numbers, and non-letters
/// come first.
pub(crate) fn natural_cmp(one: &str, other: &str) -> Ordering {
    let a: Vec<char> = one.chars().collect();
    let b: Vec<char> = other.chars().collect();
    let Some(at) = a.iter().zip(&b).position(|(a, b)| a != b) else {
        return a.len().cmp(&b.len());
    };
    let after_digit = at > 0 && a[at - 1].is_numeric();
    match (a[at].is_alphabetic(), b[at].is_alphabetic()) {
        (true, true) => return a[at].cmp(&b[at]),
        (true, false) if after_digit => return Ordering::Less,
        (true, false) => return Ordering::Greater,
        (false, true) if after_digit => return Ordering::Greater,
        (false, true) => return Ordering::Less,
        (false, false) => {}
    }
    // Zeros inside a number are significant; leading zeros are not.
    let inside_number = a[..at]
        .iter()
        .rev()
        .take_while(|c| c.is_numeric())
        .any(|c| *c != '0');
    let prefix = u128::from((a[at] == '0' || b[at] == '0') && inside_number);
    let number = |chars: &[char]| {
        let digits = chars[at..].iter().take_while(|c| c.is_numeric());
        digits.fold((prefix, 0_usize), |(number, length), c| {
            let digit = c.to_digit(10).unwrap_or(0);
            (
                number.saturating_mul(10).saturating_add(digit.into()),
                length + 1,
            )
        })
    };
    number(&a).cmp(&number(&b)).then(a[at].cmp(&b[at]))
}
