//! Keeps tests from searching output for a pattern that a random ID can contain. Such a test fails
//! or passes by chance: one container ID in 256 ends with `db`.

use crate::layering::report;
use crate::source;

/// A longer pattern is in fewer than one in 10,000 container IDs, which are hexadecimal.
const HEX_DIGITS_MAX: usize = 4;

/// A longer pattern is in fewer than one in 10,000 IDs of swarm objects, which are in base 36.
const BASE36_DIGITS_MAX: usize = 3;

#[test]
fn no_test_searches_for_a_part_of_an_id() {
    let mut violations = Vec::new();
    for file in source::rust_files(&["tests/"]) {
        // These tests read source text, which is the same in every run.
        if file.path.starts_with("tests/tidy/") {
            continue;
        }
        for (number, line) in (1..).zip(file.text.lines()) {
            for pattern in ambiguous_patterns(line) {
                violations.push(format!(
                    "{}:{number}: a random ID can contain `{pattern}`: match a whole word or line",
                    file.path
                ));
            }
        }
    }
    report("no search for a part of an ID", &violations);
}

/// Returns the literal patterns of `contains`, `matches` and `grep` that can match within an ID.
fn ambiguous_patterns(line: &str) -> Vec<&str> {
    let mut patterns = Vec::new();
    for call in [".contains(\"", ".matches(\""] {
        let arguments = line.split(call).skip(1);
        patterns.extend(arguments.filter_map(|argument| argument.split('"').next()));
    }
    patterns.extend(line.split("grep ").skip(1).filter_map(grep_pattern));
    patterns.retain(|pattern| can_be_part_of_an_id(pattern));
    patterns
}

/// Returns the pattern without its quotes and anchor, unless grep matches whole words or lines.
fn grep_pattern(arguments: &str) -> Option<&str> {
    if let Some(options) = arguments.strip_prefix('-') {
        let (letters, rest) = options.split_once(' ')?;
        return grep_pattern(rest).filter(|_| !letters.contains(['w', 'x']));
    }
    let pattern = match arguments.strip_prefix('\'') {
        Some(quoted) => quoted.split('\'').next()?,
        None => arguments.split([' ', '"', ';']).next()?,
    };
    let is_whole_line = pattern.starts_with('^') && pattern.ends_with('$');
    (!is_whole_line).then(|| pattern.trim_matches(['^', '$']))
}

fn can_be_part_of_an_id(pattern: &str) -> bool {
    let fits = |radix: u32, digits_max: usize| {
        let is_digit = |digit: char| digit.is_digit(radix) && !digit.is_ascii_uppercase();
        (1..=digits_max).contains(&pattern.len()) && pattern.chars().all(is_digit)
    };
    fits(16, HEX_DIGITS_MAX) || fits(36, BASE36_DIGITS_MAX)
}

#[test]
fn only_short_patterns_that_match_within_a_word_are_found() {
    let cases: &[(&str, &[&str])] = &[
        ("grep -v '^#' a; grep 'db$' b", &["db"]),
        (r#"sh("ls | grep -c 8080")"#, &["8080"]),
        (r#"a.contains("web") && b.matches("n1")"#, &["web", "n1"]),
        ("grep -cw db a; grep -c -x 2 b; grep '^0$' c", &[]),
        ("grep 'db is up' a; grep PUT b", &[]),
        (r#"a.contains(" 200 ") && a.contains("shop")"#, &[]),
        (r#"a.lines().contains(&"db")"#, &[]),
    ];
    for (line, expected) in cases {
        assert_eq!(ambiguous_patterns(line), *expected, "{line}");
    }
}
