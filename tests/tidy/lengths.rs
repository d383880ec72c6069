//! Limits the length of functions.
//!
//! Functions that were longer when the rule was added are listed in `ratchet.txt`. The test fails
//! when one grows, and also when its entry could be lowered. Tests have no limit.
//! `SKEP_TIDY=write` rewrites the list.

use crate::layering::report;
use crate::source;
use std::collections::BTreeMap;
use std::fs;

/// Lines from `fn` to its closing brace.
const FUNCTION_LINES_MAX: usize = 70;
const RATCHET: &str = "tests/tidy/ratchet.txt";

#[test]
fn functions_stay_short() {
    let measured = long_functions();
    let path = source::root().join(RATCHET);
    if std::env::var("SKEP_TIDY").as_deref() == Ok("write") {
        let lines: String = measured
            .iter()
            .map(|(key, n)| format!("{n} {key}\n"))
            .collect();
        fs::write(&path, lines).expect("the ratchet can be written");
        return;
    }
    let allowed: BTreeMap<String, usize> = fs::read_to_string(&path)
        .expect("the ratchet can be read")
        .lines()
        .filter_map(|line| line.split_once(' '))
        .map(|(n, key)| (key.to_owned(), n.parse().expect("a line is: number, key")))
        .collect();
    let mut violations = Vec::new();
    for (key, lines) in &measured {
        match allowed.get(key) {
            None => violations.push(format!("{key}: {lines} lines: split it")),
            Some(max) if lines > max => {
                violations.push(format!(
                    "{key}: {lines} lines, and {max} was too long already"
                ));
            }
            Some(max) if lines < max => {
                violations.push(format!(
                    "{key}: now {lines} lines: lower {RATCHET} from {max}"
                ));
            }
            Some(_) => {}
        }
    }
    for key in allowed.keys().filter(|key| !measured.contains_key(*key)) {
        violations.push(format!("{key}: short now: remove it from {RATCHET}"));
    }
    report("functions of at most 70 lines", &violations);
}

/// Returns everything that exceeds its limit. The keys contain no line numbers, so they survive
/// unrelated edits.
fn long_functions() -> BTreeMap<String, usize> {
    let mut over = BTreeMap::new();
    for file in source::rust_files(&["agent/", "control/", "images/", "tests/"]) {
        // Skip a crate's test directories and files.
        if file.path.contains("/src/tests/") || file.path.ends_with("/tests.rs") {
            continue;
        }
        let code = file.product_code();
        for (name, lines) in functions(&code) {
            if lines > FUNCTION_LINES_MAX {
                let longest = over
                    .entry(format!("function {} {name}", file.path))
                    .or_default();
                *longest = lines.max(*longest);
            }
        }
    }
    over
}

/// Name and length in lines of every function with a body.
fn functions(code: &str) -> Vec<(String, usize)> {
    let mut found = Vec::new();
    for at in source::word_offsets(code, "fn") {
        let tail = &code[at..];
        let name: String = tail[2..]
            .trim_start()
            .chars()
            .take_while(|c| c.is_alphanumeric() || *c == '_')
            .collect();
        // Test functions have no length limit.
        if code[..at].trim_end().ends_with("#[test]") {
            continue;
        }
        // Skip `fn(..)` pointer types, which have no name, and trait methods without a body.
        let Some(brace) = body_start(tail) else {
            continue;
        };
        if name.is_empty() {
            continue;
        }
        let lines = source::line_of(tail, source::closing_brace(tail, brace)) - 1;
        found.push((name, lines + 1));
    }
    found
}

/// Returns the offset of a function's opening brace, or `None` if it has no body.
fn body_start(tail: &str) -> Option<usize> {
    let mut depth = 0_usize;
    for (at, byte) in tail.bytes().enumerate() {
        match byte {
            b'(' | b'[' => depth += 1,
            b')' | b']' => depth = depth.saturating_sub(1),
            b'{' if depth == 0 => return Some(at),
            b';' if depth == 0 => return None,
            _ => {}
        }
    }
    None
}

#[test]
fn functions_are_measured() {
    let code = "fn a() {\n  b();\n}\ntrait T { fn c(&self, a: &[u8]) -> [u8; 2];\n fn d(&self) { x() } }\n";
    let expected = [("a".to_owned(), 3), ("d".to_owned(), 1)];
    assert_eq!(functions(code), expected);
}
