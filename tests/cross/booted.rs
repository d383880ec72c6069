//! Boots a real ARM kernel that runs skep from its Debian package.
//!
//! The guest runs the script `guest/story`. This test checks each expected result line in its
//! console output.

use skep_tests::{Packages, dist, quick_build, root, run_with_timeout, sample_for, skep, target};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Timeout for the whole run. On two idle cores the boot takes 4 s and the script about 20 s. A
/// busy machine can take ten times as long.
const BOOT_TIMEOUT: Duration = Duration::from_secs(600);

/// Script that creates a bundle with arm64 and arm/v7 variants of an image. Run it with `sh -c` and
/// four arguments: the skep binary, the arm64 archive, a directory and the archive with the
/// arm/v7 variant's files.
const BUNDLE_SCRIPT: &str = r#"set -e
skopeo copy -q "docker-archive:$3" "oci:$2/web:1"
umoci config --image "$2/web:1" --architecture arm
echo "services: {web: {image: 'web:1'}}" >"$2/web.yml"
"$0" bundle create "$2/web.yml" -o "$2/web.skep" --platform linux/arm64,linux/arm/v7 \
    --from "docker-archive:$1" --from "oci-layout:$2/web"
"#;

/// The exact names of the checks that the guest script must report as ok.
const CHECKS: &[&str] = &[
    "the package is for this machine",
    "the agent is for this machine",
    "the node sees cgroup v2",
    "of two variants it takes its own",
    "the service answers",
    "memory.max is the service's limit",
    "seccomp filters",
    "the root is an overlay",
    "the task is in its own cgroup",
    "a killed task is back",
    "the service answers without an agent",
    "a new agent finds the same process",
    "one replica of one runs",
    "the service still answers",
    "a container has its limits",
    "its limits change while it runs",
    "statistics tell of it",
    "who divides its cgroup is entered still",
    "who takes too much is named",
    "a volume is a folder of an NFS server",
];

#[test]
fn service_runs_on_a_booted_arm_kernel() {
    check_story("arm", "cortex-a72", &dist("aarch64"), "aarch64");
}

/// The CPU of a Raspberry Pi 2.
#[test]
fn service_runs_on_a_32_bit_kernel() {
    check_story("armhf", "cortex-a7", &quick_build("armv7"), "armv7l");
}

/// `directory` is where `arm-kernel` has left the kernel, and `machine` what `uname -m` prints.
fn check_story(directory: &str, cpu: &str, binary: &Path, machine: &str) {
    let arm = target().join(directory);
    for needed in ["qemu", "vmlinuz", "initrd.gz"] {
        let path = arm.join(needed);
        assert!(
            path.exists(),
            "{} is missing: run tests/cross/arm-kernel",
            path.display()
        );
    }
    let initrd = build_initrd(&arm, binary);
    let mut emulator = Command::new(arm.join("qemu"));
    emulator.args(["-M", "virt", "-cpu", cpu, "-smp", "2", "-m", "1024"]);
    emulator.args(["-nographic", "-no-reboot", "-nic", "none"]);
    emulator.arg("-kernel").arg(arm.join("vmlinuz"));
    emulator.arg("-initrd").arg(initrd);
    // An oops or a lockup ends the emulator at once. A busy host can stall a guest for a minute.
    let cmdline = "console=ttyAMA0 quiet panic=-1 oops=panic softlockup_panic=1 watchdog_thresh=60";
    emulator.args(["-append", cmdline]);
    let output = run_with_timeout(BOOT_TIMEOUT, &mut emulator);
    let console = output.out.replace('\r', "");
    println!("{console}");
    let fault = skep_tests::kernel_fault(&console);
    assert_eq!(fault, None, "the guest's kernel has failed");
    let bad: Vec<&str> = console
        .lines()
        .filter(|line| line.contains(": BAD"))
        .collect();
    assert!(
        bad.is_empty(),
        "{}\nthe console said:\n{console}",
        bad.join("\n")
    );
    for check in CHECKS {
        let line = format!("CHECK {check}: ok");
        assert!(
            console.contains(&line),
            "missing '{line}'; the console said:\n{console}"
        );
    }
    assert!(
        console.contains(&format!("GUEST up {machine} ")),
        "{console}"
    );
    assert!(console.contains("GUEST done"), "{console}");
}

/// Creates the two-platform bundle under `parent` and returns its path.
pub(crate) fn create_bundle(parent: &Path) -> PathBuf {
    let dir = parent.join("bundle");
    drop(fs::remove_dir_all(&dir));
    fs::create_dir_all(&dir).expect("create the bundle directory");
    let mut make = Command::new("sh");
    make.args(["-c", BUNDLE_SCRIPT]).arg(skep());
    make.arg(sample_for("web1", "arm64"))
        .arg(&dir)
        .arg(sample_for("web1", "armhf"));
    run_with_timeout(Duration::from_secs(60), &mut make).ok();
    dir.join("web.skep")
}

/// Appends an archive with this test's files to the prepared initrd. The kernel unpacks
/// concatenated archives in order.
fn build_initrd(arm: &Path, binary: &Path) -> PathBuf {
    let tree = arm.join("story");
    drop(fs::remove_dir_all(&tree));
    let guest = tree.join("guest");
    fs::create_dir_all(&guest).expect("create the guest directory");
    let copies = [
        (root().join("tests/cross/guest/story"), "story"),
        (Packages::of(binary, arm).deb, "skep.deb"),
        (create_bundle(arm), "web.skep"),
    ];
    for (from, name) in copies {
        fs::copy(from, guest.join(name)).expect("a guest's file can be copied");
    }
    let extra = arm.join("story.gz");
    let script = "cd \"$0\" && find . | cpio --quiet -o -H newc | gzip -1 > \"$1\"";
    let mut pack = Command::new("sh");
    pack.args(["-c", script]).arg(&tree).arg(&extra);
    run_with_timeout(Duration::from_secs(60), &mut pack).ok();
    let initrd = arm.join("initrd-with-story.gz");
    let mut joined = File::create(&initrd).expect("the initrd can be made");
    for part in [arm.join("initrd.gz"), extra] {
        let mut part = File::open(part).expect("the parts are there");
        io::copy(&mut part, &mut joined).expect("the parts can be joined");
    }
    initrd
}
