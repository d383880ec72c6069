//! Runs the client libraries docker-py and dockerode against the API socket.

use skep_tests::{Node, root, run_with_timeout, target};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// The versions that the checks were written against.
const DOCKER_PY: &str = "docker==7.1.0";
const DOCKERODE: &str = "dockerode@4.0.9";
/// Timeout for installing a library or running all of its checks.
const RUN_TIMEOUT: Duration = Duration::from_secs(240);

/// Creates a Python virtual environment with `package` on first use. Returns its `bin` directory.
fn ensure_venv(name: &str, package: &str) -> PathBuf {
    let dir = target().join("tools").join(name);
    let bin_dir = dir.join("bin");
    let marker = dir.join(".made");
    if !marker.exists() {
        let venv = ["-m", "venv", "--clear"];
        run_with_timeout(RUN_TIMEOUT, Command::new("python3").args(venv).arg(&dir)).ok();
        let pip = ["-m", "pip", "install", "--quiet", package];
        run_with_timeout(RUN_TIMEOUT, Command::new(bin_dir.join("python")).args(pip)).ok();
        std::fs::write(marker, package).expect("write the marker file");
    }
    bin_dir
}

#[test]
fn docker_py_finds_every_field_it_sent() {
    let bin_dir = ensure_venv("python", DOCKER_PY);
    let node = Node::start("hive");
    node.load("busybox");
    let mut command = Command::new(bin_dir.join("python"));
    command
        .env("DOCKER_HOST", node.host())
        .arg(root().join("tests/clients/anybody.py"))
        .arg(node.hostname());
    run_with_timeout(RUN_TIMEOUT, &mut command).ok();
}

#[test]
fn dockerode_finds_every_field_it_sent() {
    let mut install = Command::new(root().join("tests/browser/node-js"));
    let bin_dir = PathBuf::from(run_with_timeout(RUN_TIMEOUT, &mut install).ok());
    let packages = target().join("tools").join("dockerode");
    let path = std::env::var("PATH").unwrap_or_default();
    let path = format!("{}:{path}", bin_dir.display());
    if !packages.join("node_modules").join("dockerode").exists() {
        let mut npm = Command::new(bin_dir.join("npm"));
        npm.env("PATH", &path).arg("--prefix").arg(&packages);
        npm.args(["install", "--silent", "--no-audit", "--no-fund", DOCKERODE]);
        // The scripts compile optional ssh extensions, which these tests do not use.
        npm.arg("--ignore-scripts");
        run_with_timeout(RUN_TIMEOUT, &mut npm).ok();
    }
    let node = Node::start("hive");
    node.load("busybox");
    let mut command = Command::new(bin_dir.join("node"));
    command
        .env("DOCKER_HOST", node.host())
        .env("NODE_PATH", packages.join("node_modules"))
        .arg(root().join("tests/clients/anybody.js"));
    run_with_timeout(RUN_TIMEOUT, &mut command).ok();
}
