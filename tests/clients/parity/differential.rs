//! Generated stack files and env files, read by skep and by `docker stack config`.

use skep_tests::{Client, CmdOutput, Lan, Node, generated, run};
use std::fs;
use std::sync::Arc;

fn stack_config(node: &Node, client: Client, args: &[&str]) -> CmdOutput {
    let mut command = node.client_command(client);
    run(command
        .args(["stack", "config"])
        .args(args)
        .current_dir(node.dir()))
}

/// Checks that skep prints the same output as Docker for every file that Docker accepts.
fn compare(seeds: u64, files: fn(u64) -> [(&'static str, String); 2]) {
    let node = Node::prepare(&Arc::new(Lan::new()), "one");
    let mut accepted = 0;
    let mut mismatches = Vec::new();
    for seed in 0..seeds {
        for (name, text) in files(seed) {
            fs::write(node.dir().join(name), text).unwrap();
        }
        let theirs = stack_config(&node, Client::Docker, &["-c", "s.yml"]);
        let ours = stack_config(&node, Client::Skep, &["-c", "s.yml"]);
        accepted += u64::from(theirs.code == 0);
        if ours.code > 1 || theirs.code == 0 && ours.out != theirs.out {
            mismatches.push(format!("seed {seed}: {:?}\n{theirs}\n{ours}", files(seed)));
        }
    }
    assert!(
        mismatches.is_empty(),
        "{} differ; the first:\n{}",
        mismatches.len(),
        mismatches[0]
    );
    assert!(accepted > seeds / 6, "docker read only {accepted} files");
}

#[test]
fn generated_stack_files_are_read_as_by_docker() {
    compare(300, |seed| {
        [
            ("s.yml", generated::stack_file(seed)),
            ("a.env", String::new()),
        ]
    });
}

/// `bundle create` compares its own stack file with the original before it looks for images.
#[test]
fn generated_stack_files_keep_their_specs_in_a_bundle() {
    let node = Node::prepare(&Arc::new(Lan::new()), "one");
    fs::write(node.dir().join("a.env"), "").unwrap();
    let mut compared = 0;
    for text in (0..600).map(generated::stack_file) {
        fs::write(node.dir().join("s.yml"), &text).unwrap();
        let mut command = node.client_command(Client::Skep);
        command.args([
            "bundle",
            "create",
            "s.yml",
            "-o",
            "s.skep",
            "--from",
            "no-images",
        ]);
        let error = run(command.current_dir(node.dir())).err;
        assert!(!error.contains("bundle"), "{text}\n{error}");
        compared += u64::from(error.contains("no-images"));
    }
    assert!(compared > 50, "only {compared} files are valid");
}

#[test]
fn generated_env_files_are_read_as_by_docker() {
    const STACK: &str = "services: {web: {image: web, env_file: a.env}}";
    compare(200, |seed| {
        [
            ("s.yml", STACK.to_owned()),
            ("a.env", generated::env_file(seed)),
        ]
    });
}

#[test]
fn a_project_saved_on_windows_is_found_and_read() {
    let node = Node::prepare(&Arc::new(Lan::new()), "one");
    let stack = "\u{feff}services:\r\n  web:\r\n    image: web:${TAG}\r\n";
    let utf16: Vec<u8> = stack.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(node.dir().join("compose.yaml"), utf16).unwrap();
    fs::write(
        node.dir().join(".env"),
        b"# Gr\xfc\xdfe\r\nME=$(whoami)\r\nTAG=7\r\n",
    )
    .unwrap();
    for args in [&[][..], &["-f", "compose.yaml"]] {
        assert!(
            stack_config(&node, Client::Skep, args)
                .ok()
                .contains("image: web:7")
        );
    }
    fs::write(node.dir().join(".env"), b"TAG=gr\xfcn\n").unwrap();
    stack_config(&node, Client::Skep, &[]).fails_with("is not UTF-8");
}
