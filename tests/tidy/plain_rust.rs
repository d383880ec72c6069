//! Keeps out two forms that make the reader count positions: variables that are set from a tuple
//! literal, and structs whose fields have no names.

use crate::layering::report;
use crate::source;

const RUST_DIRS: &[&str] = &["agent/", "control/", "images/", "tests/"];

/// The files of wrappers around one value, which exist to give that value a type or a syntax.
const NEWTYPE_FILES: &[&str] = &[
    "control/compose/src/mounts.rs",
    "control/compose/src/ports.rs",
    "control/compose/src/references.rs",
    "control/compose/src/value.rs",
    "control/model/src/services/file.rs",
    "control/model/src/tasks/container.rs",
    "control/model/src/values/id.rs",
    "control/model/src/values/time.rs",
    "control/src/engine/io.rs",
];

#[test]
fn each_statement_sets_one_variable() {
    let mut violations = Vec::new();
    for file in source::rust_files(RUST_DIRS) {
        let code = file.code();
        for at in tuple_assignments(&code) {
            let line = source::line_of(&code, at);
            violations.push(format!(
                "{}:{line}: give each variable its own statement",
                file.path
            ));
        }
    }
    report("no tuple literal on the right of `=`", &violations);
}

#[test]
fn structs_have_named_fields() {
    let mut violations = Vec::new();
    for file in source::rust_files(RUST_DIRS) {
        let code = file.code();
        let has_newtypes = NEWTYPE_FILES.contains(&file.path.as_str());
        for (at, fields) in tuple_structs(&code) {
            if !(has_newtypes && fields.starts_with("(pub ")) {
                let line = source::line_of(&code, at);
                violations.push(format!("{}:{line}: name the fields", file.path));
            }
        }
    }
    report("no tuple structs", &violations);
}

/// Returns the offset of each `=` between a tuple pattern and a tuple literal.
fn tuple_assignments(code: &str) -> Vec<usize> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices(") =") {
        let right = code[at + ") =".len()..].trim_start();
        if ends_with_tuple(&code[..=at]) && starts_with_tuple(right) {
            found.push(at + ") ".len());
        }
    }
    found
}

/// Whether the closing parenthesis at the end belongs to a tuple, and not to a call or a type.
fn ends_with_tuple(code: &str) -> bool {
    let mut depth = 0;
    for (at, character) in code.char_indices().rev() {
        match character {
            ')' => depth += 1,
            '(' if depth == 1 => {
                return code[..at].ends_with(char::is_whitespace) && !code[..at].ends_with(": ");
            }
            '(' => depth -= 1,
            _ => {}
        }
    }
    false
}

/// Whether the code starts with parentheses that have a comma of their own, and no method call follows.
fn starts_with_tuple(code: &str) -> bool {
    if !code.starts_with('(') {
        return false;
    }
    let mut depth = 0;
    let mut has_comma = false;
    for (at, character) in code.char_indices() {
        match character {
            '(' | '[' | '{' => depth += 1,
            ')' if depth == 1 => return has_comma && !code[at + 1..].trim_start().starts_with('.'),
            ')' | ']' | '}' => depth -= 1,
            ',' if depth == 1 => has_comma = true,
            _ => {}
        }
    }
    false
}

/// Returns the offset of each tuple struct, and the code from its opening parenthesis on.
fn tuple_structs(code: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    for at in source::word_offsets(code, "struct") {
        let declaration = &code[at..];
        if let Some(fields) = declaration.find(['(', '{', ';'])
            && declaration[fields..].starts_with('(')
            && !declaration[..fields].ends_with("Fn")
        {
            found.push((at, &declaration[fields..]));
        }
    }
    found
}

#[test]
fn the_two_forms_are_told_from_their_neighbours() {
    for (code, count) in [
        (" let (a, b) = (1, 2);", 1),
        (" let (a, (b, c)) =\n (f(1, 2), g());", 1),
        (" (self.a, self.b) = (None, 0);", 1),
        (" let (Some(a), Ok(b)) = (x, y) else { return };", 1),
        (" let (a, b) = channel();", 0),
        (" let (a, b) = (x as u32).overflowing_add(1);", 0),
        (" let pair = (1, 2);", 0),
        (" const PAIR: (u8, u8) = (1, 2);", 0),
        (" *f(x) = (1, 2);", 0),
        (" if (a, b) == (1, 2) {}", 0),
        (" match x { (a, b) => (b, a) }", 0),
    ] {
        assert_eq!(tuple_assignments(code).len(), count, "{code}");
    }
    for (code, count) in [
        ("struct A(u8);", 1),
        ("struct A<'a, T>(&'a T, u8);", 1),
        ("struct A { f: (u8, u8) }", 0),
        ("struct A; fn f() {}", 0),
    ] {
        assert_eq!(tuple_structs(code).len(), count, "{code}");
    }
}
