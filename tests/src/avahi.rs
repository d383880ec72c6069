//! Avahi in a test node's network namespace, with its own `/run` and without D-Bus.

use crate::{Background, Node, until};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

/// A running `avahi-daemon`, which is killed on drop.
pub struct Avahi {
    _daemon: Background,
    socket: PathBuf,
}

impl Avahi {
    /// Starts it, and waits until it answers for `HOSTNAME.local`.
    ///
    /// # Panics
    /// If it does not start.
    pub fn start(node: &Node) -> Self {
        let run = node.dir().join("avahi");
        std::fs::create_dir_all(&run).expect("the node has a directory");
        let config = format!(
            "[server]\nhost-name={}\nenable-dbus=no\nallow-interfaces=eth0\n",
            node.hostname()
        );
        std::fs::write(run.join("conf"), config).expect("the directory is writable");
        let script = format!(
            "mount --bind {} /run && exec avahi-daemon -f /run/conf --no-drop-root --no-chroot --no-rlimits",
            run.display()
        );
        let mut daemon = node.spawn(&["unshare", "--mount", "sh", "-c", &script]);
        until("Avahi has its name", || {
            assert!(!daemon.has_exited(), "{}", daemon.output());
            daemon.output().contains("startup complete").then_some(())
        });
        Self {
            _daemon: daemon,
            socket: run.join("avahi-daemon/socket"),
        }
    }

    /// Resolves a name as `libnss-mdns` does. `family` is 4 or 6.
    pub fn resolve(&self, name: &str, family: u8) -> Option<String> {
        let mut stream = UnixStream::connect(&self.socket).ok()?;
        let mut line = String::new();
        stream
            .write_all(format!("RESOLVE-HOSTNAME-IPV{family} {name}\n").as_bytes())
            .ok()?;
        BufReader::new(stream).read_line(&mut line).ok()?;
        line.strip_prefix('+')?
            .split_whitespace()
            .last()
            .map(str::to_owned)
    }

    /// Waits until `name` resolves to `address`.
    pub fn wait_for(&self, name: &str, address: impl ToString) {
        let address = address.to_string();
        let family = if address.contains(':') { 6 } else { 4 };
        until(&format!("{name} is {address}"), || {
            self.resolve(name, family).filter(|it| *it == address)
        });
    }
}
