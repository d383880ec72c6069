//! Fleets that form from the provisioning directories of `skep fleet init`.
//!
//! Invariant: a provisioned agent renames its host. Every node has a UTS namespace of its own, and
//! these nodes also get their own /etc, so the machine that runs the tests keeps its name.

use crate::cleanup::{self, ResourceName};
use crate::{CmdOutput, Lan, Node, run, sample, skep};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

/// The agent's default provisioning directory.
const MACHINES_CARD: &str = "/boot/firmware/skep";
/// The host name of a board before provisioning.
const IMAGE_HOSTNAME: &str = "raspberrypi";

/// Returns shell commands that hide this machine's own provisioning directory from a test node.
pub(crate) fn hide_machines_card() -> String {
    if Path::new(MACHINES_CARD).exists() {
        "mount -t tmpfs none /boot/firmware && ".to_owned()
    } else {
        String::new()
    }
}

/// The working directory of the PC on which a fleet is prepared.
pub struct Fleet {
    name: ResourceName,
}

impl Fleet {
    /// Creates an empty working directory.
    pub fn prepare() -> Self {
        Self {
            name: cleanup::claim("fleet"),
        }
    }

    /// Prepares a fleet whose bundle serves `web:1` on port 8000, in a global service `shop_web`.
    pub fn with_web_bundle() -> Self {
        let fleet = Self::prepare();
        let stack =
            "services: {web: {image: 'web:1', ports: ['8000:8000'], deploy: {mode: global}}}";
        fleet.create_bundle(stack, &[]);
        fleet.init(&["--bundle", "shop.skep"]).ok();
        fleet
    }

    /// Returns a path in the working directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.name.dir().join(name)
    }

    /// Writes `shop.skep` from a stack that uses the image `web:1`.
    pub fn create_bundle(&self, stack: &str, flags: &[&str]) {
        fs::write(self.path("stack.yml"), stack).expect("write the stack");
        let from = format!("docker-archive:{}", sample("web1").display());
        let create = [
            "bundle",
            "create",
            "stack.yml",
            "-o",
            "shop.skep",
            "--from",
            &from,
        ];
        self.skep(&[&create[..], flags].concat()).ok();
    }

    /// Runs `fleet init .` with these flags.
    #[track_caller]
    pub fn init(&self, flags: &[&str]) -> CmdOutput {
        self.skep(&[&["fleet", "init", "."][..], flags].concat())
    }

    /// Runs the client where no agent answers.
    #[track_caller]
    fn skep(&self, args: &[&str]) -> CmdOutput {
        let host = format!("unix://{}", self.path("no-agent.sock").display());
        let mut command = Command::new(skep());
        command.env("DOCKER_CONFIG", self.path("docker"));
        command.env("SKEP_CONFIG", self.path("config"));
        run(command
            .current_dir(self.name.dir())
            .args(["-H", &host])
            .args(args))
    }

    /// Creates a node with its own copy of the directory `role`. Does not start the agent.
    pub fn flash(&self, lan: &Arc<Lan>, role: &str) -> Node {
        let mut node = Node::prepare(lan, IMAGE_HOSTNAME);
        run(Command::new("cp")
            .arg("-r")
            .arg(self.path(role))
            .arg(node.card()))
        .ok();
        let etc = node.dir().join("etc");
        fs::create_dir(&etc).expect("create the node's /etc");
        for (name, text) in [
            ("hostname", format!("{IMAGE_HOSTNAME}\n")),
            (
                "hosts",
                format!("127.0.0.1 localhost\n127.0.1.1 {IMAGE_HOSTNAME}\n"),
            ),
            ("resolv.conf", String::new()),
        ] {
            fs::write(etc.join(name), text).expect("write to the node's /etc");
        }
        node.set_board_mounts("true");
        node.set_flags(&["--provision", &node.card().to_string_lossy()]);
        node
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.name.release();
    }
}

impl Node {
    /// Returns the provisioning directory of a node from [`Fleet::flash`].
    pub fn card(&self) -> PathBuf {
        self.dir().join("card")
    }

    /// Like `set_private_mounts`, for a node from [`Fleet::flash`]. Keeps its own /etc, and hides
    /// this machine's serial number.
    pub fn set_board_mounts(&mut self, commands: &str) {
        self.set_private_mounts(&format!(
            "mount --bind {} /etc && {{ [ ! -d /sys/firmware ] || mount -t tmpfs none /sys/firmware; }} && {commands}",
            self.dir().join("etc").display()
        ));
    }
}
