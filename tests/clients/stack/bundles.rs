//! Tests bundles, which hold a stack and its images in one file: creation from archives, signing,
//! rejection of invalid bundles, and deployment on a node without the images.

use skep_tests::{CmdOutput, Dockerd, Lan, Node, run, run_with_timeout, sample, until};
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
    deploy: {labels: {skep.fence: maybe}}
secrets: {password: {file: password}}
configs: {page: {file: page}, keystore: {file: keystore}}
"#;
/// A minimal stack, sufficient for the rejection cases.
const MINIMAL_STACK: &str = "services: {idle: {image: busybox, deploy: {replicas: 0}}}";
/// A minisign key pair generated only for this test.
const SECRET_KEY: &str = "untrusted comment: minisign encrypted secret key\n\
    RWQAAEIyAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA1f43sQniOKIBCALWAtk55q+cDpjjBLcy38eoZcloywS+4LYSs+/PxTyVSJc2s0B9tt0bxiC3uRXK88PMbOQkxRDfjAAFbuTrAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n";
const PUBLIC_KEY: &str = "RWTV/jexCeI4ojyVSJc2s0B9tt0bxiC3uRXK88PMbOQkxRDfjAAFbuTr";

/// Script that builds images of one root file system with skopeo, umoci and buildah. Run it with
/// `sh -c` and the busybox archive as `$0`.
const BUILD_IMAGES_SCRIPT: &str = r#"set -e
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
const BUILD_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs `script` in the `shop_web` container and returns its output if it succeeds.
fn exec_in_web(node: &Node, script: &str) -> Option<String> {
    let label = "label=com.docker.swarm.service.name=shop_web";
    let id = node.skep(&["ps", "-q", "--filter", label]).out;
    let output = node.skep(&["exec", id.trim(), "sh", "-c", script]);
    (output.code == 0).then(|| output.out.trim().to_owned())
}

/// Copies a bundle and flips one bit in a layer.
fn write_tampered(bundle: &Path, to: &Path) {
    let mut bytes = fs::read(bundle).expect("the bundle can be read");
    let offset = bytes.len() * 2 / 3;
    bytes[offset] ^= 1;
    fs::write(to, bytes).expect("a file can be written");
}

