//! Which Rust `cross/toolchain.sh` selects under sudo, and as whom rustup runs.
//!
//! Stand-ins for `id`, `getent` and `setpriv` play root and the user `ada`, so no test needs root.

use crate::System;
use skep_tests::{CmdOutput, root, run};
use std::fs;
use std::process::Command;

/// Prints the compiler, the directory that cargo writes to, and who runs rustup on which directory.
const REPORT: &str = r#"echo "$(type -P rustc) ${CARGO_HOME:-$HOME/.cargo} $(rustup whoami)""#;
const USERS_RUST: &str = "/ada/.rustup/bin/rustc /admin/.cargo ada:/ada/.rustup";
const RUSTUP: &str = r#"dir=${RUSTUP_HOME:-$HOME/.rustup}
case $1 in
which) [ -e "$dir/bin/rustc" ] && echo "$dir/bin/rustc" ;;
whoami) echo "${RUNS_AS:-root}:$dir" ;;
*) echo "${RUNS_AS:-root}: $*" >>"$dir/changes" ;;
esac"#;

fn system_with_a_users_rustup(name: &str) -> System {
    let system = System::new(name);
    for dir in ["ada/.cargo/bin", "ada/.rustup/bin"] {
        fs::create_dir_all(system.root.join(dir)).unwrap();
    }
    system.add("id", "echo ${ID:-0}");
    system.add(
        "getent",
        "case $2 in root) echo :::::$TOP/admin ;; ada) echo :::::$TOP/ada ;; *) exit 2 ;; esac",
    );
    system.add("setpriv", r#"export RUNS_AS=$2; shift 5; exec "$@""#);
    system.add("ada/.cargo/bin/rustup", RUSTUP);
    system.add("ada/.rustup/bin/rustc", "echo rustc 1.100.0");
    system
}

/// Runs bash in the system's directory, which is `$TOP`, with the environment that sudo gives.
fn under_sudo(system: &System, script: &str) -> CmdOutput {
    let mut bash = Command::new(system.root.join("bash"));
    bash.args(["-euo", "pipefail", "-c", script]).env_clear();
    for variable in ["PATH", "TOP", "CARGO_TARGET_DIR"] {
        bash.env(variable, &system.root);
    }
    bash.env("HOME", system.root.join("admin"));
    bash.env("CROSS", root().join("cross"));
    run(bash.env("SUDO_USER", "ada").current_dir(&system.root))
}

#[test]
fn root_uses_the_users_toolchain_and_its_own_cargo_home() {
    let no_rust = "/admin/.cargo";
    for (case, prepare, expected) in [
        ("sudo", ":", USERS_RUST),
        ("sudo -E", "HOME=$TOP/ada", USERS_RUST),
        ("the user's PATH", "PATH+=:$TOP/ada/.cargo/bin", USERS_RUST),
        (
            "the user's variables",
            "export CARGO_HOME=$TOP/ada/.cargo RUSTUP_HOME=$TOP/ada/.rustup",
            USERS_RUST,
        ),
        (
            "a script's child",
            r#". "$CROSS/toolchain.sh"; unset -f rustup"#,
            USERS_RUST,
        ),
        (
            "a distribution's rustup",
            "mv ada/.cargo/bin/* .",
            USERS_RUST,
        ),
        (
            "root's own rustup",
            "mv ada/.cargo/bin/* .; mkdir -p admin/.rustup/toolchains",
            "/admin/.cargo root:/admin/.rustup",
        ),
        ("no sudo", "unset SUDO_USER", no_rust),
        ("sudo to another user", "export ID=1001", no_rust),
        ("an unknown user", "SUDO_USER=gone", no_rust),
        ("no rustup", "rm -r ada/.cargo", no_rust),
        ("no toolchain", "rm -r ada/.rustup/bin", no_rust),
    ] {
        let system = system_with_a_users_rustup("sudo");
        let script = format!(r#"{prepare}; . "$CROSS/toolchain.sh"; {REPORT}"#);
        let output = under_sudo(&system, &script);
        let found = output.ok().replace(system.root.to_str().unwrap(), "");
        assert_eq!(found.trim(), expected, "{case}: {output}");
    }
}

#[test]
fn the_build_adds_a_component_as_the_user() {
    let system = system_with_a_users_rustup("component");
    // The stand-in for rustup installs nothing, so the build ends after the attempt.
    under_sudo(&system, r#""$CROSS/build" aarch64"#).fails_with("rust-src");
    let changes = fs::read_to_string(system.root.join("ada/.rustup/changes"));
    assert_eq!(changes.unwrap(), "ada: component add rust-src\n");
}
