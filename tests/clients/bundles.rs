//! Tests bundles, which hold a stack and its images in one file: creation from archives, signing,
//! rejection of invalid bundles, and deployment on a node without the images.

use skep_tests::{Board, Lan, Peer, Ran, run, run_for, sample, until};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

const STACK: &str = r#"
services:
  web:
    image: web:1
    ports: ["8000:8000"]
    environment: {PRICE: "5$$"}
    env_file: [variables]
    secrets: [password]
    configs: [{source: page, target: /etc/page, mode: 0444}, keystore]
  idle:
    image: busybox
    command: [sleep, "1d"]
    stop_signal: KILL
secrets: {password: {file: password}}
configs: {page: {file: page}, keystore: {file: keystore}}
"#;
/// A minimal stack, sufficient for the rejection cases.
const PLAIN: &str = "services: {idle: {image: busybox}}";
/// A minisign key pair generated only for this test.
const SECRET: &str = "untrusted comment: minisign encrypted secret key\n\
    RWQAAEIyAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA1f43sQniOKIBCALWAtk55q+cDpjjBLcy38eoZcloywS+4LYSs+/PxTyVSJc2s0B9tt0bxiC3uRXK88PMbOQkxRDfjAAFbuTrAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n";
const PUBLIC: &str = "RWTV/jexCeI4ojyVSJc2s0B9tt0bxiC3uRXK88PMbOQkxRDfjAAFbuTr";

/// Script that builds images of one root file system with skopeo, umoci and buildah. Run it with
/// `sh -c` and the busybox archive as `$0`.
const OTHER_TOOLS: &str = r#"set -e
skopeo copy -q "docker-archive:$0:busybox:latest" oci:skopeo:1
umoci unpack --image skopeo:1 tree
umoci init --layout umoci
umoci new --image umoci:1
umoci unpack --image umoci:1 work
cp -a tree/rootfs/. work/rootfs
umoci repack --image umoci:1 work
build() { buildah --storage-driver vfs --root "$PWD/store" --runroot "$PWD/run" "$@"; }
made=$(build from scratch)
build add "$made" tree/rootfs /
build commit "$made" oci:buildah:1
build commit "$made" docker-archive:built.tar:built:1
"#;

/// Timeout for building the images, which takes about a dozen commands in sequence.
const MAKING: Duration = Duration::from_secs(300);

/// Runs `script` in the `shop_web` container and returns its output if it succeeds.
fn in_web(board: &Board, script: &str) -> Option<String> {
    let label = "label=com.docker.swarm.service.name=shop_web";
    let id = board.skep(&["ps", "-q", "--filter", label]).out;
    let ran = board.skep(&["exec", id.trim(), "sh", "-c", script]);
    (ran.code == 0).then(|| ran.out.trim().to_owned())
}

/// Copies a bundle and flips one bit in a layer.
fn tampered(bundle: &Path, to: &Path) {
    let mut bytes = fs::read(bundle).expect("the bundle can be read");
    let at = bytes.len() * 2 / 3;
    bytes[at] ^= 1;
    fs::write(to, bytes).expect("a file can be written");
}

