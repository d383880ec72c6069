//! What `tests/run` records and continues, and what `cross/release` demands of that record.
//!
//! Each test copies the real scripts into a checkout whose parts are stand-ins.

use skep_tests::{CmdOutput, root, run_with_timeout, write_script};
use std::fs;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(300);
const MANIFEST: &str = "[package]\nname = 'trial'\nversion = \"9.0.0\"\nedition = '2024'\n";

/// A check notes in `../ran` that it ran, and then runs `../NAME.sh` if there is one.
const PARTS: &str = r#"
full=(gate rest) release=(first second) kinds=() without_filter=(gate) groups=build
step() { check "$1" sh -ec "echo $1 >>../ran; [ ! -e ../$1.sh ] || . ../$1.sh"; }
part_gate() { step gate; }
part_rest() { step rest; }
part_first() { step a; step b; }
part_second() { step c; [ ! -e ../offline ] || skip download "no network"; }
part_empty() { :; }
part_cut_short() { step d; return 1; }
part_tests() { ready tests "choose_programs --lib" && run_tests tests 'all()' 1; }
"#;

/// Each test notes that it ran. `ab` then hangs or fails for as long as a file says so.
const TESTS: &str = r#"
use std::io::Write;
fn ran(name: &str) {
    let mut file = std::fs::File::options().create(true).append(true).open("../ran").unwrap();
    writeln!(file, "{name}").unwrap();
}
fn exists(file: &str) -> bool { std::fs::exists(file).unwrap_or(false) }
#[test] fn a() { ran("a") }
#[test] fn ab() {
    ran("ab");
    while exists("../hang") { std::thread::sleep(std::time::Duration::from_millis(50)) }
    assert!(!exists("../fail"));
}
#[test] fn c() { ran("c") }
"#;

struct Checkout {
    dir: TempDir,
}

