//! Runs ARM binaries under qemu-user, which cannot create containers. The tests therefore cover the
//! client against a native agent, the agent's image store, and image distribution to nodes of other
//! architectures.

use crate::booted::bundle;
use skep_tests::{Board, Client, Cluster, Lan, Ran, dist, quick, run_for, sample, within};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// Timeout under emulation, which is about ten times slower. Startup dominates.
const PATIENCE: Duration = Duration::from_secs(120);

/// Returns each emulator with the binary that it runs.
fn machines() -> [(&'static str, PathBuf); 2] {
    [
        ("qemu-aarch64-static", dist("aarch64")),
        ("qemu-arm-static", quick("armv7")),
    ]
}

#[track_caller]
fn emulated(machine: &(&str, PathBuf), board: &Board, words: &[&str]) -> Ran {
    let (emulator, binary) = machine;
    let mut command = Command::new(emulator);
    command.arg(binary).arg("-H").arg(board.host()).args(words);
    run_for(PATIENCE, &mut command)
}

#[test]
fn an_arm_client_talks_to_this_machines_agent() {
    for machine in machines() {
        let board = Board::start("host");
        let ours = board.client(
            Client::Skep,
            &["version", "--format", "{{.Client.Version}}"],
        );
        let theirs = emulated(
            &machine,
            &board,
            &["version", "--format", "{{.Client.Version}}"],
        );
        assert_eq!(ours.ok(), theirs.ok(), "{}", machine.0);
        let server = emulated(
            &machine,
            &board,
            &["version", "--format", "{{.Server.Arch}}"],
        );
        let expected = board.client(Client::Skep, &["version", "--format", "{{.Server.Arch}}"]);
        assert_eq!(server.ok(), expected.ok());

        let archive = sample("busybox");
        let archive = archive.to_string_lossy();
        emulated(&machine, &board, &["load", "-i", &archive]).ok();
        let inspect = [
            "image",
            "inspect",
            "--format",
            "{{.Id}} {{.Architecture}}",
            "busybox",
        ];
        let here = board.client(Client::Skep, &inspect);
        assert_eq!(emulated(&machine, &board, &inspect).ok(), here.ok());
        let hello = [
            "run",
            "--rm",
            "--network",
            "none",
            "busybox",
            "echo",
            "hello",
        ];
        assert_eq!(
            emulated(&machine, &board, &hello).ok(),
            "hello",
            "{}",
            machine.0
        );
    }
}

/// Makes the node run the emulated binary from its next agent start.
fn emulate(board: &mut Board, (emulator, binary): &(&str, PathBuf)) {
    let wrapper = board.folder().join("skep");
    let script = format!("#!/bin/sh\nexec {emulator} {} \"$@\"\n", binary.display());
    fs::write(&wrapper, script).expect("the wrapper can be written");
    let runs = fs::Permissions::from_mode(0o755);
    fs::set_permissions(&wrapper, runs).expect("the wrapper can be made a program");
    board.use_binary(&wrapper);
}

#[test]
fn an_arm_agent_loads_and_inspects_an_image() {
    for machine in machines() {
        let emulator = machine.0;
        let mut board = Board::prepare(&Arc::new(Lan::new()), "arm");
        emulate(&mut board, &machine);
        board.start_agent();
        board.load("busybox");
        let inspect = ["image", "inspect", "--format", "{{.Id}} {{.Os}}", "busybox"];
        let theirs = board.client(Client::Docker, &inspect);
        assert!(theirs.ok().ends_with("linux"), "{emulator}: {theirs}");
        assert_eq!(
            board.client(Client::Skep, &inspect).ok(),
            theirs.ok(),
            "{emulator}"
        );
    }
}

#[test]
fn each_node_fetches_only_its_platform_variant_from_a_bundle() {
    let mut cluster = Cluster::apart(3);
    cluster.init();
    for (number, machine) in (1..).zip(machines()) {
        cluster[number].stop_agent();
        emulate(&mut cluster[number], &machine);
        cluster[number].start_agent();
        // Under emulation the join may outlast the client's timeout, so ignore its result.
        drop(cluster.join(number, "worker"));
        cluster.sees(0, number, "ready", |node| node.status == "Ready");
    }
    let bundle = bundle(&cluster[0].folder());
    let bundle = bundle.to_string_lossy();
    let format = "{{range .Images}}{{range .Layers}}{{.}} {{end}}/{{end}}";
    let told = cluster[0].skep(&["bundle", "inspect", "-f", format, &bundle]);
    let variants: Vec<&str> = told.ok().split_terminator('/').collect();
    assert_eq!(variants.len(), 2, "for 64 bits, and for 32: {told}");
    cluster[0].skep(&["bundle", "deploy", &bundle, "shop"]).ok();
    let words = ["service", "create", "-d", "--name", "all", "--mode"];
    let words = [&words[..], &["global", "web:1"]].concat();
    cluster[0].docker(&words).ok();

    // The emulated nodes cannot run the image, but each must have its own variant's layers and not
    // the other's. Both variants have the same layer content. One is stored as a compressed blob,
    // and the other as an unpacked directory with tar-split metadata.
    let has = |number: usize, variant: &str, forms: &[&str]| {
        let blobs = cluster[number].data().join("blobs");
        let files = forms.iter().map(|form| fs::read_dir(blobs.join(form)));
        let names = files.flatten().flatten().flatten().map(|of| of.file_name());
        let names: Vec<String> = names.map(|of| of.to_string_lossy().into()).collect();
        let mut layers = variant.split_whitespace();
        layers.all(|layer| {
            let hex = layer.trim_start_matches("sha256:");
            names.iter().any(|name| name.starts_with(hex))
        })
    };
    for (number, own, other) in [(1, 0, 1), (2, 1, 0)] {
        within(PATIENCE, "a board has its variant", || {
            let images = cluster[number].docker(&["images", "-q", "web:1"]);
            (!images.out.is_empty()).then_some(())
        });
        let is_there = has(number, variants[own], &["sha256", "husks"]);
        assert!(is_there, "board {number}");
        assert!(!has(number, variants[other], &["sha256"]), "board {number}");
    }
    // The bundle has no variant for the node on which it was deployed.
    let format = ["--no-trunc", "--format", "{{.Node}} {{.Error}}"];
    let told = cluster[0].docker(&[&["service", "ps", "all"][..], &format].concat());
    let why = format!("{} \"no suitable node (unsupported", cluster[0].hostname());
    assert!(told.ok().contains(&why), "{told}");
    assert_eq!(cluster[0].docker(&["ps", "-aq"]).ok(), "");
}

#[test]
fn aarch64_binary_is_within_its_size_budget() {
    /// Maximum binary size, in bytes.
    const SIZE_MAX: u64 = 10 * 1024 * 1024;
    let path = dist("aarch64");
    let size = fs::metadata(&path).expect("a built binary is there").len();
    println!("{}: {size} bytes", path.display());
    assert!(size <= SIZE_MAX, "{}: {size} bytes", path.display());
}
