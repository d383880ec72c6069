//! Volumes that leave their node: export and import, and the freeze that makes them consistent.

mod freeze;
mod transfer;

use skep_tests::{CmdOutput, Node, run};
use std::path::PathBuf;
use std::process::Command;

/// Returns a shell in the node's directory, in which `skep` is its client and `$V` has its volumes.
fn shell(node: &Node, script: &str) -> Command {
    let binary = skep_tests::skep();
    let host = node.host();
    let script = format!(
        "skep() {{ '{}' -H '{host}' \"$@\"; }}\n{script}",
        binary.display()
    );
    let mut command = Command::new("bash");
    command.args(["-ec", &script]).current_dir(node.dir());
    command.env("V", node.data_dir().join("volumes"));
    command
}

fn sh(node: &Node, script: &str) -> CmdOutput {
    run(&mut shell(node, script))
}

fn files_of(node: &Node, volume: &str) -> PathBuf {
    node.data_dir().join("volumes").join(volume).join("_data")
}
