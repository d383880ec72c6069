//! Masks the parts of client output that vary between runs: IDs, digests, timestamps, ages and
//! certificates. Masking does not depend on the engine or the command.

use serde_json::Value;

/// Masks the varying parts of `text`, line by line.
pub(crate) fn mask_volatile(text: &str) -> String {
    let text = strip_rpc_prefix(text);
    let lines: Vec<String> = strip_pem(&text).map(mask_line).collect();
    lines.join("\n")
}

/// Replaces `word` wherever it is not part of a longer word.
pub(crate) fn replace_word(text: &str, word: &str, with: &str) -> String {
    let is_part = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    let mut replaced = String::new();
    let mut rest = text;
    while let Some(index) = rest.find(word) {
        let before = &rest[..index];
        let after = &rest[index + word.len()..];
        let inside = is_part(before.chars().last().or(replaced.chars().last()));
        replaced += before;
        replaced += if inside || is_part(after.chars().next()) {
            word
        } else {
            with
        };
        rest = after;
    }
    replaced + rest
}

/// Removes the gRPC error prefix that dockerd adds to swarmkit's errors.
fn strip_rpc_prefix(text: &str) -> String {
    let mut text = text.to_owned();
    while let Some(index) = text.find("rpc error: code = ") {
        let Some(end) = text[index..].find("desc = ") else {
            break;
        };
        text.replace_range(index..index + end + "desc = ".len(), "");
    }
    text
}

fn strip_pem(text: &str) -> impl Iterator<Item = &str> {
    let mut inside = false;
    text.lines().filter(move |line| {
        inside |= line.starts_with("-----BEGIN");
        let kept = !inside;
        inside &= !line.starts_with("-----END");
        kept
    })
}

fn mask_line(line: &str) -> String {
    if let Ok(mut value @ (Value::Object(_) | Value::Array(_))) = serde_json::from_str(line) {
        mask_json(&mut value);
        return value.to_string();
    }
    mask_words(line)
}

/// Masks all strings and removes two fields: `Platforms`, which skep knows but dockerd would fetch
/// from a registry, and `CreatedAt`, which is not in RFC 3339 format.
fn mask_json(value: &mut Value) {
    match value {
        Value::String(text) => *text = mask_words(text),
        Value::Object(members) => {
            members.retain(|name, _| !["Platforms", "CreatedAt"].contains(&name.as_str()));
            members.values_mut().for_each(mask_json);
        }
        Value::Array(list) => list.iter_mut().for_each(mask_json),
        _ => {}
    }
}

/// Masks IDs, digests, timestamps and ages.
fn mask_words(line: &str) -> String {
    let words: Vec<String> = line.split_whitespace().map(mask_word).collect();
    let mut kept: Vec<&str> = Vec::new();
    for word in &words {
        kept.push(word);
        if word.starts_with("ago") {
            // `About a minute ago`, `Less than a second ago`, `3 seconds ago`.
            kept.pop();
            while kept.last().is_some_and(|before| is_age(before)) {
                kept.pop();
            }
            kept.push("AGO");
        }
    }
    if let Some(up) = kept.iter().position(|word| *word == "Up") {
        let ages = kept[up + 1..]
            .iter()
            .take_while(|word| is_age(word))
            .count();
        kept.drain(up + 1..up + 1 + ages);
    }
    kept.join(" ")
}

fn is_age(word: &str) -> bool {
    const AGE_WORDS: &[&str] = &[
        "About", "about", "a", "an", "Less", "than", "less", "second", "seconds", "minute",
        "minutes", "hour", "hours", "day", "days",
    ];
    AGE_WORDS.contains(&word) || word.bytes().all(|b| b.is_ascii_digit())
}

fn mask_word(word: &str) -> String {
    let mut masked = String::new();
    let mut token = String::new();
    for ch in word.chars().chain([' ']) {
        if ch.is_ascii_alphanumeric() {
            token.push(ch);
            continue;
        }
        masked += mask_token(&token);
        token.clear();
        masked.push(ch);
    }
    let masked = masked.trim_end().replace("@sha256:ID", "");
    if word.as_bytes().windows(11).any(is_date) {
        "TIME".to_owned()
    } else {
        masked
    }
}

/// Returns true for a prefix such as `2026-01-31T`.
fn is_date(bytes: &[u8]) -> bool {
    bytes.iter().enumerate().all(|(index, byte)| match index {
        4 | 7 => *byte == b'-',
        10 => *byte == b'T',
        _ => byte.is_ascii_digit(),
    })
}

/// Masks a token that looks like an ID. Short IDs have 12 characters, swarm IDs 25 and others 64.
fn mask_token(token: &str) -> &str {
    let plain = token
        .bytes()
        .all(|b| b.is_ascii_digit() || b.is_ascii_lowercase());
    match token.len() {
        12 | 25.. if plain => "ID",
        _ => token,
    }
}
