//! Causes conditions, runs the commands that they print from a laptop, and sees them end.

use super::*;
use skep_tests::{Cluster, Laptop, run_with_input};

/// A fleet's owner, who has only a laptop with an admin's key.
pub(crate) struct Owner {
    pub(crate) laptop: Laptop,
    pub(crate) fleet: &'static str,
}

impl Owner {
    fn of(cluster: &Cluster) -> Self {
        skep(&cluster[0], "swarm update --worker-access none").ok();
        let laptop = Laptop::new(cluster[0].lan());
        laptop.add_key(&cluster[0], "admin");
        let owner = Self {
            laptop,
            fleet: "admin",
        };
        within(TIMEOUT, "the managers know the key", || {
            (owner.run("node ls").code == 0).then_some(())
        });
        owner
    }

    /// Answers any question with yes.
    pub(crate) fn run(&self, line: &str) -> skep_tests::CmdOutput {
        run_with_input(&mut self.laptop.command(self.fleet, line), b"y\n")
    }

    fn remedy_of(&self, kind: &str) -> Option<String> {
        std::thread::sleep(Duration::from_millis(300));
        let listed = self.run("alert ls --format {{.Kind}}:{{.Remedy}}");
        let mut lines = listed.out.lines();
        let remedy = lines.find_map(|line| line.strip_prefix(kind)?.strip_prefix(':'));
        // A list that a manager without a leader has made may lack it.
        let is_judged = listed.code == 0 && !listed.err.contains("not judged");
        remedy.or((!is_judged).then_some("")).map(str::to_owned)
    }

    /// Waits for a condition, and returns the arguments of the commands in its remedy.
    pub(crate) fn commands_for(&self, kind: &str) -> Vec<String> {
        let remedy = within(TIMEOUT, kind, || {
            self.remedy_of(kind).filter(|remedy| !remedy.is_empty())
        });
        let quoted = remedy.split('`').skip(1).step_by(2);
        let commands = quoted.filter_map(|command| command.strip_prefix("skep "));
        commands.map(str::to_owned).collect()
    }

    pub(crate) fn wait_for_end(&self, kind: &str) {
        within(TIMEOUT, &format!("{kind} ends"), || {
            self.remedy_of(kind).is_none().then_some(())
        });
    }

    /// Runs every command of a condition's remedy, with the `values` for its placeholders.
    pub(crate) fn cure(&self, kind: &str, values: &[(&str, &str)]) {
        let commands = self.commands_for(kind);
        assert!(!commands.is_empty(), "{kind} names no command");
        for mut line in commands {
            for (placeholder, value) in values {
                line = line.replace(placeholder, value);
            }
            // A demotion takes a moment, and so does a change of the leader.
            within(TIMEOUT, &line, || {
                let output = self.run(&line);
                println!("{output}");
                (output.code == 0).then_some(())
            });
        }
        self.wait_for_end(kind);
    }
}

#[test]
fn a_workers_full_disk_is_cured_from_the_laptop() {
    let mut cluster = Cluster::unjoined(2);
    cluster[1].power_off();
    cluster[1].use_disk(64);
    cluster[1].power_on();
    cluster.init();
    cluster.join(1, "worker").ok();
    cluster[1].load("busybox");
    let owner = Owner::of(&cluster);
    let disk = rustix::fs::statvfs(cluster[1].data_dir()).unwrap();
    let megabytes = ((disk.f_bavail * disk.f_frsize) >> 20) - 3;
    let fill = format!("dd if=/dev/zero of=/big bs=1M count={megabytes}");
    owner.run(&format!("--node n1 run busybox {fill}")).ok();
    owner.cure("DiskFull", &[]);
}

#[test]
fn the_conditions_of_services_and_data_are_cured_from_the_laptop() {
    let cluster = Cluster::start(1, 1);
    cluster.load("busybox");
    let owner = Owner::of(&cluster);
    let create = |flags: &str| {
        owner
            .run(&format!(
                "service create --stop-signal KILL {flags} busybox sleep 1d"
            ))
            .ok();
    };
    create(
        "-q --name moved -l skep.sticky=false --mount src=data,dst=/data --constraint node.hostname==n1",
    );
    owner.run("exec moved touch /data/order").ok();
    let elsewhere = "--constraint-rm node.hostname==n1 --constraint-add node.hostname==n0";
    owner
        .run(&format!("service update -q {elsewhere} moved"))
        .ok();
    owner.cure("DataLeftBehind", &[]);

    create("-q --name paused");
    owner
        .run("service update -d --update-order start-first --user nobody-has-it paused")
        .ok();
    owner.cure("UpdateFailed", &[]);

    create("-d --name nowhere --mode global --constraint node.labels.room==attic");
    let values = [
        ("KEY=VALUE NODE", "room=attic n1"),
        ("CONSTRAINT", "node.labels.room==attic"),
    ];
    owner.cure("ReplicasMissing", &values);

    let taken = owner.laptop.node.address();
    create(&format!("-d --name shop -p 80:80 -l skep.address={taken}"));
    owner.cure("AddressConflict", &[("ADDRESS", "10.77.0.200")]);
}

#[test]
fn an_update_that_no_node_takes_is_cured_from_the_laptop() {
    let cluster = Cluster::start(1, 0);
    cluster.load("busybox");
    let owner = Owner::of(&cluster);
    let create = "service create -q --name web --update-order start-first --stop-signal KILL";
    owner.run(&format!("{create} busybox sleep 1d")).ok();
    owner
        .run("service update -d --constraint-add node.labels.room==attic web")
        .ok();
    owner.cure("UpdateFailed", &[]);
}

#[test]
fn an_old_backup_is_cured_from_the_laptop() {
    let mut cluster = Cluster::start(1, 0);
    cluster[0].power_off();
    cluster[0].use_own_clock();
    cluster[0].power_on();
    let owner = Owner::of(&cluster);
    std::fs::write(owner.laptop.path("phrase"), "open sesame, please").unwrap();
    owner
        .run("swarm backup -o old --passphrase-file phrase")
        .ok();
    cluster[0].step_clock(9 * 24 * 3_600);
    owner.cure("BackupOverdue", &[("FILE", "new --passphrase-file phrase")]);
}

#[test]
fn lost_boards_are_cured_from_the_laptop() {
    let mut cluster = Cluster::start(2, 1);
    let owner = Owner::of(&cluster);
    owner
        .run("service create -d --name till -l skep.fence=true --replicas 0 busybox")
        .ok();
    cluster[1].power_off();
    owner.commands_for("NoQuorum");
    let listed = owner.run("alert ls");
    assert!(
        listed.out.contains("the fenced services till stop"),
        "{listed}"
    );
    owner.cure("NoQuorum", &[]);

    let steps = owner.commands_for("NodeDown");
    assert_eq!(steps, ["node rm n1", "swarm ca --rotate"]);
    let removed = within(TIMEOUT, "the node is removed", || {
        Some(owner.run(&steps[0])).filter(|removed| removed.code == 0)
    });
    assert!(removed.err.contains("skep swarm ca --rotate"), "{removed}");
    assert_eq!(owner.commands_for("KeysExposed"), steps[1..]);

    cluster[2].power_off();
    let rotation = skep_tests::Background::start(&mut owner.laptop.command("admin", &steps[1]));
    within(TIMEOUT, "the rotation names the board", || {
        rotation.output().contains("waits for n2").then_some(())
    });
    // The stalled rotation is only an effect.
    owner.cure("NodeDown", &[]);
    owner.wait_for_end("KeysExposed");
}