impl Checkout {
    fn new() -> Self {
        let checkout = Self {
            dir: tempfile::tempdir().unwrap(),
        };
        let path = |relative: &str| checkout.dir.path().join("checkout").join(relative);
        fs::create_dir_all(path("cross")).unwrap();
        let copy = "mkdir tests ../bin; cp -r $0/tests/run $0/tests/runner tests; cp $0/cross/release cross";
        checkout.sh(copy).ok();
        fs::write(path("Cargo.toml"), MANIFEST).unwrap();
        fs::write(path("tests/runner/parts.sh"), PARTS).unwrap();
        let toolchain = "rust_min=1; has_recent_rust() { :; }";
        fs::write(path("cross/toolchain.sh"), toolchain).unwrap();
        write_script(&path("tests/runner/isolate"), r#"shift; exec "$@""#);
        write_script(&path("tests/runner/rustc"), r#"exec "$@""#);
        write_script(&path("../bin/git"), "cat ../changes 2>/dev/null || :");
        checkout
    }

    /// Runs shell commands in the checkout, without the variables of the run that runs this test.
    fn sh(&self, script: &str) -> CmdOutput {
        let dir = self.dir.path();
        let mut shell = Command::new("sh");
        shell.args(["-ec", script]).arg(root()).env_clear();
        let is_kept = |name: &str| name == "HOME" || name.starts_with("RUSTUP_");
        shell.envs(std::env::vars().filter(|(name, _)| is_kept(name)));
        let path = std::env::var("PATH").unwrap();
        shell.env("PATH", format!("{}/bin:{path}", dir.display()));
        shell.env("CARGO_HOME", dir.join("cargo"));
        run_with_timeout(TIMEOUT, shell.current_dir(dir.join("checkout")))
    }

    /// Returns the checks and tests that have run since the last call.
    fn ran(&self) -> String {
        let ran = self.sh("touch ../ran; cat ../ran; rm ../ran");
        ran.lines().join(" ")
    }

    fn verdicts(&self, parts: &str) -> String {
        let verdicts = self.sh(&format!("tests/run --verdicts {parts}"));
        verdicts.exits(0).lines().join(", ")
    }
}

#[test]
fn a_release_repeats_only_what_has_not_passed() {
    let checkout = Checkout::new();
    checkout
        .sh("echo false >../b.sh; tests/run release")
        .exits(1);
    assert_eq!(checkout.ran(), "a b c");
    assert_eq!(checkout.verdicts("release"), "first failed, second passed");

    checkout.sh("rm ../b.sh; tests/run release").ok();
    assert_eq!(checkout.ran(), "b");
    checkout.sh("tests/run release").ok();
    assert_eq!(checkout.ran(), "");
    assert_eq!(checkout.verdicts("release"), "first passed, second passed");
}

#[test]
fn a_part_that_is_named_runs_anew_and_its_last_verdict_counts() {
    let checkout = Checkout::new();
    checkout.sh("tests/run first; tests/run first").ok();
    assert_eq!(checkout.ran(), "a b a b");
    checkout.sh("echo false >../a.sh; tests/run first").exits(1);
    assert_eq!(checkout.verdicts("first"), "first failed");
}

#[test]
fn the_record_goes_by_content_and_not_by_times_or_paths() {
    let checkout = Checkout::new();
    checkout.sh("echo one >file; ln -s a link; tests/run").ok();
    for (change, verdict) in [
        ("touch -d 2001-01-01 file", "passed"),
        ("chmod g+w file", "passed"),
        ("mkdir .git; echo other >.git/HEAD", "passed"),
        ("echo two >file; touch -r ../checkout/file file", "none"),
        ("chmod +x file", "none"),
        ("mv file other", "none"),
        ("touch new", "none"),
        ("ln -sf b link", "none"),
    ] {
        let copy = "rm -rf ../copy; cp -r . ../copy; cd ../copy";
        let listed = checkout.sh(&format!("{copy}; {change}; tests/run --verdicts gate"));
        assert_eq!(listed.ok(), format!("gate {verdict}"), "{change}");
    }
}

#[test]
fn a_filter_an_override_or_a_skip_gives_no_pass() {
    let checkout = Checkout::new();
    for command in [
        "tests/run first a",
        "tests/run first --seeds 1",
        "SKEP_BIN=/bin/sh tests/run release",
        "SKEP_RELEASED_BIN=/bin/sh tests/run release",
        "SKEP_FAULTS=1 tests/run release",
        "SIM_SEED=1 tests/run release",
    ] {
        checkout.sh(command).ok();
        let verdicts = checkout.verdicts("release");
        assert_eq!(verdicts, "first none, second none", "{command}");
    }

    checkout.sh("touch ../offline; tests/run release").ok();
    let verdicts = checkout.verdicts("release");
    assert_eq!(verdicts, "first passed, second incomplete");
    checkout.sh("rm ../offline ../ran; tests/run release").ok();
    assert_eq!(checkout.verdicts("second"), "second passed");

    // Nor does a pass of the usual binary stand for another one.
    checkout.sh("SKEP_BIN=/bin/sh tests/run release").ok();
    assert_eq!(checkout.ran(), "a b c");
}

#[test]
fn a_part_that_checks_nothing_or_ends_early_has_failed() {
    let checkout = Checkout::new();
    checkout.sh("tests/run empty cut_short").exits(1);
    let verdicts = checkout.verdicts("empty cut_short");
    assert_eq!(verdicts, "empty failed, cut_short failed");
}

#[test]
fn nothing_passes_after_an_edit_during_the_run_even_if_that_is_undone() {
    let checkout = Checkout::new();
    let edit = "echo one >file; touch -d 2001-01-01 file; echo 'echo two >file' >../b.sh";
    let undo = "echo 'echo one >file' >../c.sh";
    checkout
        .sh(&format!("{edit}; {undo}; tests/run release"))
        .ok();
    let verdicts = checkout.verdicts("release");
    assert_eq!(verdicts, "first unfinished, second none");
    checkout.sh("rm ../ran ../?.sh; tests/run release").ok();
    assert_eq!(checkout.ran(), "b c");
}

#[test]
#[ignore = "needs cargo-nextest: tests/run setup"]
fn a_killed_part_continues_with_the_tests_that_have_not_passed() {
    let checkout = Checkout::new();
    // nextest refuses its configuration unless each program that it names exists.
    let programs = "mkdir src; cd tests; touch sim.rs browser.rs guest.rs cross.rs";
    checkout.sh(programs).ok();
    fs::write(checkout.dir.path().join("checkout/src/lib.rs"), TESTS).unwrap();
    let kill = "cargo generate-lockfile; touch ../hang
        setsid tests/run tests >&2 &
        until grep -qs ' a$' target/record/*/tests/*.tests && grep -qx ab ../ran; do
            kill -0 $!; sleep 0.1
        done
        kill -9 -$!; rm ../hang";
    checkout.sh(kill).ok();
    assert_eq!(checkout.ran(), "a ab");
    assert_eq!(checkout.verdicts("tests"), "tests unfinished");

    let resume = "tests/run --continue tests";
    checkout.sh(&format!("touch ../fail; {resume}")).exits(1);
    assert_eq!(checkout.ran(), "ab c");
    assert_eq!(checkout.verdicts("tests"), "tests failed");
    checkout.sh(&format!("rm ../fail; {resume}")).ok();
    assert_eq!(checkout.ran(), "ab");
    assert_eq!(checkout.verdicts("tests"), "tests passed");
}

#[test]
fn only_a_commit_at_which_every_part_has_passed_is_published() {
    let checkout = Checkout::new();
    let publish = |before: &str| checkout.sh(&format!("{before}; cross/release publish v9.0.0"));
    publish("touch ../offline; tests/run release")
        .fails_with("source: gate (none) rest (none) second (incomplete). Run");
    // The script has accepted the record, and looks for the files.
    publish("rm ../offline; tests/run --continue full release").fails_with("lacks a download");
    publish("echo M file >../changes").fails_with("differs from its commit");
    publish("rm ../changes; touch file").fails_with("gate (none) rest (none) first (none)");
}
