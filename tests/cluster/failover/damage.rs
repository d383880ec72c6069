//! Damages the files of a data directory, and checks that the node names each, starts its
//! containers and returns to its swarm.

use crate::services::waits::{create_file, skep};
use skep_tests::{Cluster, Node, until};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The directories of the image store, which has its own tests.
const IMAGE_STORE: [&str; 3] = ["blobs", "images", "layers"];

#[derive(Clone, Copy, Debug)]
enum Damage {
    Emptied,
    Flipped,
}

impl Damage {
    fn apply(self, file: &Path) {
        let mut bytes = fs::read(file).expect("the file exists");
        // In a log, this is not in the last write, whose loss a power cut would explain.
        let at = (bytes.len() / 2).min(40);
        match self {
            Self::Emptied => bytes.clear(),
            Self::Flipped => bytes[at] ^= 1,
        }
        fs::write(file, bytes).expect("it can be damaged");
    }
}

/// Returns skep's own files that have contents: one of each kind, by its path without IDs.
fn own_files(node: &Node) -> BTreeMap<String, PathBuf> {
    let mut dirs = vec![node.data_dir()];
    let mut files = BTreeMap::new();
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).expect("lists").flatten() {
            let path = entry.path();
            let parts = path.strip_prefix(node.data_dir()).expect("is below").iter();
            let parts = parts.map(|it| it.to_str().filter(|it| it.len() < 25).unwrap_or("ID"));
            let parts: Vec<&str> = parts.collect();
            let meta = entry.metadata().expect("exists");
            match parts[..] {
                [top] if IMAGE_STORE.contains(&top) => {}
                // Nothing depends on it or can repair it: a damaged line is skipped.
                ["history"] => {}
                // What the application has written.
                ["volumes", _, "_data"] | ["tasks", _, "upper" | "work"] => {}
                ["tasks", _, log] if log.starts_with("log") => {}
                _ if meta.is_dir() => dirs.push(path),
                _ if meta.is_file() && meta.len() > 0 => {
                    files.insert(parts.join("/"), path.clone());
                }
                _ => {}
            }
        }
    }
    files
}

/// A swarm whose last node has a task with a config, and standalone containers with data.
struct Site {
    cluster: Cluster,
    number: usize,
    id: String,
}

impl Site {
    fn start(managers: usize, workers: usize) -> Self {
        let cluster = Cluster::start(managers, workers);
        let number = managers + workers - 1;
        let node = &cluster[number];
        let id = cluster.id_of(number);
        node.load("busybox");
        create_file(node, "config create conf", "configured");
        let service = format!(
            "service create -d --name app --mode global --constraint node.id=={id} --config conf \
             --stop-signal KILL busybox sleep 1d"
        );
        for command in [
            &service,
            "network create own",
            "volume create --label kept=yes data",
            "run --name exited busybox true",
            "run -d --name alone --restart always --network own -v data:/data -v /anonymous busybox sleep 1d",
            "exec alone touch /data/file /anonymous/file /file",
        ] {
            skep(node, command).ok();
        }
        let site = Self {
            cluster,
            number,
            id,
        };
        site.check_containers("no damage");
        site
    }

    fn node(&self) -> &Node {
        &self.cluster[self.number]
    }

    fn boot_without(&mut self, files: &[&str]) {
        let node = &mut self.cluster[self.number];
        node.power_off();
        for file in files {
            Damage::Emptied.apply(&node.data_dir().join(file));
        }
        node.power_on();
    }

    fn check_containers(&self, case: &str) {
        let node = self.node();
        until(
            &format!("{case}: the standalone container has its data"),
            || {
                (skep(node, "exec alone ls /data/file /anonymous/file /file").code == 0)
                    .then_some(())
            },
        );
        until(&format!("{case}: the task has its config"), || {
            let task = skep(node, "ps -q --filter name=^app");
            let read = node.skep(&["exec", task.ok(), "cat", "/conf"]);
            (read.out == "configured").then_some(())
        });
        let label = skep(node, "volume inspect -f {{.Labels.kept}} data");
        assert_eq!(label.ok(), "yes", "{case}");
    }

    fn check_repair(&self, file: &Path, case: &str) {
        let node = self.node();
        let file = file.display();
        let repaired = format!("repaired file: {file}:");
        until(&format!("{case}: info names it as repaired"), || {
            let warnings = node.info("{{.Warnings}}");
            (warnings.contains(&repaired) && !warnings.contains("damaged file")).then_some(())
        });
        self.check_containers(case);
        until(&format!("{case}: the node is back in its swarm"), || {
            let state = skep(node, "node inspect -f {{.ID}}/{{.Status.State}} self");
            (state.out.trim() == format!("{}/ready", self.id)).then_some(())
        });
        assert!(
            node.log().contains(&format!("{file} was damaged")),
            "{case}"
        );
        assert!(skep(node, "doctor").out.contains(&repaired), "{case}");
    }

