//! Tests `cross/release`. The six binaries are only headers, the emulators are stubs that run the
//! binary under test, and `gh` is a stub that records its arguments.

use super::VERSION;
use crate::install::board::write_armv7_header;
use skep_tests::{CmdOutput, Fleet, root, run_with_timeout, skep, write_script};
use std::fs;
use std::process::Command;
use std::time::Duration;

/// Cargo may have to download the crates of six targets.
const TIMEOUT: Duration = Duration::from_secs(900);
const TARGETS: &str = "aarch64 armv7 x86_64 windows-x86_64 macos-aarch64 macos-x86_64";
/// Each download's name after the version, and the binary in it.
const ARCHIVES: [(&str, &str); 6] = [
    ("amd64.tar.gz", "x86_64"),
    ("arm64.tar.gz", "aarch64"),
    ("armhf.tar.gz", "armv7"),
    ("macos-aarch64.tar.gz", "macos-aarch64"),
    ("macos-x86_64.tar.gz", "macos-x86_64"),
    ("windows-x86_64.zip", "windows-x86_64.exe"),
];

/// Runs shell commands in `dir`, with `$0` as the script and `$TAG` as the right tag.
fn sh(dir: &Fleet, script: &str) -> CmdOutput {
    let stubs = dir.path("stubs");
    let path = format!("{}:{}", stubs.display(), std::env::var("PATH").unwrap());
    let mut shell = Command::new("sh");
    shell
        .args(["-ec", script])
        .arg(root().join("cross/release"));
    shell.env("PATH", path).env("SKEP_DIST", "dist");
    shell.env("TAG", format!("v{VERSION}"));
    run_with_timeout(TIMEOUT, shell.current_dir(dir.path("")))
}

fn write_stand_ins(dir: &Fleet) {
    sh(dir, "mkdir stubs built").ok();
    for arch in ["arm", "aarch64", "x86_64"] {
        let emulator = format!("shift; exec {} \"$@\"", skep().display());
        write_script(&dir.path(&format!("stubs/qemu-{arch}-static")), &emulator);
    }
    let gh = format!(
        "cd {}; echo \"$*\" >>calls; [ $2 != view ] || [ -e released ]",
        dir.path("").display()
    );
    write_script(&dir.path("stubs/gh"), &gh);
    write_armv7_header(&dir.path("built/skep-armv7"));
    let elf = |machine| [&b"\x7fELF\x02\x01\x01"[..], &[0; 9], &[2, 0, machine, 0]].concat();
    let mach_o = |cpu| vec![0xcf, 0xfa, 0xed, 0xfe, cpu, 0, 0, 1, 0, 0, 0, 0, 2];
    let mut pe = [&b"MZ"[..], &[0; 22], &[64], &[0; 35], &[64, 0, 0, 0]].concat();
    pe.extend([&b"PE\0\0\x64\x86"[..], &[0; 18], b"\x0b\x02"].concat());
    for (name, mut header) in [
        ("aarch64", elf(183)),
        ("x86_64", elf(62)),
        ("macos-aarch64", mach_o(12)),
        ("macos-x86_64", mach_o(7)),
        ("windows-x86_64.exe", pe),
    ] {
        header.resize(1024, 0);
        fs::write(dir.path(&format!("built/skep-{name}")), header).unwrap();
    }
}

