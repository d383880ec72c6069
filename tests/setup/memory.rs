//! How `cross/memory` measures the available memory, and what `cross/build` makes of it.

use crate::System;
use skep_tests::{CmdOutput, root, run};
use std::fs;
use std::process::Command;

/// Defines `put FILE LINE...`, and makes a machine with 20,000 MiB available.
const MACHINE: &str = r#"
    put() { file=$1; shift; mkdir -p "${file%/*}"; printf '%s\n' "$@" >"$file"; }
    put proc/meminfo 'MemTotal: 32000000 kB' 'MemFree: 1024 kB' 'MemAvailable: 20480000 kB'
    GIB=1073741824 V2=sys/fs/cgroup V1=sys/fs/cgroup/memory"#;

#[test]
fn the_available_memory_is_the_least_that_any_limit_leaves() {
    for (case, files, mib) in [
        ("no cgroups", ":", "20000"),
        (
            "v2 without a limit",
            "put proc/self/cgroup 0::/a; put $V2/a/memory.max max",
            "20000",
        ),
        (
            "v2 in a container, whose page cache can be reclaimed",
            r#"put proc/self/cgroup 0::/; put $V2/memory.max $((8 * GIB))
            put $V2/memory.stat "anon $GIB" "file $((6 * GIB))" "shmem $GIB" "anon_thp $GIB""#,
            "6144",
        ),
        (
            "v2 with a lower limit on the parent",
            "put proc/self/cgroup 0::/a/b
            put $V2/a/b/memory.max $((16 * GIB)); put $V2/a/memory.high $((4 * GIB))",
            "4096",
        ),
        (
            "v1 below a root without a limit",
            r#"put proc/self/cgroup 5:cpu:/b 4:memory:/a 0::/
            put $V1/memory.limit_in_bytes 9223372036854771712; put $V1/b/memory.limit_in_bytes 0
            put $V1/a/memory.limit_in_bytes $((8 * GIB)); put $V1/a/memory.stat "total_rss $GIB""#,
            "7168",
        ),
        (
            "v1 in a container, which sees only its own cgroup",
            "put proc/self/cgroup 4:memory:/docker/a; put $V1/memory.limit_in_bytes $((8 * GIB))",
            "8192",
        ),
        ("macOS", "rm -r proc", "14336"),
    ] {
        let system = System::new("measure");
        system.add("sysctl", "echo 17179869184");
        let script = format!("{MACHINE}\n{files}\n\"$0\" \"$PWD\"");
        let mut bash = Command::new(system.root.join("bash"));
        bash.args(["-ec", &script]).arg(root().join("cross/memory"));
        let output = run(bash.env("PATH", &system.root).current_dir(&system.root));
        assert_eq!(output.ok(), mib, "{case}");
    }
}

/// Returns a system whose compiler writes its kind of LTO and its jobs into the binary.
fn system_with_cores(name: &str, cores: u32) -> System {
    let system = System::with_tools(name);
    system.add("nproc", &format!("echo {cores}"));
    system.add("file", "echo statically linked");
    system.add(
        "llvm-objcopy",
        r#"[ $# = 1 ] || { shift $(($# - 2)); cp "$@"; }"#,
    );
    let compiler = r#"out=$CARGO_TARGET_DIR/aarch64-unknown-linux-musl/$4; mkdir -p $out
        printf %s "$CARGO_PROFILE_RELEASE_LTO $CARGO_BUILD_JOBS" >$out/skep; chmod +x $out/skep"#;
    system.add("cargo-zigbuild", compiler);
    system
}

fn run_with_memory(system: &System, mib: u32, line: &str) -> CmdOutput {
    let (script, arguments) = line.split_once(' ').unwrap();
    let mut command = system.script(script);
    command.env("SKEP_BUILD_MEMORY", mib.to_string());
    run(command.args(arguments.split(' ')))
}

#[test]
fn an_optimised_build_takes_the_jobs_that_fit_and_no_lto() {
    for (mib, cores, choice) in [
        (24000, 2, "off 2"),
        (12000, 64, "off 7"),
        (3300, 4, "off 2"),
        (3300, 1, "off 1"),
    ] {
        let system = system_with_cores("choice", cores);
        run_with_memory(&system, mib, "cross/build aarch64").ok();
        let binary = fs::read_to_string(system.root.join("dist/skep-aarch64"));
        assert_eq!(binary.unwrap(), choice, "{mib} MiB and {cores} cores");
    }
}

#[test]
fn only_an_optimised_build_is_refused_for_its_memory_and_before_it_compiles() {
    let system = system_with_cores("refusal", 4);
    let output = run_with_memory(&system, 1000, "cross/build aarch64");
    output.fails_with("2300 MiB are missing");
    assert!(!output.err.contains("building"), "{output}");
    for flag in ["--quick", "--check", "--prepare"] {
        run_with_memory(&system, 1000, &format!("cross/build {flag} aarch64")).ok();
    }
}

#[test]
fn a_release_neither_builds_nor_packs_without_fat_lto() {
    let system = system_with_cores("release", 2);
    let version = env!("CARGO_PKG_VERSION");
    let build = format!("cross/release build v{version} aarch64");
    let pack = format!("cross/release pack v{version}");
    run_with_memory(&system, 8000, &build).fails_with("fat LTO needs 12000 MiB");
    run_with_memory(&system, 8000, "cross/build aarch64").ok();
    run_with_memory(&system, 16000, &pack).fails_with("was built without fat LTO");
    run_with_memory(&system, 16000, &build).ok();
    // The script has accepted this binary, and goes on to the next.
    run_with_memory(&system, 16000, &pack).fails_with("skep-armv7 is missing");
}

#[test]
fn only_a_release_fails_above_the_size_budget() {
    let budget = skep_tests::size_budget();
    let release = format!("cross/release build v{} aarch64", env!("CARGO_PKG_VERSION"));
    let build = |bytes: u64, line: &str| {
        let system = system_with_cores("size", 2);
        let compiler = format!(
            "out=$CARGO_TARGET_DIR/aarch64-unknown-linux-musl/$4; mkdir -p $out
            printf %{bytes}s '' >$out/skep; chmod +x $out/skep"
        );
        system.add("cargo-zigbuild", &compiler);
        run_with_memory(&system, 16000, line)
    };
    build(budget, &release).ok();
    build(budget + 1, &release).fails_with("the budget is");
    build(budget + 1, "cross/build aarch64").ok();
}