#[test]
fn deploys_a_stack_and_its_images_from_a_signed_bundle() {
    let mut board = Board::prepare(&Arc::new(Lan::new()), "bundles");
    let folder = board.folder();
    let stick = folder.join("stick");
    board.flags(&[
        "--bundle-dir",
        &stick.to_string_lossy(),
        "--bundle-passphrase-file",
        &folder.join("passphrase").to_string_lossy(),
    ]);
    board.start_agent();
    board.docker(&["swarm", "init"]).ok();
    let path = |name: &str| folder.join(name).to_string_lossy().into_owned();
    for (name, text) in [
        ("stack.yml", STACK),
        ("plain.yml", PLAIN),
        ("variables", "LEVEL=7"),
        ("password", "s3"),
        ("page", "costs $5"),
        ("passphrase", "open sesame"),
        ("key", SECRET),
    ] {
        fs::write(path(name), text).expect("a file can be written");
    }
    fs::write(path("keystore"), b"\xfe\xed\0$").expect("a file can be written");
    // One image is a Docker archive and the other an OCI layout written by skopeo.
    let web = format!("docker-archive:{}", sample("web1").display());
    let busybox = format!("docker-archive:{}", sample("busybox").display());
    let layout = format!("oci:{}:busybox:latest", path("layout"));
    let busybox = format!("{busybox}:busybox:latest");
    run(Command::new("skopeo").args(["copy", "-q", &busybox, &layout])).ok();
    let layout = format!("oci-layout:{}", path("layout"));
    let create = |stack: &str, output: &str, more: &[&str]| -> Ran {
        let (stack, output) = (path(stack), path(output));
        let words = ["bundle", "create", &stack, "-o", &output, "--from"];
        let words = [&words[..], &[&web, "--from", &layout], more].concat();
        board.skep(&words)
    };
    let passphrase = path("passphrase");
    let with_secrets = ["--with-secrets", "--passphrase-file", &passphrase];
    let key = path("key");
    let sign = ["--sign", &key];
    create("plain.yml", "unsigned.skep", &["--uncompressed"]).ok();
    create("plain.yml", "signed.skep", &sign).ok();
    create(
        "stack.yml",
        "shop.skep",
        &[&with_secrets[..], &sign].concat(),
    )
    .ok();
    // skopeo can read the images in the bundle.
    let archive = format!("oci-archive:{}:web:1", path("shop.skep"));
    let told = run(Command::new("skopeo").args(["inspect", &archive]));
    assert!(told.ok().contains("sha256:"), "{told}");
    let archive = format!("oci-archive:{}:busybox:latest", path("unsigned.skep"));
    let told = run(Command::new("skopeo").args(["inspect", "--raw", &archive]));
    assert!(told.ok().contains("layer.v1.tar\""), "{told}");
    let verified = board.skep(&["bundle", "verify", "--key", PUBLIC, &path("shop.skep")]);
    assert!(verified.ok().contains("signed by A238E209B137FED5"));

    // A rejected bundle leaves no images or services behind.
    let update = ["swarm", "update", "--bundle-key", PUBLIC];
    board.skep(&update).ok();
    tampered(&folder.join("signed.skep"), &folder.join("tampered.skep"));
    let deploy = |name: &str| {
        let words = ["bundle", "deploy", "--passphrase-file", &passphrase];
        board.skep(&[&words[..], &[&path(name), "shop"]].concat())
    };
    deploy("unsigned.skep").refuses("the bundle is not signed");
    deploy("tampered.skep").refuses("its content has the digest");
    assert_eq!(board.skep(&["images", "-q"]).ok(), "");
    assert_eq!(board.skep(&["service", "ls", "-q"]).ok(), "");

    let made = deploy("shop.skep");
    assert!(made.ok().contains("Loaded image: web:1"), "{made}");
    until("the page is there", || {
        board.visit(8000).out.contains("web 1").then_some(())
    });
    let told = until("the container tells", || {
        in_web(
            &board,
            "echo $(cat /etc/page) $(cat /run/secrets/password) $LEVEL $PRICE",
        )
    });
    assert_eq!(told, "costs $5 s3 7 5$");
    let told = in_web(&board, "od -An -tx1 /keystore");
    assert_eq!(told.as_deref(), Some("fe ed 00 24"));

    // Images that the node has are not sent again, and a bundle created from them has the same
    // image IDs.
    let again = deploy("shop.skep");
    assert!(again.ok().contains("Updating service shop_web"), "{again}");
    let (stack, whole) = (path("stack.yml"), path("whole.skep"));
    board.skep(&["bundle", "create", &stack, "-o", &whole]).ok();
    let ids = |bundle: &str| {
        let words = [
            "bundle",
            "inspect",
            "-f",
            "{{range .Images}}{{.Id}} {{end}}",
        ];
        board
            .skep(&[&words[..], &[bundle]].concat())
            .ok()
            .to_owned()
    };
    assert_eq!(ids(&whole), ids(&path("shop.skep")));
    // Secrets are included only on request, and never in plain text.
    let secrets = |bundle: &str| {
        let format = "{{.HasSecrets}} {{.Stack}}";
        let told = board.skep(&["bundle", "inspect", "-f", format, bundle]);
        assert!(!told.ok().contains("s3"), "{told}");
        told.ok().starts_with("true")
    };
    assert!(secrets(&path("shop.skep")) && !secrets(&whole));
    let (old, next) = (path("shop.skep"), path("next.skep"));
    let words = ["bundle", "create", &stack, "-o", &next, "--base", &old];
    board.skep(&words).ok();
    let size = fs::metadata(&next).expect("it was made").len();
    assert!(size < 100_000, "{size} bytes without a layer");
    // Simulate plugging in a USB stick. The swarm already has the secret.
    fs::create_dir(&stick).expect("a folder can be made");
    for (bundle, name) in [(&next, "shop.next.skep"), (&old, "shop.skep")] {
        fs::copy(bundle, stick.join(name)).expect("a file can be copied");
    }
    let told = |name: &str| {
        let said = || fs::read_to_string(stick.join(name)).ok();
        until(name, || said().filter(|said| !said.is_empty()))
    };
    let refused = told("shop.next.skep.failed");
    assert!(refused.contains("the bundle is not signed"), "{refused}");
    let done = told("shop.skep.done");
    assert!(done.contains("Updating service shop_web"), "{done}");
    let words = [
        "events",
        "--since",
        "1h",
        "--until",
        "0s",
        "--filter",
        "type=bundle",
    ];
    until("both are events", || {
        let events = board.skep(&words).out;
        (events.contains("bundle fail") && events.contains("bundle deploy")).then_some(())
    });
    // The agent restarts and finds a different bundle under the same file name.
    board.stop_agent();
    fs::copy(path("signed.skep"), stick.join("shop.skep")).expect("a file can be copied");
    board.start_agent();
    until("the other bundle is deployed", || {
        let said = fs::read_to_string(stick.join("shop.skep.done")).ok()?;
        (said.contains("service shop_idle") && !said.contains("shop_web")).then_some(())
    });
    // Deployed under another stack name, the bundle needs secrets that the swarm does not have yet.
    board.skep(&["stack", "rm", "shop"]).ok();
    fs::copy(&old, stick.join("again.skep")).expect("a file can be copied");
    let done = told("again.skep.done");
    assert!(done.contains("Creating service again_web"), "{done}");
    let secrets = board.skep(&["secret", "ls"]);
    assert!(secrets.ok().contains("again_password"), "{secrets}");
}

