//! Opens a swarm in which 0.5.0 has used every feature that stores a record, and its backups.
//!
//! The commands are in `every_record.sh`. `control/src/engine/tests/compat.rs` reads each record of
//! these fixtures.

use super::{copy, pack, unpack};
use crate::health::alerts::Receiver;
use skep_tests::{Lan, Node, root, run_with_timeout, skep};
use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Once};
use std::time::Duration;

/// The data directories `manager` and `worker` after a power cut, and `files`: the owner's key,
/// projects and backup, the manager's `/srv`, and its `/mnt` with the nightly backups.
const IDLE: &str = "format1/swarm-0.5.0.tar.xz";
/// The same swarm, during an automatic update, a restore, a rollback with data, and the copying of
/// a directory into a replicated volume.
const BUSY: &str = "format1/swarm-0.5.0-busy.tar.xz";
const TIMEOUT: Duration = Duration::from_secs(900);

struct Swarm {
    manager: Node,
    worker: Node,
    /// It runs the script, and while a fixture is recorded also the registry.
    laptop: Node,
}

impl Swarm {
    /// Creates the machines, and starts no agent.
    fn prepare() -> Self {
        let lan = Arc::new(Lan::new());
        let [manager, worker, laptop] =
            ["manager", "worker", "laptop"].map(|name| Node::prepare(&lan, name));
        let mut swarm = Self {
            manager,
            worker,
            laptop,
        };
        let files = swarm.path("files");
        for name in ["srv", "mnt"] {
            fs::create_dir_all(files.join(name)).unwrap();
        }
        let files = files.display();
        swarm.manager.set_private_mounts(&format!(
            "mount --bind {files}/srv /srv && mount --bind {files}/mnt /mnt"
        ));
        let registry = swarm.registry();
        for node in [&mut swarm.manager, &mut swarm.worker] {
            node.set_flags(&["--insecure-registry", &registry]);
        }
        swarm
    }

    /// Like `prepare`, and unpacks a fixture on the laptop.
    fn with_files_of(fixture: &str) -> Self {
        static RECORDED: Once = Once::new();
        RECORDED.call_once(|| {
            if skep_compat::should_record(IDLE) {
                record();
            }
        });
        let swarm = Self::prepare();
        unpack(fixture, &swarm.path(""));
        swarm
    }

    /// Starts both agents on the data directories of a fixture.
    fn open(fixture: &str) -> Self {
        let mut swarm = Self::with_files_of(fixture);
        let unpacked = swarm.path("");
        for node in [&mut swarm.manager, &mut swarm.worker] {
            copy(&unpacked.join(node.hostname()), &node.data_dir());
            node.start_agent();
        }
        swarm
    }

    fn path(&self, name: &str) -> PathBuf {
        self.laptop.dir().join("fixture").join(name)
    }

    fn registry(&self) -> String {
        format!("{}:5000", self.laptop.address())
    }

    /// Runs a function of the script, which must succeed, and returns its output.
    #[track_caller]
    fn run(&self, function: &str) -> String {
        let mut command = self.laptop.in_netns(&["unshare", "--mount"]);
        command.arg(root().join("tests/cluster/compat/every_record.sh"));
        command.arg(function).current_dir(self.path("files"));
        command.env("SKEP", skep()).env("REGISTRY", self.registry());
        command.env("SCRATCH", self.laptop.dir());
        command.env("MANAGER", self.manager.socket());
        command.env("MANAGER_ADDRESS", self.manager.address().to_string());
        command.env("WORKER", self.worker.socket());
        run_with_timeout(TIMEOUT, &mut command).ok().to_owned()
    }

    /// Compares what the API shows with what it showed under 0.5.0.
    fn check_description(&self) {
        let description: serde_json::Value = serde_json::from_str(&self.run("describe")).unwrap();
        skep_compat::value("swarm-0.5.0", &description);
    }

    fn assert_undamaged(&self) {
        for log in [self.manager.log(), self.worker.log()] {
            assert!(!log.contains("damaged"), "{log}");
        }
    }

    /// Cuts the power, and writes a fixture.
    fn save(&mut self, fixture: &str) {
        self.manager.power_off();
        self.worker.power_off();
        let nodes = [&self.manager, &self.worker];
        for node in nodes {
            copy(&node.data_dir(), &self.path(node.hostname()));
        }
        pack(&self.path(""), fixture);
        for node in nodes {
            fs::remove_dir_all(self.path(node.hostname())).unwrap();
        }
    }
}

fn record() {
    let mut swarm = Swarm::prepare();
    let _webhook = Receiver::start(swarm.manager.lan());
    swarm.manager.start_agent();
    swarm.worker.start_agent();
    swarm.run("found_swarm");
    swarm.worker.power_off();
    swarm.run("promote_replica");
    swarm.worker.power_on();
    swarm.run("deploy_and_back_up");
    swarm.check_description();
    swarm.save(IDLE);

    swarm.manager.power_on();
    swarm.worker.power_on();
    swarm.run("begin_work");
    swarm.save(BUSY);
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the fixture images are amd64")]
fn an_idle_swarm_of_0_5_0_opens_with_all_its_state() {
    let swarm = Swarm::open(IDLE);
    swarm.check_description();
    swarm.run("check_idle_swarm");
    swarm.assert_undamaged();
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the fixture images are amd64")]
fn an_update_a_restore_and_a_rollback_that_0_5_0_began_are_finished() {
    let swarm = Swarm::open(BUSY);
    swarm.run("check_busy_swarm");
    swarm.assert_undamaged();
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the fixture images are amd64")]
fn a_backup_of_0_5_0_revives_its_swarm() {
    let mut swarm = Swarm::with_files_of(IDLE);
    swarm.manager.start_agent();
    swarm.run("check_backup");
}

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the fixture images are amd64")]
fn a_nightly_destination_of_0_5_0_restores_into_a_new_swarm() {
    let mut swarm = Swarm::with_files_of(IDLE);
    swarm.manager.start_agent();
    swarm.run("check_destination");
}
