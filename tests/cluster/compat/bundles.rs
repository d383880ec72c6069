//! Deploys a plain, a signed and a delta bundle of format 1.

use super::{BUSYBOX, data, import_image, pack, skep, unpack, wait_for_file};
use serde_json::json;
use skep_tests::Node;
use std::fs;
use std::path::PathBuf;

const FIXTURE: &str = "format1/bundles.tar.xz";

/// A minisign key pair that was generated for tests.
pub(super) const SECRET_KEY: &str = "untrusted comment: minisign encrypted secret key\n\
    RWQAAEIyAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA1f43sQniOKIBCALWAtk55q+cDpjjBLcy38eoZcloywS+4LYSs+/PxTyVSJc2s0B9tt0bxiC3uRXK88PMbOQkxRDfjAAFbuTrAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n";
pub(super) const PUBLIC_KEY: &str = "RWTV/jexCeI4ojyVSJc2s0B9tt0bxiC3uRXK88PMbOQkxRDfjAAFbuTr";

fn stack(version: u32, secrets: &str) -> String {
    format!(
        "
services:
  app:
    image: app:{version}
    command: [{BUSYBOX}, sleep, 1d]
    environment: {{PRICE: 5$$}}
    volumes: ['{BUSYBOX}:{BUSYBOX}:ro']
    configs: [{{source: page, target: /page}}]
    secrets: [{secrets}]
    deploy: {{labels: {{skep.sticky: 'true'}}}}
configs: {{page: {{content: a page}}}}
secrets: {{{}}}
",
        secrets.replace("password", "password: {file: password}")
    )
}

/// Writes the three bundles and their `passphrase` into a directory, and returns it.
pub(super) fn create(node: &Node) -> PathBuf {
    import_image(node, 1);
    import_image(node, 2);
    let input = node.dir();
    let output = node.dir().join("bundles");
    fs::create_dir(&output).unwrap();
    fs::write(input.join("key"), SECRET_KEY).unwrap();
    fs::write(input.join("password"), "hunter2").unwrap();
    fs::write(output.join("passphrase"), "open sesame").unwrap();
    let from = input.display();
    let to = output.display();
    let secure_flags =
        format!("--sign {from}/key --with-secrets --passphrase-file {to}/passphrase");
    for (name, stack, flags) in [
        ("plain", stack(1, ""), String::new()),
        ("signed", stack(1, "password"), secure_flags),
        ("delta", stack(2, ""), format!("--base {to}/plain.skep")),
    ] {
        fs::write(input.join("stack.yml"), stack).unwrap();
        let create = format!("bundle create {from}/stack.yml -o {to}/{name}.skep {flags}");
        skep(node, &create).ok();
    }
    output
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the fixture images are amd64")]
fn released_bundles_deploy() {
    if skep_compat::should_record(FIXTURE) {
        pack(&create(&Node::start("builder")), FIXTURE);
    }
    let node = Node::start("bundles");
    skep(&node, "swarm init").ok();
    let directory = node.dir().join("bundles");
    unpack(FIXTURE, &directory);
    let dir = directory.display();

    // The delta holds only a difference, so it fails without its base.
    skep(&node, &format!("bundle deploy {dir}/delta.skep delta")).fails();
    let verify = format!("bundle verify --key {PUBLIC_KEY} {dir}");
    skep(&node, &format!("{verify}/plain.skep")).fails();
    skep(&node, &format!("{verify}/signed.skep")).ok();

    let secure_flags = format!("--key {PUBLIC_KEY} --passphrase-file {dir}/passphrase");
    for (name, version, flags) in [
        ("plain", 1, ""),
        ("signed", 1, &secure_flags),
        ("delta", 2, ""),
    ] {
        let deploy = format!("bundle deploy {flags} {dir}/{name}.skep {name}");
        skep(&node, &deploy).ok();
        wait_for_file(&node, &format!("{name}_app"), "/data", &data(version));
        wait_for_file(&node, &format!("{name}_app"), "/page", "a page");
    }
    wait_for_file(&node, "signed_app", "/run/secrets/password", "hunter2");

    let get = |path: &str| node.api("GET", path, None).json;
    let container = |name: &str| {
        let mut spec = get(&format!("/services/{name}_app"))["Spec"].take();
        // The other fields hold IDs that this swarm has just generated.
        let labels = spec["Labels"].take();
        let container = &spec["TaskTemplate"]["ContainerSpec"];
        let fields = ["Image", "Args", "Env", "Mounts", "Labels"];
        json!([labels, fields.map(|field| &container[field])])
    };
    let image = |name: &str| {
        let image = get(&format!("/images/{name}/json"));
        ["Id", "Config", "RootFS"].map(|field| image[field].clone())
    };
    let deployed = json!({
        "plain": container("plain"),
        "signed": container("signed"),
        "delta": container("delta"),
        "app:1": image("app:1"),
        "app:2": image("app:2"),
    });
    skep_compat::value("bundles", &deployed);
}