#[test]
fn images_of_every_tool_run_from_one_bundle() {
    let board = Board::start("tools");
    board.docker(&["swarm", "init"]).ok();
    let folder = board.folder();
    let path = |name: &str| folder.join(name).to_string_lossy().into_owned();
    let mut make = Command::new("sh");
    make.args(["-c", OTHER_TOOLS]).arg(sample("busybox"));
    run_for(MAKING, make.current_dir(&folder)).ok();
    let dockerd = Peer::start();
    dockerd.load("busybox");
    dockerd.docker(&["tag", "busybox", "saved:1"]).ok();
    let saved = path("saved.tar");
    dockerd.docker(&["save", "-o", &saved, "saved:1"]).ok();
    dockerd.docker(&["tag", "busybox", "asked:1"]).ok();

    let tools = ["skopeo", "umoci", "buildah", "built", "saved", "asked"];
    let idle = "command: [/bin/sleep, 1d], stop_signal: KILL";
    let services = tools.map(|tool| format!("  {tool}: {{image: '{tool}:1', {idle}}}\n"));
    let stack = format!("services:\n{}", services.concat());
    fs::write(path("tools.yml"), stack).expect("a file can be written");
    let layouts = ["skopeo", "umoci", "buildah"].map(|name| format!("oci-layout:{}", path(name)));
    let archives = ["built.tar", "saved.tar"].map(|name| format!("docker-archive:{}", path(name)));
    let (stack, bundle) = (path("tools.yml"), path("tools.skep"));
    let host = dockerd.host();
    let mut create = vec!["-H", &host, "bundle", "create", &stack, "-o", &bundle];
    for from in layouts.iter().chain(&archives) {
        create.extend(["--from", from]);
    }
    create.extend(["--from", "socket"]);
    run_for(MAKING, Command::new(skep_tests::skep()).args(create)).ok();
    drop(dockerd);
    board.skep(&["bundle", "deploy", &bundle]).ok();
    until("one of each runs", || {
        let running = board.docker(&["ps", "--format", "{{.Image}}"]).out;
        let runs = |tool: &&str| running.contains(&format!("{tool}:1"));
        tools.iter().all(runs).then_some(())
    });
}