#[test]
fn six_binaries_and_their_symbols_become_downloads_with_one_list_of_sums() {
    let dir = Fleet::prepare();
    write_stand_ins(&dir);
    let pack = "$0 pack --binaries built $TAG";
    let hide = format!("cp -r built all; rm built/skep-macos-x86_64; {pack}");
    sh(&dir, &hide).fails_with("skep-macos-x86_64 is missing");
    let mix_up = format!("cp all/* built; cp all/skep-armv7 built/skep-aarch64; {pack}");
    sh(&dir, &mix_up).fails_with("is for armv7, not for aarch64");
    assert_eq!(sh(&dir, "ls -A dist").ok(), "");

    sh(&dir, "cp all/* built; mkdir own; cp -r all own/dist").ok();
    sh(&dir, "CARGO_TARGET_DIR=own $0 pack $TAG").fails_with("skep-aarch64.debug is missing");
    let foreign = format!("cp /bin/sh built/skep-aarch64.debug; {pack}");
    sh(&dir, &foreign).fails_with("has another build ID");

    let symbols =
        "echo symbols | tee built/skep-aarch64.debug >built/skep-windows-x86_64.exe.debug";
    let outdated = format!("touch dist/skep_{VERSION}_armhf.debug.gz");
    let packed = sh(&dir, &format!("{symbols}; {outdated}; {pack}"));
    assert_eq!(packed.exits(0).lines().len(), 12, "{packed}");
    let checked = sh(&dir, "cd dist; sha256sum -c SHA256SUMS");
    assert_eq!(checked.exits(0).lines().len(), 11, "{checked}");
    assert_eq!(sh(&dir, "zcat dist/*.debug.gz").ok(), "symbols\nsymbols");
    for (name, binary) in ARCHIVES {
        let archive = format!("dist/skep_{VERSION}_{name}");
        let extract = match name.split_once('-') {
            None => format!("tar -xOf {archive} --wildcards '*/bin/skep'"),
            Some(("macos", _)) => format!("tar -xOf {archive} --wildcards '*/skep'"),
            Some(_) => format!("python3 -m zipfile -e {archive} zip; cat zip/*/skep.exe"),
        };
        sh(&dir, &format!("{extract} | cmp - built/skep-{binary}")).ok();
    }

    // tests/setup has what the record must hold. Here every part has passed, and nothing is uncommitted.
    sh(
        &dir,
        "mkdir cross tests; cp $0 cross; cp ${0%/*}/../Cargo.toml .",
    )
    .ok();
    write_script(&dir.path("tests/run"), "echo gate passed");
    write_script(&dir.path("stubs/git"), ":");
    let files = packed.lines().join(" ");
    for (prepare, verb) in [(":", "create"), ("touch released", "upload")] {
        let publish = format!("{prepare}; cross/release publish $TAG; tail -1 calls");
        let call = sh(&dir, &publish);
        let start = format!("release {verb} v{VERSION} ");
        assert!(call.ok().starts_with(&start), "{call}");
        assert!(call.ok().ends_with(&files), "{call}");
    }
    let damage = "rm calls; echo | tee -a dist/*arm64.deb; cross/release publish $TAG";
    sh(&dir, damage).fails_with("does not match");
    assert!(!dir.path("calls").exists());
}

#[test]
fn the_tag_must_name_the_version_and_the_workflow_builds_every_target() {
    let dir = Fleet::prepare();
    let copy = "mkdir cross; cp $0 cross; cp ${0%/*}/../Cargo.toml .";
    sh(&dir, copy).ok();
    write_script(&dir.path("cross/build"), "echo \"$*\"");
    let release = |arguments: &str| {
        let command = format!("CARGO_TARGET_DIR=target cross/release {arguments}");
        sh(&dir, &command)
    };
    for step in ["build", "pack", "publish"] {
        for tag in ["", "v0.2.0", VERSION, "$TAG-rc1"] {
            release(&format!("{step} {tag}")).fails_with("Cargo.toml has version");
        }
    }
    release("publish --quick $TAG").fails_with("takes no flag");
    release("pack $TAG armv7").fails_with("takes no argument");
    assert_eq!(release("build --quick $TAG armv7").ok(), "--quick armv7");
    let binary = "mkdir -p target/dist; printf 12345 >target/dist/skep-aarch64";
    sh(&dir, &format!("{binary}; echo 4 >cross/size-budget.txt")).ok();
    release("build $TAG").fails_with("has 5 bytes, and the budget is 4");
    sh(&dir, "echo 5 >cross/size-budget.txt").ok();
    assert_eq!(release("build $TAG").ok(), TARGETS);

    let workflow = fs::read_to_string(root().join(".github/workflows/release.yml")).unwrap();
    assert!(workflow.contains(&format!("target: [{}]", TARGETS.replace(' ', ", "))));
}
