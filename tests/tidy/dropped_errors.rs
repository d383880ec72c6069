//! Keeps the client from reading a failed request as "no" or as "nothing".

use crate::layering::report;
use crate::source;

/// What follows a request whose error is dropped.
const DROPS: [&str; 6] = [
    ".ok()",
    ".is_ok",
    ".is_err()",
    ".unwrap_or_default()",
    ".into_iter()",
    ".iter()",
];

#[test]
fn no_failed_request_passes_for_an_answer() {
    let mut violations = Vec::new();
    for file in source::rust_files(&["agent/client/"]) {
        if file.path.contains("tests") {
            continue;
        }
        let code = file.product_code();
        for at in source::word_offsets(&code, "client").filter(|at| drops_error(&code, *at)) {
            violations.push(format!(
                "{}:{}: return the error, or use a method of skep_client::Answer",
                file.path,
                source::line_of(&code, at)
            ));
        }
    }
    report("no dropped error of a request", &violations);
}

/// Returns whether the word `client` at this offset begins a request whose error is dropped.
fn drops_error(code: &str, at: usize) -> bool {
    let Some(rest) = after_call(&code[at + "client".len()..]) else {
        return false;
    };
    let clause = code[..at].rsplit(['{', '}', ';', '&']).next().unwrap();
    let is_only_success = clause.contains("let Ok(") && rest.starts_with(['{', '&']);
    is_only_success || DROPS.iter().any(|drop| rest.starts_with(drop))
}

/// Returns the code after the call of a method with which `code` begins.
fn after_call(code: &str) -> Option<&str> {
    let is_of_name = |letter: char| letter.is_alphanumeric() || letter == '_';
    let arguments = code
        .trim_start()
        .strip_prefix('.')?
        .trim_start_matches(is_of_name);
    arguments.strip_prefix('(')?;
    let mut depth = 0;
    let end = arguments.find(|letter| {
        depth += i32::from(letter == '(') - i32::from(letter == ')');
        depth == 0
    })?;
    Some(arguments[end + 1..].trim_start())
}

#[test]
fn each_way_to_drop_an_error_is_found() {
    for (code, is_dropped) in [
        ("let all = client.nodes().unwrap_or_default();", true),
        ("inv.client\n    .inspect(name(a))\n    .is_ok_and(f)", true),
        ("if a && let Ok(all) = inv.client.nodes() {", true),
        ("let Ok(all) = client.nodes() else {", false),
        ("client.nodes()?.into_iter()", false),
        ("client.nodes().if_answered().unwrap_or_default()", false),
    ] {
        let at = code.find("client").unwrap();
        assert_eq!(drops_error(code, at), is_dropped, "{code}");
    }
}
