//! What `cross/build` does on a system without dpkg, before it compiles.
//!
//! Each test runs the script with a `PATH` of a few real tools and stand-ins for
//! Rust. `tests/setup/bare` covers a complete build on Debian.

mod memory;
mod record;
mod sudo;
mod verdict;

use skep_tests::{CmdOutput, root, run, write_script};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

const BASE_TOOLS: &str =
    "bash chmod cmp cp cut dirname env grep head mkdir mv realpath rm sed sort touch wc";

/// A directory that serves as `PATH`, as Rust's sysroot and as `target`.
struct System {
    root: PathBuf,
}

impl System {
    fn new(name: &str) -> Self {
        let name = format!("skep-setup-{}-{name}", std::process::id());
        let system = Self {
            root: std::env::temp_dir().join(name),
        };
        let library = system.root.join("lib/rustlib/src/rust/library");
        fs::create_dir_all(&library).unwrap();
        fs::write(library.join("Cargo.lock"), "").unwrap();
        for tool in BASE_TOOLS.split(' ') {
            let path = run(Command::new("sh").args(["-c", "command -v $0", tool]));
            symlink(path.ok(), system.root.join(tool)).unwrap();
        }
        system
    }

    /// Returns a system with a stand-in for each tool of a build with zig.
    fn with_tools(name: &str) -> Self {
        let system = Self::new(name);
        system.add_rust("1.100.0");
        for tool in ["file", "cc"] {
            system.add(tool, "while read -r line; do :; done");
        }
        let venv =
            r#"[ "$1" = -c ] || { mkdir -p "$3/bin" && /bin/ln -s /bin/true "$3/bin/pip"; }"#;
        system.add("python3", venv);
        system.add("cargo-zigbuild", r#"echo "cargo-zigbuild $*""#);
        system
    }

    fn add(&self, program: &str, script: &str) {
        write_script(&self.root.join(program), script);
    }

    fn add_rust(&self, version: &str) {
        let sysroot = self.root.display();
        let script = format!("[ $1 = --version ] && echo rustc {version} || echo {sysroot}");
        self.add("rustc", &script);
        self.add("cargo", "");
    }

    fn script(&self, path: &str) -> Command {
        let mut script = Command::new(root().join(path));
        script.env_clear().env("PATH", &self.root);
        script.env("CARGO_TARGET_DIR", &self.root);
        script
    }

    fn build(&self, arguments: &[&str]) -> CmdOutput {
        run(self.script("cross/build").args(arguments))
    }
}

impl Drop for System {
    fn drop(&mut self) {
        drop(fs::remove_dir_all(&self.root));
    }
}

#[test]
fn all_missing_tools_are_listed_at_once() {
    let output = System::new("empty").build(&["aarch64"]);
    for tool in ["\n  file", "C compiler", "python3", "Rust 1."] {
        output.fails_with(tool);
    }
    assert!(!output.err.contains("building"), "{output}");
}

#[test]
fn an_old_toolchain_is_refused_before_the_build() {
    let system = System::new("old");
    system.add_rust("1.85.1");
    let output = system.build(&["aarch64"]);
    output.fails_with("rustup update");
    assert!(!output.err.contains("building"), "{output}");
}

#[test]
fn the_build_starts_without_dpkg() {
    let system = System::with_tools("complete");
    let output = system.build(&["--check", "aarch64"]);
    output.ok();
    assert!(output.err.contains("cargo-zigbuild check"), "{output}");
    assert!(
        output.err.contains("aarch64-unknown-linux-musl"),
        "{output}"
    );
}

#[test]
fn only_quick_builds_take_a_prebuilt_standard_library() {
    let adds_target = r#"cd "$CARGO_TARGET_DIR/lib/rustlib"; mkdir -p $3/lib/self-contained host/bin
        touch $3/lib/self-contained/libc.a host/bin/rust-lld"#;
    for (arguments, rustup, compiles_std) in [
        ("--check --quick aarch64", adds_target, false),
        ("--check --quick aarch64", "exit 1", true),
        ("--check --quick macos-aarch64", adds_target, false),
        ("--check --quick windows-x86_64", "exit 1", true),
        ("--quick macos-aarch64", adds_target, true),
        ("--check aarch64", adds_target, true),
    ] {
        let system = System::with_tools("prebuilt");
        system.add("rustup", rustup);
        let output = system.build(&arguments.split(' ').collect::<Vec<_>>());
        if arguments.contains("--check") {
            output.ok();
        } else {
            output.fails_with("the build left no");
        }
        assert_eq!(output.err.contains("-Zbuild-std"), compiles_std, "{output}");
    }
}
