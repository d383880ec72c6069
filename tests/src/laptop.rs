//! A computer on the nodes' LAN that runs no agent, and reaches the swarm with access keys.

use crate::{Background, CmdOutput, Lan, Node, run, skep, until};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

/// It has its own network namespace, working directory and settings.
pub struct Laptop {
    pub node: Node,
}

impl Laptop {
    pub fn new(lan: &Arc<Lan>) -> Self {
        Self {
            node: Node::prepare(lan, "laptop"),
        }
    }

    /// Returns a path in the working directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.node.dir().join(name)
    }

    /// Returns skep's client for `fleet`, with the words of `line` as its arguments.
    pub fn command(&self, fleet: &str, line: &str) -> Command {
        self.command_of(&skep(), fleet, line)
    }

    /// Like `command`, with another version's `binary`.
    pub fn command_of(&self, binary: &Path, fleet: &str, line: &str) -> Command {
        let mut command = self.node.in_netns(&[&binary.to_string_lossy()]);
        command
            .args(line.split_whitespace())
            .current_dir(self.node.dir());
        command.env("SKEP_HOST", format!("skep://{fleet}"));
        command.env("SKEP_CONFIG", self.path("config"));
        command.env("DOCKER_CONFIG", self.path("docker"));
        command
    }

    #[track_caller]
    pub fn skep(&self, fleet: &str, line: &str) -> CmdOutput {
        run(&mut self.command(fleet, line))
    }

    /// Makes a key on `manager` and imports it. The key and the fleet are named after the role.
    pub fn add_key(&self, manager: &Node, role: &str) {
        let host = manager.host();
        self.skep(
            role,
            &format!("-H {host} access create {role} --role {role}"),
        )
        .ok();
        self.skep(role, &format!("access import {role}.access"))
            .ok();
    }

    /// Starts `skep proxy` on `FLEET.sock`.
    pub fn proxy(&self, fleet: &str) -> Background {
        let proxy = Background::start(&mut self.command(fleet, &format!("proxy {fleet}.sock")));
        until("the proxy listens", || {
            proxy.output().contains("DOCKER_HOST=").then_some(())
        });
        proxy
    }

    /// Returns Docker's client for that proxy.
    pub fn docker(&self, fleet: &str, line: &str) -> Command {
        let mut command = self.node.in_netns(&[&crate::docker().to_string_lossy()]);
        command.args(["-H", &format!("unix://{}.sock", self.path(fleet).display())]);
        command
            .args(line.split_whitespace())
            .env("DOCKER_CONFIG", self.path("docker"));
        command
    }
}
