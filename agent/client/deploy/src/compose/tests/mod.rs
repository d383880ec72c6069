//! Runs the verbs against a scripted swarm, and checks what they change there.

mod dependencies;
mod deploys;
mod exits;
mod files;
mod listings;
mod mounts;
mod one_offs;
mod printed;
mod removals;
mod stops;
mod swarm;
mod variables;

use super::{Compose, ProjectOptions, UpOptions};
use crate::sources::ComputerOptions;
use skep_client::Client;
use skep_client::scripted::ScriptedNode;
use skep_console::exit::CliResult;
use skep_model::{ServiceSpec, is_one_off};
use std::fs;
use std::sync::MutexGuard;
use swarm::Swarm;

/// The order of `depends_on` differs from that of the names.
const APP_AND_DB: &str = "services:
  app: {image: busybox, depends_on: [db]}
  db: {image: busybox}";
const NOTHING: [&str; 0] = [];

/// The project `shop`, and its swarm.
struct Shop {
    node: ScriptedNode<Swarm>,
    client: Client,
    directory: tempfile::TempDir,
}

impl Shop {
    fn new(file: &str) -> Self {
        let node = ScriptedNode::start(Swarm::default());
        let shop = Self {
            client: node.client(),
            node,
            directory: tempfile::tempdir().unwrap(),
        };
        shop.write("compose.yaml", file);
        shop
    }

    fn deployed(file: &str) -> Self {
        let shop = Self::new(file);
        shop.deploy();
        shop
    }

    fn deploy(&self) {
        self.compose().up(&[], &UpOptions::default()).unwrap();
        self.take_changes();
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn compose(&self) -> Compose<'_> {
        let directory = self.directory.path().display();
        Compose {
            client: &self.client,
            project: ProjectOptions {
                files: vec![format!("{directory}/compose.yaml")],
                name: Some("shop".to_owned()),
                ..ProjectOptions::default()
            },
            computer: ComputerOptions {
                // No context can have this name, so a deploy never connects to this computer's Docker.
                docker_context: Some("no docker".to_owned()),
                is_quiet: true,
            },
            is_dry_run: false,
            is_quiet: true,
        }
    }

    fn swarm(&self) -> MutexGuard<'_, Swarm> {
        self.node.script()
    }

    fn one_off(&self) -> Option<ServiceSpec> {
        let swarm = self.swarm();
        let mut specs = swarm.services.values().map(|service| &service.spec);
        specs.find(|spec| is_one_off(&spec.labels)).cloned()
    }

    /// Returns the changes since the last call.
    fn take_changes(&self) -> Vec<String> {
        std::mem::take(&mut self.swarm().changes)
    }
}

fn keys(list: &str) -> Vec<String> {
    list.split_whitespace().map(str::to_owned).collect()
}

#[track_caller]
fn assert_fails_with<T>(result: CliResult<T>, expected: &str) {
    let message = result.map(drop).expect_err(expected).message;
    assert!(message.contains(expected), "{message}");
}
