//! Runs ARM binaries under qemu-user, which cannot create containers. The tests therefore cover the
//! client against a native agent, the agent's image store, and image distribution to nodes of other
//! architectures.

use crate::booted::create_bundle;
use skep_tests::{
    Client, Cluster, CmdOutput, Lan, Node, dist, quick_build, run_with_timeout, sample, within,
    write_script,
};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// Timeout under emulation, which is about ten times slower. Startup dominates.
const EMULATION_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns each emulator with the binary that it runs.
fn machines() -> [(&'static str, PathBuf); 2] {
    [
        ("qemu-aarch64-static", dist("aarch64")),
        ("qemu-arm-static", quick_build("armv7")),
    ]
}

#[track_caller]
fn run_emulated(machine: &(&str, PathBuf), node: &Node, args: &[&str]) -> CmdOutput {
    let (emulator, binary) = machine;
    let mut command = Command::new(emulator);
    command.arg(binary).arg("-H").arg(node.host()).args(args);
    run_with_timeout(EMULATION_TIMEOUT, &mut command)
}

#[test]
fn an_arm_client_talks_to_this_machines_agent() {
    for machine in machines() {
        let node = Node::start("host");
        let ours = node.client(
            Client::Skep,
            &["version", "--format", "{{.Client.Version}}"],
        );
        let theirs = run_emulated(
            &machine,
            &node,
            &["version", "--format", "{{.Client.Version}}"],
        );
        assert_eq!(ours.ok(), theirs.ok(), "{}", machine.0);
        let server = run_emulated(
            &machine,
            &node,
            &["version", "--format", "{{.Server.Arch}}"],
        );
        let expected = node.client(Client::Skep, &["version", "--format", "{{.Server.Arch}}"]);
        assert_eq!(server.ok(), expected.ok());

        let archive = sample("busybox");
        let archive = archive.to_string_lossy();
        run_emulated(&machine, &node, &["load", "-i", &archive]).ok();
        let inspect = [
            "image",
            "inspect",
            "--format",
            "{{.Id}} {{.Architecture}}",
            "busybox",
        ];
        let here = node.client(Client::Skep, &inspect);
        assert_eq!(run_emulated(&machine, &node, &inspect).ok(), here.ok());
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
            run_emulated(&machine, &node, &hello).ok(),
            "hello",
            "{}",
            machine.0
        );
    }
}

/// Makes the node run the emulated binary from its next agent start.
fn use_emulated_binary(node: &mut Node, (emulator, binary): &(&str, PathBuf)) {
    let wrapper = node.dir().join("skep");
    let script = format!("exec {emulator} {} \"$@\"", binary.display());
    write_script(&wrapper, &script);
    node.use_binary(&wrapper);
}

#[test]
fn an_arm_agent_loads_and_inspects_an_image() {
    for machine in machines() {
        let emulator = machine.0;
        let mut node = Node::prepare(&Arc::new(Lan::new()), "arm");
        use_emulated_binary(&mut node, &machine);
        node.start_agent();
        node.load("busybox");
        let inspect = ["image", "inspect", "--format", "{{.Id}} {{.Os}}", "busybox"];
        let theirs = node.client(Client::Docker, &inspect);
        assert!(theirs.ok().ends_with("linux"), "{emulator}: {theirs}");
        assert_eq!(
            node.client(Client::Skep, &inspect).ok(),
            theirs.ok(),
            "{emulator}"
        );
    }
}

#[test]
fn each_node_fetches_only_its_platform_variant_from_a_bundle() {
    let mut cluster = Cluster::unjoined(3);
    cluster.init();
    let bundle = create_bundle(&cluster[0].dir());
    let bundle = bundle.to_string_lossy();
    let format = "{{range .Images}}{{range .Layers}}{{.}} {{end}}/{{end}}";
    let output = cluster[0].skep(&["bundle", "inspect", "-f", format, &bundle]);
    let variants: Vec<&str> = output.ok().split_terminator('/').collect();
    assert_eq!(variants.len(), 2, "for 64 bits, and for 32: {output}");
    cluster[0].skep(&["bundle", "deploy", &bundle, "shop"]).ok();
    // While a service needs the image, the nodes also keep copies of each other's variant.
    cluster[0].skep(&["stack", "rm", "shop"]).ok();
    for (number, machine) in (1..).zip(machines()) {
        cluster[number].stop_agent();
        use_emulated_binary(&mut cluster[number], &machine);
        cluster[number].start_agent();
        // Under emulation the join may outlast the client's timeout, so ignore its result.
        drop(cluster.join(number, "worker"));
        cluster.wait_for_node(0, number, "ready", |node| node.status == "Ready");
    }
    let mut prefetch = cluster[0].client_command(Client::Skep);
    prefetch.args([
        "image",
        "prefetch",
        "--constraint",
        "node.role==worker",
        "web:1",
    ]);
    run_with_timeout(EMULATION_TIMEOUT, &mut prefetch).ok();

    // The emulated nodes cannot run the image, but each must have its own variant's layers and not
    // the other's. A layer is stored as a blob, or as a directory with tar-split metadata.
    let has = |number: usize, variant: &str| {
        let blobs = cluster[number].data_dir().join("blobs");
        let forms = ["sha256", "husks"];
        let files = forms.iter().map(|form| fs::read_dir(blobs.join(form)));
        let names = files
            .flatten()
            .flatten()
            .flatten()
            .map(|entry| entry.file_name());
        let names: Vec<String> = names.map(|entry| entry.to_string_lossy().into()).collect();
        let mut layers = variant.split_whitespace();
        layers.all(|layer| {
            let hex = layer.trim_start_matches("sha256:");
            names.iter().any(|name| name.starts_with(hex))
        })
    };
    for (number, own, other) in [(1, 0, 1), (2, 1, 0)] {
        assert!(has(number, variants[own]), "node {number}");
        assert!(!has(number, variants[other]), "node {number}");
    }

    let args = ["service", "create", "-d", "--name", "all", "--mode"];
    let args = [&args[..], &["global", "web:1"]].concat();
    cluster[0].docker(&args).ok();
    for number in [1, 2] {
        within(EMULATION_TIMEOUT, "the node lists the image", || {
            let images = cluster[number].docker(&["images", "-q", "web:1"]);
            (!images.out.is_empty()).then_some(())
        });
    }
    // The bundle has no variant for the node on which it was deployed.
    let format = ["--no-trunc", "--format", "{{.Node}} {{.Error}}"];
    let reason = format!("{} \"no suitable node (unsupported", cluster[0].hostname());
    within(EMULATION_TIMEOUT, "the node is found unsuitable", || {
        let output = cluster[0].docker(&[&["service", "ps", "all"][..], &format].concat());
        output.ok().contains(&reason).then_some(())
    });
    assert_eq!(cluster[0].docker(&["ps", "-aq"]).ok(), "");
}

#[test]
fn aarch64_binary_is_within_its_size_budget() {
    /// Maximum binary size, in bytes.
    const SIZE_MAX: u64 = 24_000_000;
    let path = dist("aarch64");
    let size = fs::metadata(&path).expect("a built binary is there").len();
    println!("{}: {size} bytes", path.display());
    assert!(size <= SIZE_MAX, "{}: {size} bytes", path.display());
}
