//! What `cross/package` makes for laptops.

use skep_tests::{Fleet, quick_build, root, run_with_timeout};
use std::process::Command;
use std::time::Duration;

/// Cargo may have to download a target's crates.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Packs a build twice, and returns its notices.
fn check(target: &str, suffix: &str, unpack: &str, other: &str) -> String {
    let dir = Fleet::prepare();
    let sh = |script: String| {
        let mut command = Command::new("sh");
        command
            .args(["-ec", &script])
            .arg(root().join("cross/package"));
        command.env("SKEP_BIN", quick_build(&format!("{target}{suffix}")));
        command.env("SKEP_DIST", dir.path("dist"));
        run_with_timeout(TIMEOUT, command.current_dir(dir.path("")))
    };
    sh(format!(r#""$0" {other}"#)).fails_with("is not a program for");
    let notices = sh(format!(
        r#""$0" {target}; mv dist first; "$0" {target}; cd dist; sha256sum -c ../first/SHA256SUMS
        {unpack} skep_*; cd skep_*_{target}
        cmp skep{suffix} "$SKEP_BIN"; test -x skep{suffix}; test -s LICENSE; cat THIRD-PARTY-NOTICES"#
    ));
    assert!(notices.ok().contains("\nring ") && !notices.out.contains("\nlibcontainer "));
    notices.out
}

#[test]
fn windows_gets_a_zip() {
    let notices = check("windows-x86_64", ".exe", "unzip", "macos-x86_64");
    assert!(notices.contains("\nwindows-sys ") && notices.contains("MinGW-w64"));
}

#[test]
fn macos_gets_a_tar_archive() {
    let notices = check("macos-aarch64", "", "tar -xf", "windows-x86_64");
    assert!(!notices.contains("\nwindows-sys "));
}
