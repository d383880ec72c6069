//! The current binary against whole files that a released binary wrote.
//!
//! To record a missing fixture, run these tests with `SKEP_BIN` set to that
//! release's binary and `SKEP_RECORD_FIXTURES=1`.

mod backup;
mod bundles;
pub(crate) mod compose;
mod embedded;
mod every_record;
pub(crate) mod fleet;
mod leader;
mod node;
mod os;
mod points;
mod release;
mod replicated;
mod site;
mod swarm;

use skep_tests::{CmdOutput, Node, run, until};
use std::fs;
use std::path::Path;
use std::process::Command;

/// The fixture images hold no programs, so containers mount the host's.
const BUSYBOX: &str = "/bin/busybox";

/// Runs the client with arguments that contain no spaces.
#[track_caller]
fn skep(node: &Node, arguments: &str) -> CmdOutput {
    node.skep(&arguments.split_whitespace().collect::<Vec<_>>())
}

/// The file `/data` of an image. It is large enough to be split into chunks,
/// and differs between versions in one line.
fn data(version: u32) -> String {
    let line = |number| match number {
        3000 => format!("version {version}\n"),
        _ => format!("line {number} of a file in a format 1 fixture\n"),
    };
    (0..6000).map(line).collect()
}

/// Creates the image `app:VERSION`.
fn import_image(node: &Node, version: u32) {
    let directory = node.dir();
    fs::write(directory.join("data"), data(version)).unwrap();
    run(Command::new("tar")
        .current_dir(&directory)
        .args(["-cf", "image.tar", "data"]))
    .ok();
    let archive = directory.join("image.tar");
    let import = ["import", "-c", "ENV FROM_IMAGE=1", "-c", "STOPSIGNAL KILL"];
    let name = format!("app:{version}");
    node.skep(&[&import[..], &[archive.to_str().unwrap(), &name]].concat())
        .ok();
}

/// Waits for a task of `service` to have `expected` in the file `path`.
#[track_caller]
fn wait_for_file(node: &Node, service: &str, path: &str, expected: &str) {
    until(&format!("{service} has the expected {path}"), || {
        let list = format!("ps -q --filter label=com.docker.swarm.service.name={service}");
        let id = skep(node, &list).out;
        let cat = skep(node, &format!("exec {id} {BUSYBOX} cat {path}"));
        (cat.code == 0 && cat.out.trim() == expected.trim()).then_some(())
    });
}

/// Replaces the IDs in a path with `ID`.
fn without_ids(path: &str) -> String {
    let parts = path.split('/');
    let parts = parts.map(|part| if part.len() >= 25 { "ID" } else { part });
    parts.collect::<Vec<_>>().join("/")
}

fn copy(from: &Path, to: &Path) {
    run(Command::new("cp").arg("-aT").arg(from).arg(to)).ok();
}

fn pack(directory: &Path, fixture: &str) {
    tar("--create", directory, fixture);
}

fn unpack(fixture: &str, directory: &Path) {
    fs::create_dir_all(directory).unwrap();
    tar("--extract", directory, fixture);
}

/// Keeps owners and the extended attributes that overlayfs uses.
fn tar(operation: &str, directory: &Path, fixture: &str) {
    let mut tar = Command::new("tar");
    tar.args([operation, "--xz", "--numeric-owner", "--xattrs-include=*"]);
    tar.arg("--file").arg(skep_compat::path(fixture));
    run(tar.arg("--directory").arg(directory).arg(".")).ok();
}