#[test]
#[expect(clippy::too_many_lines, reason = "one scenario")]
fn deploys_a_stack_and_its_images_from_a_signed_bundle() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "bundles");
    let dir = node.dir();
    let usb_dir = dir.join("stick");
    node.set_flags(&[
        "--bundle-dir",
        &usb_dir.to_string_lossy(),
        "--bundle-passphrase-file",
        &dir.join("passphrase").to_string_lossy(),
    ]);
    node.start_agent();
    node.docker(&["swarm", "init"]).ok();
    let path = |name: &str| dir.join(name).to_string_lossy().into_owned();
    for (name, text) in [
        ("stack.yml", STACK),
        ("plain.yml", MINIMAL_STACK),
        ("variables", "LEVEL=7"),
        ("password", "hunter2"),
        ("page", "costs $5"),
        ("passphrase", "open sesame"),
        ("key", SECRET_KEY),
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
    let create = |stack: &str, output: &str, more: &[&str]| -> CmdOutput {
        let stack = path(stack);
        let output = path(output);
        let args = ["bundle", "create", &stack, "-o", &output, "--from"];
        let args = [&args[..], &[&web, "--from", &layout], more].concat();
        node.skep(&args)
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
    let out = run(Command::new("skopeo").args(["inspect", &archive]));
    assert!(out.ok().contains("sha256:"), "{out}");
    let archive = format!("oci-archive:{}:busybox:latest", path("unsigned.skep"));
    let out = run(Command::new("skopeo").args(["inspect", "--raw", &archive]));
    assert!(out.ok().contains("layer.v1.tar\""), "{out}");
    let verified = node.skep(&["bundle", "verify", "--key", PUBLIC_KEY, &path("shop.skep")]);
    assert!(verified.ok().contains("signed by A238E209B137FED5"));

    // A rejected bundle leaves no images or services behind.
    let update = ["swarm", "update", "--bundle-key", PUBLIC_KEY];
    node.skep(&update).ok();
    write_tampered(&dir.join("signed.skep"), &dir.join("tampered.skep"));
    let deploy = |name: &str| {
        let args = ["bundle", "deploy", "--passphrase-file", &passphrase];
        node.skep(&[&args[..], &[&path(name), "shop"]].concat())
    };
    deploy("unsigned.skep").fails_with("the bundle is not signed");
    deploy("tampered.skep").fails_with("its content has the digest");
    assert_eq!(node.skep(&["images", "-q"]).ok(), "");
    assert_eq!(node.skep(&["service", "ls", "-q"]).ok(), "");

    let deployed = deploy("shop.skep");
    assert!(deployed.ok().contains("Loaded image: web:1"), "{deployed}");
    until("the page is served", || {
        node.http_get(8000).out.contains("web 1").then_some(())
    });
    let out = until("exec in the container succeeds", || {
        exec_in_web(
            &node,
            "echo $(cat /etc/page) $(cat /run/secrets/password) $LEVEL $PRICE",
        )
    });
    assert_eq!(out, "costs $5 hunter2 7 5$");
    let out = exec_in_web(&node, "od -An -tx1 /keystore");
    assert_eq!(out.as_deref(), Some("fe ed 00 24"));

    // Images that the node has are not sent again, and a bundle created from them has the same
    // image IDs.
    let again = deploy("shop.skep");
    assert!(again.ok().contains("Updating service shop_web"), "{again}");
    let locked = node.skep(&["bundle", "deploy", &path("shop.skep")]);
    assert!(
        locked.exits(0).err.contains("secrets were not applied"),
        "{locked}"
    );
    let stack = path("stack.yml");
    let full = path("whole.skep");
    node.skep(&["bundle", "create", &stack, "-o", &full]).ok();
    let ids = |bundle: &str| {
        let args = [
            "bundle",
            "inspect",
            "-f",
            "{{range .Images}}{{.Id}} {{end}}",
        ];
        node.skep(&[&args[..], &[bundle]].concat()).ok().to_owned()
    };
    assert_eq!(ids(&full), ids(&path("shop.skep")));
    // Secrets are included only on request, and never in plain text.
    let secrets = |bundle: &str| {
        let format = "{{.HasSecrets}} {{.Stack}}";
        let out = node.skep(&["bundle", "inspect", "-f", format, bundle]);
        assert!(!out.ok().contains("hunter2"), "{out}");
        out.ok().starts_with("true")
    };
    assert!(secrets(&path("shop.skep")) && !secrets(&full));
    let old = path("shop.skep");
    let next = path("next.skep");
    let args = ["bundle", "create", &stack, "-o", &next, "--base", &old];
    node.skep(&args).ok();
    let size = fs::metadata(&next).expect("it was made").len();
    assert!(size < 100_000, "{size} bytes without a layer");
    // Simulate plugging in a USB stick. The swarm already has the secret.
    fs::create_dir(&usb_dir).expect("a folder can be made");
    for (bundle, name) in [(&next, "shop.next.skep"), (&old, "shop.skep")] {
        fs::copy(bundle, usb_dir.join(name)).expect("a file can be copied");
    }
    let out = |name: &str| {
        let contents = || fs::read_to_string(usb_dir.join(name)).ok();
        until(name, || contents().filter(|contents| !contents.is_empty()))
    };
    let failure = out("shop.next.skep.failed");
    assert!(failure.contains("the bundle is not signed"), "{failure}");
    let done = out("shop.skep.done");
    assert!(done.contains("Updating service shop_web"), "{done}");
    assert!(done.contains("skep.fence has no effect"), "{done}");
    let args = [
        "events",
        "--since",
        "1h",
        "--until",
        "0s",
        "--filter",
        "type=bundle",
    ];
    until("both bundle events appear", || {
        let events = node.skep(&args).out;
        (events.contains("bundle fail") && events.contains("bundle deploy")).then_some(())
    });
    // The agent restarts and finds a different bundle under the same file name.
    node.stop_agent();
    fs::copy(path("signed.skep"), usb_dir.join("shop.skep")).expect("a file can be copied");
    node.start_agent();
    until("the other bundle is deployed", || {
        let contents = fs::read_to_string(usb_dir.join("shop.skep.done")).ok()?;
        contents
            .contains("shop_web is no longer in the stack")
            .then_some(())
    });
    // Deployed under another stack name, the bundle needs secrets that the swarm does not have yet.
    node.skep(&["stack", "rm", "shop"]).ok();
    fs::copy(&old, usb_dir.join("again.skep")).expect("a file can be copied");
    let done = out("again.skep.done");
    assert!(done.contains("Creating service again_web"), "{done}");
    let secrets = node.skep(&["secret", "ls"]);
    assert!(secrets.ok().contains("again_password"), "{secrets}");
}

#[test]
fn images_of_every_tool_run_from_one_bundle() {
    let node = Node::start("tools");
    node.docker(&["swarm", "init"]).ok();
    let dir = node.dir();
    let path = |name: &str| dir.join(name).to_string_lossy().into_owned();
    let mut make = Command::new("sh");
    make.args(["-c", BUILD_IMAGES_SCRIPT])
        .arg(sample("busybox"));
    run_with_timeout(BUILD_TIMEOUT, make.current_dir(&dir)).ok();
    let dockerd = Dockerd::start();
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
    let stack = path("tools.yml");
    let bundle = path("tools.skep");
    let host = dockerd.host();
    let mut create = vec!["-H", &host, "bundle", "create", &stack, "-o", &bundle];
    for from in layouts.iter().chain(&archives) {
        create.extend(["--from", from]);
    }
    create.extend(["--from", "socket"]);
    run_with_timeout(BUILD_TIMEOUT, Command::new(skep_tests::skep()).args(create)).ok();
    drop(dockerd);
    node.skep(&["bundle", "deploy", &bundle]).ok();
    until("one of each runs", || {
        let running = node.docker(&["ps", "--format", "{{.Image}}"]).out;
        let runs = |tool: &&str| running.contains(&format!("{tool}:1"));
        tools.iter().all(runs).then_some(())
    });
}
