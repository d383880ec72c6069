//! Generated stack files and env files, read by skep and by `docker stack config`.

use skep_tests::{Board, Client, Lan, Ran, generated, run};
use std::fs;
use std::sync::Arc;

fn config(board: &Board, client: Client, words: &[&str]) -> Ran {
    let mut command = board.client_command(client);
    run(command
        .args(["stack", "config"])
        .args(words)
        .current_dir(board.folder()))
}

/// Checks that skep prints the same output as Docker for every file that Docker accepts.
fn compare(seeds: u64, files: fn(u64) -> [(&'static str, String); 2]) {
    let board = Board::prepare(&Arc::new(Lan::new()), "one");
    let (mut read, mut wrong) = (0, Vec::new());
    for seed in 0..seeds {
        for (name, text) in files(seed) {
            fs::write(board.folder().join(name), text).unwrap();
        }
        let theirs = config(&board, Client::Docker, &["-c", "s.yml"]);
        let ours = config(&board, Client::Skep, &["-c", "s.yml"]);
        read += u64::from(theirs.code == 0);
        if ours.code > 1 || theirs.code == 0 && ours.out != theirs.out {
            wrong.push(format!("seed {seed}: {:?}\n{theirs}\n{ours}", files(seed)));
        }
    }
    assert!(
        wrong.is_empty(),
        "{} differ; the first:\n{}",
        wrong.len(),
        wrong[0]
    );
    assert!(read > seeds / 6, "docker read only {read} files");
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
    let board = Board::prepare(&Arc::new(Lan::new()), "one");
    let stack = "\u{feff}services:\r\n  web:\r\n    image: web:${TAG}\r\n";
    let utf16: Vec<u8> = stack.encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(board.folder().join("compose.yaml"), utf16).unwrap();
    fs::write(
        board.folder().join(".env"),
        b"# Gr\xfc\xdfe\r\nME=$(whoami)\r\nTAG=7\r\n",
    )
    .unwrap();
    for words in [&[][..], &["-f", "compose.yaml"]] {
        assert!(
            config(&board, Client::Skep, words)
                .ok()
                .contains("image: web:7")
        );
    }
    fs::write(board.folder().join(".env"), b"TAG=gr\xfcn\n").unwrap();
    config(&board, Client::Skep, &[]).refuses("is not UTF-8");
}
