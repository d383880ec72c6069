//! Tests interactive terminals. `script` gives each client its own PTY.

use skep_tests::{Client, Node, sample, until};
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};

/// Ctrl-P Ctrl-Q, which detaches and leaves the container running.
const DETACH: &[u8] = b"\x10\x11";
const CONTROL_C: &[u8] = b"\x03";

/// A client at a terminal of 33 rows and 77 columns.
struct Terminal {
    /// The command line, for the message of a failed test.
    line: String,
    client: Child,
    stdin: ChildStdin,
    screen: PathBuf,
}

impl Terminal {
    fn spawn(node: &Node, client: Client, args: &str) -> Self {
        let screen = node.dir().join("screen");
        let line = |command: &Command| {
            format!(
                "stty rows 33 cols 77; {} {args}",
                command.get_program().display()
            )
        };
        let plain = node.client_command(client);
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
        let stdin = client.stdin.take().expect("its keyboard");
        Self {
            line: line(&plain),
            client,
            stdin,
            screen,
        }
    }

    fn send_keys(&mut self, keys: &[u8]) {
        self.stdin.write_all(keys).expect("typed");
    }

    fn wait_for_text(&self, text: &str) {
        until(&format!("the screen shows {text:?}"), || {
            let screen = fs::read(&self.screen).ok()?;
            String::from_utf8_lossy(&screen)
                .contains(text)
                .then_some(())
        });
    }

    /// Waits for the client to exit and returns its exit code.
    fn wait_for_exit(mut self) -> i32 {
        let status = until("the client ends", || self.client.try_wait().ok().flatten());
        status.code().unwrap_or(-1)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let screen = fs::read(&self.screen).unwrap_or_default();
            println!("the screen of `{}`: {}", self.line, screen.escape_ascii());
        }
    }
}

#[test]
fn terminal_forwards_size_and_keys_and_detaches() {
    let node = Node::start("one");
    node.load("busybox");
    for client in Client::BOTH {
        let status = || node.client(client, &["ps", "--format", "{{.Names}} {{.State}}"]);
        let print_size = "sh -c 'while :; do echo size $(stty size) on $(tty); sleep 0.2; done'";
        let mut terminal = Terminal::spawn(
            &node,
            client,
            &format!("run -it --name cc busybox {print_size}"),
        );
        terminal.wait_for_text("size 33 77 on /dev/pts/0");
        terminal.send_keys(DETACH);
        assert_eq!(terminal.wait_for_exit(), 0, "detached");
        assert_eq!(status().ok(), "cc running");

        let mut terminal = Terminal::spawn(&node, client, "exec -it cc sh");
        terminal.wait_for_text("/ # ");
        // `tail` itself prints the word. A Ctrl-C that came before it is in the foreground would
        // not reach it.
        terminal.send_keys(b"stty size; echo wa''its >word; tail -f word\n");
        terminal.wait_for_text("33 77");
        terminal.wait_for_text("waits");
        terminal.send_keys(CONTROL_C);
        terminal.send_keys(b"exit 6\n");
        assert_eq!(
            terminal.wait_for_exit(),
            6,
            "the shell exits after the interrupt"
        );

        let mut terminal = Terminal::spawn(&node, client, "attach --detach-keys x,q cc");
        terminal.wait_for_text("size 33 77");
        terminal.send_keys(b"xq");
        terminal.wait_for_exit();
        assert_eq!(status().ok(), "cc running");
        node.client(client, &["rm", "-f", "cc"]).ok();

        let mut terminal = Terminal::spawn(&node, client, "run -it --rm busybox sh");
        terminal.wait_for_text("/ # ");
        terminal.send_keys(b"read word; exit $word\n");
        terminal.send_keys(b"7\n");
        assert_eq!(terminal.wait_for_exit(), 7);
    }

    // Uploading a bundle shows a progress bar.
    node.docker(&["swarm", "init"]).ok();
    let path = |name: &str| node.dir().join(name).display().to_string();
    let stack = path("shop.yml");
    let bundle = path("shop.skep");
    fs::write(&stack, "services: {web: {image: 'web:1'}}").expect("a file can be written");
    let from = format!("docker-archive:{}", sample("web1").display());
    let create = ["bundle", "create", &stack, "-o", &bundle, "--from", &from];
    node.skep(&create).ok();
    let terminal = Terminal::spawn(&node, Client::Skep, &format!("bundle deploy {bundle}"));
    terminal.wait_for_text(" layer [=");
    assert_eq!(terminal.wait_for_exit(), 0);
}
