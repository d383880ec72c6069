//! Tests what `skep agent --deploy-stick` does with a stick, which is a loop device here.
//!
//! The stick has ext4, because not every kernel has FAT. `tests/guest` covers FAT, USB and udev.

use super::board::TIMEOUT;
use skep_tests::{Cluster, CmdOutput, Node, run, run_with_timeout, sample, skep, until};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// A disk with two partitions. The bundles are on the second.
struct Stick {
    disk: String,
    dir: PathBuf,
}

impl Stick {
    /// Also creates `unsigned.skep`, and `signed.skep`, which is signed by `key.pub`.
    fn new(node: &Node) -> Self {
        let dir = node.dir().join("stick");
        fs::create_dir(&dir).unwrap();
        let mut attach = Command::new("sh");
        let script = "truncate -s 40M image && losetup --find --show --partscan image";
        let disk = run(attach.args(["-c", script]).current_dir(&dir));
        let disk = disk.ok().to_owned();
        let stick = Self { disk, dir };
        let create = format!(
            "{} bundle create stack.yml --from docker-archive:{}",
            skep().display(),
            sample("busybox").display()
        );
        stick.sh(&format!(
            "addpart $0 1 2048 8192; addpart $0 2 10240 65536
             mkfs.ext4 -q ${{0}}p1; mkfs.ext4 -q ${{0}}p2; mkdir at; touch fstab
             minisign -G -W -p key.pub -s key
             echo 'services: {{idle: {{image: busybox, deploy: {{replicas: 0}}}}}}' >stack.yml
             {create} -o unsigned.skep; {create} -o signed.skep --sign key"
        ));
        stick
    }

    /// Runs a script in a mount namespace of its own, with the disk as `$0`.
    #[track_caller]
    fn sh(&self, script: &str) -> String {
        run_with_timeout(TIMEOUT, &mut self.shell(script))
            .ok()
            .to_owned()
    }

    fn shell(&self, script: &str) -> Command {
        let mut shell = Command::new("unshare");
        shell.args(["--mount", "sh", "-ec", script, &self.disk]);
        shell.env("LIBMOUNT_FSTAB", self.dir.join("fstab"));
        shell.current_dir(&self.dir);
        shell
    }

    /// Runs a script in the stick's root, as on a PC.
    #[track_caller]
    fn edit(&self, script: &str) -> String {
        self.sh(&format!("mount ${{0}}p2 at; (cd at; {script}); umount at"))
    }

    /// Does what the udev rule does, after the commands `before`.
    fn plug_after(&self, before: &str, node: &Node) -> CmdOutput {
        let skep = skep();
        let run_dir = node.run_dir();
        let skep = skep.display();
        let run_dir = run_dir.display();
        run_with_timeout(
            TIMEOUT,
            &mut self.shell(&format!(
                "{before}\n{skep} agent --run-dir {run_dir} --deploy-stick ${{0}}p2"
            )),
        )
    }

    fn plug(&self, node: &Node) -> CmdOutput {
        self.plug_after("", node)
    }

    fn results(&self) -> String {
        self.edit("echo *.skep.*")
    }
}

impl Drop for Stick {
    fn drop(&mut self) {
        run(Command::new("losetup").args(["--detach", &self.disk]));
    }
}

fn services(node: &Node) -> String {
    let names = node.skep(&["service", "ls", "--format", "{{.Name}}"]);
    names.ok().to_owned()
}

#[test]
fn a_stick_is_not_mounted_unless_it_is_wanted_and_foreign() {
    let mut node = Node::start("one");
    let stick = Stick::new(&node);
    stick.edit("cp ../unsigned.skep shop.skep");
    let content = || stick.sh("cksum <${0}p2");
    let before = content();
    let ignores = |before: &str, node: &Node, reason: &str| {
        let output = stick.plug_after(before, node);
        assert!(output.exits(0).err.contains(reason), "{output}");
    };
    let restart = |node: &mut Node, when: &str| {
        node.stop_agent();
        node.set_flags(&["--usb-bundles", when]);
        node.start_agent();
    };
    ignores("", &node, "not in a swarm");
    node.skep(&["swarm", "init"]).ok();
    ignores("", &node, "the swarm has no bundle key");
    restart(&mut node, "off");
    ignores("", &node, "--usb-bundles off");
    restart(&mut node, "on");
    // The system has the disk's other partition.
    ignores("mount ${0}p1 at", &node, "its disk is in use");
    let listed = "echo ${0}p1 /data ext4 nofail >fstab";
    ignores(listed, &node, "fstab lists its disk");
    assert_eq!(content(), before);

    // As at a boot, the stick is there before the agent.
    node.stop_agent();
    node.spawn_agent();
    stick.plug_after(": >fstab", &node).ok();
    assert_eq!(services(&node), "shop_idle");
    assert_eq!(stick.results(), "shop.skep.done");
}

#[test]
fn a_signed_bundle_deploys_once_and_a_failed_one_is_tried_again() {
    let cluster = Cluster::start(1, 1);
    let manager = &cluster[0];
    let worker = &cluster[1];
    let stick = Stick::new(manager);
    let key = stick.dir.join("key.pub").display().to_string();
    let update = ["swarm", "update", "--worker-access", "none", "--bundle-key"];
    manager.skep(&[&update[..], &[&key]].concat()).ok();
    until("the worker is restricted", || {
        (worker.skep(&["config", "ls"]).code != 0).then_some(())
    });
    stick.edit("cp ../signed.skep shop.2.skep; cp ../unsigned.skep shop.9.skep");

    stick.plug(worker).fails_with("is not signed");
    assert_eq!(stick.results(), "shop.2.skep.done shop.9.skep.failed");
    assert_eq!(services(manager), "shop_idle");

    // Neither an older bundle nor a fresh copy of the deployed one brings the stack back.
    manager.skep(&["stack", "rm", "shop"]).ok();
    stick.edit("cp ../signed.skep shop.1.skep; rm shop.2.skep.done shop.9.*");
    stick.plug(worker).ok();
    assert_eq!(services(manager), "");
    let result = stick.edit("cat shop.2.skep.done");
    assert!(result.contains("deployed this bundle before"), "{result}");

    // A write-protected stick takes no result file.
    stick.edit("cp ../signed.skep shop.3.skep");
    stick.sh("blockdev --setro ${0}p2");
    stick.plug(manager).ok();
    assert_eq!(services(manager), "shop_idle");
    manager.skep(&["stack", "rm", "shop"]).ok();
    stick.plug(manager).ok();
    assert_eq!(services(manager), "");
}

#[test]
fn a_missing_bundle_directory_is_reported_once() {
    let mut node = Node::start("one");
    node.stop_agent();
    let missing = node.dir().join("missing").display().to_string();
    node.set_flags(&["--bundle-dir", &missing]);
    node.start_agent();
    let warning = format!("--bundle-dir {missing} is not a directory");
    assert_eq!(node.log().matches(&warning).count(), 1);
}
