//! Tests interactive terminals. `script` gives each client its own PTY.

use skep_tests::{Board, Client, sample, until};
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};

/// Ctrl-P Ctrl-Q, which detaches and leaves the container running.
const DETACH: &[u8] = b"\x10\x11";
const CONTROL_C: &[u8] = b"\x03";

/// A client at a terminal of 33 rows and 77 columns.
struct Terminal {
    client: Child,
    keys: ChildStdin,
    screen: PathBuf,
}

impl Terminal {
    fn of(board: &Board, client: Client, words: &str) -> Self {
        let screen = board.folder().join("screen");
        let line = |command: &Command| {
            format!(
                "stty rows 33 cols 77; {} {words}",
                command.get_program().display()
            )
        };
        let plain = board.client_command(client);
        let mut script = Command::new("script");
        for (key, value) in plain.get_envs() {
            match value {
                Some(value) => script.env(key, value),
                None => script.env_remove(key),
            };
        }
        let mut client = script
            .args(["-qec", &line(&plain), "/dev/null"])
            .stdin(Stdio::piped())
            .stdout(File::create(&screen).expect("a screen"))
            .stderr(Stdio::null())
            .spawn()
            .expect("script runs");
        let keys = client.stdin.take().expect("its keyboard");
        Self {
            client,
            keys,
            screen,
        }
    }

    fn types(&mut self, keys: &[u8]) {
        self.keys.write_all(keys).expect("typed");
    }

    fn shows(&self, text: &str) {
        until(&format!("the screen shows {text:?}"), || {
            let screen = fs::read(&self.screen).ok()?;
            String::from_utf8_lossy(&screen)
                .contains(text)
                .then_some(())
        });
    }

    /// Waits for the client to exit and returns its exit code.
    fn ends(mut self) -> i32 {
        let status = until("the client ends", || self.client.try_wait().ok().flatten());
        drop(self.keys);
        status.code().unwrap_or(-1)
    }
}

#[test]
fn terminal_forwards_size_and_keys_and_detaches() {
    let board = Board::start("one");
    board.load("busybox");
    for client in Client::BOTH {
        let status = || board.client(client, &["ps", "--format", "{{.Names}} {{.State}}"]);
        let tell = "sh -c 'while :; do echo size $(stty size) on $(tty); sleep 0.2; done'";
        let mut terminal =
            Terminal::of(&board, client, &format!("run -it --name cc busybox {tell}"));
        terminal.shows("size 33 77 on /dev/pts/0");
        terminal.types(DETACH);
        assert_eq!(terminal.ends(), 0, "detached");
        assert_eq!(status().ok(), "cc running");

        let mut terminal = Terminal::of(&board, client, "exec -it cc sh");
        terminal.shows("/ # ");
        terminal.types(b"stty size; echo sl''eeps; sleep 1d\n");
        terminal.shows("33 77");
        terminal.shows("sleeps");
        terminal.types(CONTROL_C);
        terminal.types(b"exit 6\n");
        assert_eq!(
            terminal.ends(),
            6,
            "the shell was interrupted, and told to end"
        );

        let mut terminal = Terminal::of(&board, client, "attach --detach-keys x,q cc");
        terminal.shows("size 33 77");
        terminal.types(b"xq");
        terminal.ends();
        assert_eq!(status().ok(), "cc running");
        board.client(client, &["rm", "-f", "cc"]).ok();

        let mut terminal = Terminal::of(&board, client, "run -it --rm busybox sh");
        terminal.shows("/ # ");
        terminal.types(b"read word; exit $word\n");
        terminal.types(b"7\n");
        assert_eq!(terminal.ends(), 7);
    }

    // Uploading a bundle shows a progress bar.
    board.docker(&["swarm", "init"]).ok();
    let path = |name: &str| board.folder().join(name).display().to_string();
    let (stack, bundle) = (path("shop.yml"), path("shop.skep"));
    fs::write(&stack, "services: {web: {image: 'web:1'}}").expect("a file can be written");
    let from = format!("docker-archive:{}", sample("web1").display());
    let create = ["bundle", "create", &stack, "-o", &bundle, "--from", &from];
    board.skep(&create).ok();
    let terminal = Terminal::of(&board, Client::Skep, &format!("bundle deploy {bundle}"));
    terminal.shows(" layer [=");
    assert_eq!(terminal.ends(), 0);
}
