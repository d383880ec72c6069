//! Which failures `tests/runner/verdict` repeats, tried with the real cargo-nextest on a small crate.

use skep_tests::{root, run_with_timeout};
use std::fs;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(300);
const MANIFEST: &str = "[package]\nname = 'trial'\nedition = '2024'\n[workspace]\n";
/// Counts a test's runs in a file, and returns the number of this one.
const COUNTER: &str = r#"
fn count(file: &str) -> usize {
    let runs = std::fs::read_to_string(file).unwrap_or_default() + "x";
    std::fs::write(file, &runs).unwrap();
    runs.len()
}"#;
const TIMES_OUT_ONCE: &str = r#"assert!(run > 1, "timed out")"#;

/// The test program, the test's body, its verdict, and how often it runs.
const CASES: [(&str, &str, &str, usize); 9] = [
    ("cluster", "let _ = run", "passed", 1),
    ("cluster", TIMES_OUT_ONCE, "flaky", 4),
    (
        "cluster",
        r#"std::thread::scope(|scope| drop(scope.spawn(|| assert!(run > 1, "timed out"))))"#,
        "flaky",
        4,
    ),
    (
        "cluster",
        r#"assert!(run == 2 || run == 3, "timed out")"#,
        "failed",
        4,
    ),
    (
        "cluster",
        r#"assert!(run > 1, "wrong result:\ntimed out")"#,
        "failed",
        1,
    ),
    (
        "cluster",
        r#"eprintln!("n0's agent panicked at a.rs:1:1:\noverflow"); assert!(run > 1, "timed out")"#,
        "failed",
        1,
    ),
    (
        "cluster",
        "if run == 1 { std::process::abort() }",
        "failed",
        1,
    ),
    ("sim", TIMES_OUT_ONCE, "failed", 1),
    ("lib", TIMES_OUT_ONCE, "failed", 1),
];

#[test]
#[ignore = "needs cargo-nextest: tests/run setup"]
fn only_a_cluster_test_that_timed_out_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    fs::write(dir.join("Cargo.toml"), MANIFEST).unwrap();
    // nextest refuses its configuration unless each program that it names exists.
    for program in ["lib", "cluster", "sim", "browser", "guest", "cross"] {
        let mut source = COUNTER.to_owned();
        for (number, (owner, body, ..)) in CASES.into_iter().enumerate() {
            if owner == program {
                source += &format!(
                    "#[test] fn case{number}() {{ let run = count(\"runs{number}\"); {body}; }}"
                );
            }
        }
        let parent = dir.join(if program == "lib" { "src" } else { "tests" });
        fs::create_dir_all(&parent).unwrap();
        fs::write(parent.join(program).with_extension("rs"), source).unwrap();
    }

    let mut command = Command::new(root().join("tests/runner/verdict"));
    command.arg(dir).arg("all()").current_dir(dir);
    command.env("CARGO_TARGET_DIR", dir.join("target"));
    // A build beside the tests may hold the lock of the shared one.
    command.env("CARGO_HOME", dir.join("cargo"));
    let output = run_with_timeout(TIMEOUT, &mut command);
    output.ok();

    let results = fs::read_to_string(dir.join("results")).unwrap();
    assert_eq!(results.lines().count(), CASES.len(), "{results}");
    for (number, (_, body, verdict, runs)) in CASES.into_iter().enumerate() {
        let name = format!("case{number}");
        let result = results.lines().find(|line| line.ends_with(&name)).unwrap();
        assert!(result.starts_with(verdict), "{body}: {result}\n{output}");
        let counted = fs::read(dir.join(format!("runs{number}"))).unwrap();
        assert_eq!(counted.len(), runs, "{body}");
        let is_kept = dir.join(format!("failures/{name}.log")).exists();
        assert_eq!(is_kept, verdict != "passed", "{body}");
    }
}