    fn damage_each_file(&mut self) -> Vec<String> {
        let mut done = Vec::new();
        self.cluster[self.number].power_off();
        let kinds = own_files(self.node()).into_keys();
        for (kind, damage) in
            kinds.flat_map(|it| [(it.clone(), Damage::Flipped), (it, Damage::Emptied)])
        {
            // The repair of some files is their removal.
            let Some(file) = own_files(self.node()).remove(&kind) else {
                continue;
            };
            damage.apply(&file);
            self.cluster[self.number].power_on();
            self.check_repair(&file, &format!("{kind} {damage:?}"));
            skep(self.node(), "start -a exited").ok();
            self.cluster[self.number].power_off();
            done.push(kind);
        }
        done
    }
}

#[test]
fn each_file_of_a_worker_is_repaired() {
    let done = Site::start(1, 1).damage_each_file();
    for kind in ["node/key", "node/log", "files/ID", "tasks/ID/exit"] {
        assert!(done.contains(&kind.to_owned()), "{kind}: {done:?}");
    }
}

#[test]
fn each_file_of_a_manager_is_repaired() {
    let mut site = Site::start(3, 0);
    // Without its seal, the manager cannot decrypt its log.
    site.boot_without(&["node/seal", "node/seal.copy"]);
    let log = site.node().data_dir().join("consensus/log");
    site.check_repair(&log, "no seal");
    for kept in ["consensus/log.damaged", "node/seal.damaged"] {
        fs::remove_file(site.node().data_dir().join(kept)).expect(kept);
    }
    assert!(
        site.damage_each_file()
            .contains(&"consensus/log".to_owned())
    );
}

#[test]
fn a_worker_makes_a_new_seal_and_runs_its_containers_without_its_key() {
    let mut site = Site::start(1, 1);
    site.boot_without(&["node/seal", "node/seal.copy", "node/key"]);
    site.check_repair(&site.node().data_dir().join("node/seal"), "no seal");

    site.boot_without(&["node/key", "node/key.copy"]);
    site.check_containers("no key");
    let manager = &site.cluster[0];
    let node = site.node();
    let old = &site.id;
    assert!(
        node.info("{{.Swarm.Error}}")
            .contains("node/key is damaged")
    );
    assert!(skep(node, "doctor").exits(1).out.contains("damaged file"));
    skep(node, "swarm leave --force").ok();
    site.cluster.join(1, "worker").ok();
    assert!(!node.info("{{.Warnings}}").contains("damaged file"));

    // Two nodes now have one name.
    let remedy = format!("node rm {old}");
    until("doctor names the old entry", || {
        skep(manager, "doctor").out.contains(&remedy).then_some(())
    });
    // `doctor` also names an entry whose state is still unknown.
    until("the old entry is down", || {
        let state = manager.skep(&["node", "inspect", "-f", "{{.Status.State}}", old]);
        (state.ok() == "down").then_some(())
    });
    for verb in ["rm", "inspect", "promote"] {
        let refused = manager.skep(&["node", verb, node.hostname()]);
        refused.fails_with(&format!("{old} (down)"));
        refused.fails_with(&format!("{} (ready)", site.cluster.id_of(1)));
    }
    skep(manager, &remedy).ok();
}

#[test]
fn a_task_whose_record_is_lost_does_not_run_twice() {
    let mut site = Site::start(1, 0);
    let node = &mut site.cluster[0];
    let alone = node.pid_of("alone");
    let task = node.pid_of(skep(node, "ps -q --filter name=^app").ok());
    node.kill_agent();
    let log = node.data_dir().join("node/containers/log");
    Damage::Emptied.apply(&log);
    node.start_agent();
    site.check_repair(&log, "no records");
    assert_eq!(site.node().pid_of("alone"), alone);
    let command = fs::read(format!("/proc/{task}/cmdline")).unwrap_or_default();
    assert!(command.is_empty(), "the first container still runs");

    // No other manager has the Raft log, so this damage remains.
    site.boot_without(&["consensus/log"]);
    site.check_containers("no Raft log");
    let warning = format!(
        "damaged file: {}/consensus/log",
        site.node().data_dir().display()
    );
    assert!(site.node().info("{{.Warnings}}").contains(&warning));
}
