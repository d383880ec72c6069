//! Checks that tests create executables through the harness. If the test process writes one itself,
//! a child of another thread can inherit the writable descriptor, and `execve` fails with `ETXTBSY`.

use crate::layering::report;
use crate::source;

const OWNER_EXECUTES: u32 = 0o100;

/// Words by which tests name the binaries that they copy.
const BINARY_WORDS: [&str; 5] = ["skep()", "binary", "program", "bin/", "tool_path("];

#[test]
fn no_test_writes_an_executable_itself() {
    let mut violations = Vec::new();
    for file in source::rust_files(&["tests/"]) {
        if file.path.starts_with("tests/tidy/") {
            continue;
        }
        for (number, line) in (1..).zip(file.text.lines()) {
            if creates_an_executable(line) {
                violations.push(format!(
                    "{}:{number}: use `write_script`, `write_executable` or `copy_executable`",
                    file.path
                ));
            }
        }
    }
    report("no executable that a test has opened", &violations);
}

fn creates_an_executable(line: &str) -> bool {
    let mode = line.split_once("mode(0o").and_then(|(_, rest)| {
        let digits = rest.split(')').next()?;
        u32::from_str_radix(digits, 8).ok()
    });
    let names_a_binary = BINARY_WORDS.iter().any(|word| line.contains(word));
    mode.is_some_and(|mode| mode & OWNER_EXECUTES != 0)
        || (line.contains("fs::copy(") && names_a_binary)
}

#[test]
fn executable_modes_and_copies_of_binaries_are_found() {
    for (line, expected) in [
        ("set_permissions(path, from_mode(0o755))", true),
        ("File::options().mode(0o500)", true),
        ("fs::copy(skep(), &path)", true),
        ("set_permissions(path, from_mode(0o666))", false),
        ("metadata.mode() & 0o777", false),
        ("fs::copy(bundle, &path)", false),
    ] {
        assert_eq!(creates_an_executable(line), expected, "{line}");
    }
}
