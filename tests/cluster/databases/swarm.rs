//! Three managers that run both databases, and what they report about the copies.

use super::ledger::{Ledger, now};
use serde_json::{Value, json};
use skep_tests::{Client, Cluster, CmdOutput, run_with_timeout, within};
use std::fs;
use std::time::Duration;

pub(super) const NODES: usize = 3;
/// Both databases are on it. It shares its rounds with `db_wal`, which has PostgreSQL's WAL.
pub(super) const VOLUME: &str = "db_data";
/// Covers a failover and a new copy on a busy machine.
pub(super) const PATIENCE: Duration = Duration::from_secs(180);
/// `volume verify` reads every restore point, and each promotion adds some.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
/// No database writes it, so a change of its content is damage.
pub(super) const COLD_FILE: &str = "photo";
pub(super) const COLD_BYTES: usize = 1_000_003;
const DISK_MEGABYTES: u64 = 900;
const LOG_LINES_SHOWN: usize = 30;

#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub(super) copies: usize,
    pub(super) is_auto: bool,
    /// SQLite's journal mode.
    pub(super) journal: &'static str,
}

pub(super) struct Swarm {
    pub(super) cluster: Cluster,
    pub(super) setup: Setup,
    pub(super) ledgers: [Ledger; 2],
    /// The node that takes the commands.
    pub(super) via: usize,
    /// These may be from before the databases existed.
    first_points: Vec<String>,
}

/// One answer of the leader.
pub(super) struct Status {
    /// The primary is first.
    pub(super) copies: Vec<VolumeCopy>,
    /// Tasks can start, and no move is under way.
    is_steady: bool,
}

pub(super) struct VolumeCopy {
    pub(super) node: usize,
    pub(super) state: String,
    /// By its reported lag, it has all that was written before this time.
    pub(super) synced: Option<f64>,
}

impl Swarm {
    pub(super) fn start(setup: Setup) -> Self {
        let mut cluster = Cluster::start_on_disks(NODES, DISK_MEGABYTES);
        for node in 0..NODES {
            // Without systemd, this makes the agent's exit a shutdown.
            cluster[node].set_flags(&["--drain-on-exit"]);
        }
        cluster.on_all(|node| {
            node.kill_agent();
            node.start_agent();
        });
        cluster.leader();
        cluster.load("sql");
        let dir = cluster[0].dir().join("ledger");
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("writer.sh"), include_str!("writer.sh")).unwrap();
        let ledgers = ["postgres", "sqlite"].map(|name| Ledger::create(&dir, name));
        let mut swarm = Self {
            cluster,
            setup,
            ledgers,
            via: 0,
            first_points: Vec::new(),
        };
        swarm.deploy("first");
        let (status, _) = swarm.settle();
        fs::write(swarm.cold_file(status.copies[0].node), vec![7; COLD_BYTES]).unwrap();
        // A copy from the middle of `initdb` is no database.
        swarm.retry(&format!("volume sync {VOLUME}"));
        swarm.first_points = swarm.points();
        swarm
    }

    pub(super) fn deploy(&self, release: &str) {
        let setup = self.setup;
        let ledger = format!("{}/ledger:/ledger", self.cluster[0].dir().display());
        let service = |name: &str, volumes: &[&str]| {
            json!({
                "image": "sql:sample",
                "command": ["sh", "/ledger/writer.sh", name],
                "environment": {"NODE": "{{.Node.Hostname}}", "JOURNAL": setup.journal, "RELEASE": release},
                "volumes": volumes,
                "deploy": {
                    "labels": {"skep.reschedule-after": "10s"},
                    "restart_policy": {"delay": "0s"},
                },
            })
        };
        let failover = if setup.is_auto { "auto" } else { "manual" };
        let volume = json!({"driver": "replicated", "driver_opts": {
            "copies": setup.copies, "failover": failover, "interval": "1s", "max-pause": "5s",
        }});
        let stack = json!({
            "services": {
                "postgres": service("postgres", &["data:/data", "wal:/wal", &ledger]),
                "sqlite": service("sqlite", &["data:/data", &ledger]),
            },
            "volumes": {"data": volume, "wal": volume},
        });
        let deploy = ["stack", "deploy", "-d", "-c", "-", "db"];
        self.cluster[self.via]
            .client_with_input(Client::Skep, &deploy, stack.to_string().as_bytes())
            .ok();
    }

    fn cold_file(&self, node: usize) -> std::path::PathBuf {
        self.cluster[node]
            .data_dir()
            .join(format!("volumes/{VOLUME}/_data/{COLD_FILE}"))
    }

    pub(super) fn check_cold_file(&self, node: usize) {
        assert!(fs::read(self.cold_file(node)).unwrap() == vec![7; COLD_BYTES]);
    }

    pub(super) fn verify_fails_with(&self, text: &str) {
        self.skep(&format!("volume verify {VOLUME}"))
            .fails_with(text);
    }

    /// Returns the points that both volumes have.
    pub(super) fn points(&self) -> Vec<String> {
        let of_wal = self.skep("volume points -q db_wal");
        let all = self.skep(&format!("volume points -q {VOLUME}"));
        let both = all
            .ok()
            .lines()
            .filter(|point| of_wal.lines().contains(point));
        both.map(str::to_owned).collect()
    }

    /// Starts both databases on each point, where they run their own checks. Returns how many.
    pub(super) fn check_points(&mut self) -> usize {
        let mut points = self.points();
        points.retain(|point| !self.first_points.contains(point));
        let node = &self.cluster[self.via];
        let dir = node.dir().join("points");
        let ledger = dir.join("ledger");
        let mut checked = 0;
        'points: for point in &points {
            for (volume, path) in [(VOLUME, "data"), ("db_wal", "wal")] {
                fs::create_dir_all(dir.join(path)).unwrap();
                let tar = dir.join("tar").display().to_string();
                let export = self.skep(&format!("volume export --at {point} -o {tar} {volume}"));
                // The databases still write, and old points give way on these small disks.
                if export.code != 0 && !self.points().contains(point) {
                    fs::remove_dir_all(&dir).unwrap();
                    continue 'points;
                }
                export.ok();
                node.run(&[
                    "tar",
                    "-xpf",
                    &tar,
                    "--numeric-owner",
                    "-C",
                    &dir.join(path).display().to_string(),
                ])
                .ok();
            }
            fs::create_dir(&ledger).unwrap();
            let mounts = ["data", "wal", "ledger"]
                .map(|path| format!("-v {}/{path}:/{path}", dir.display()))
                .join(" ");
            fs::write(ledger.join("writer.sh"), include_str!("writer.sh")).unwrap();
            for name in ["postgres", "sqlite"] {
                Ledger::create(&ledger, name);
                // With an earlier start in the ledger, the writer creates no database.
                fs::write(ledger.join(name), " found\n").unwrap();
                let check = self.skep(&format!(
                    "run --rm --network none -e NODE=check -e CHECKS_ONLY=1 {mounts} sql:sample sh \
                     /ledger/writer.sh {name}"
                ));
                let noted = fs::read_to_string(ledger.join(name)).unwrap();
                assert!(
                    check.code == 0
                        && !noted.contains("failed")
                        && noted.matches(" found").count() == 2,
                    "{point}: {noted}\n{}\n{}\n{}",
                    fs::read_to_string(ledger.join(format!("{name}.log"))).unwrap_or_default(),
                    self.skep(&format!("volume points {VOLUME}")),
                    self.skep("volume points db_wal")
                );
            }
            fs::remove_dir_all(&dir).unwrap();
            checked += 1;
        }
        checked
    }

    pub(super) fn skep(&self, command: &str) -> CmdOutput {
        let mut client = self.cluster[self.via].client_command(Client::Skep);
        run_with_timeout(COMMAND_TIMEOUT, client.args(command.split(' ')))
    }

    /// Repeats a command that may meet an election, or a node that is not back yet.
    pub(super) fn retry(&self, command: &str) {
        within(PATIENCE, command, || {
            let output = self.skep(command);
            assert!(!output.err.contains("differed"), "{output}");
            if output.code != 0 {
                eprintln!("repeating `{command}`: {}", output.err.trim());
            }
            (output.code == 0).then_some(())
        });
    }

    /// Returns `None` while there is no leader.
    pub(super) fn status(&self) -> Option<Status> {
        let asked = now();
        let path = format!("/skep/v1/replicated-volumes?name={VOLUME}");
        let reply = self.cluster[self.via].api("GET", &path, None).json;
        let volume = &reply["Volumes"][0];
        let copy = |copy: &Value| {
            Some(VolumeCopy {
                node: self.cluster.number_of(copy["Hostname"].as_str()?)?,
                state: copy["State"].as_str()?.to_owned(),
                synced: copy["LagMs"].as_f64().map(|lag| asked - lag / 1e3),
            })
        };
        Some(Status {
            copies: volume["Copies"]
                .as_array()?
                .iter()
                .map(copy)
                .collect::<Option<_>>()?,
            is_steady: volume["Unavailable"].is_null() && volume["MovingTo"].is_null(),
        })
    }

    /// Returns the runs of both databases on `node`, if they have committed after `time`.
    pub(super) fn writers(&mut self, node: usize, time: f64) -> Option<[String; 2]> {
        self.ledgers.iter_mut().for_each(Ledger::update);
        let writer = |it: &Ledger| it.writer(self.cluster[node].hostname(), time);
        Some([writer(&self.ledgers[0])?, writer(&self.ledgers[1])?])
    }

    /// Waits until all nodes are up, both databases commit, and each replica has had a new round.
    pub(super) fn settle(&mut self) -> (Status, [String; 2]) {
        let began = now();
        within(
            PATIENCE,
            "the databases write and the copies are ready",
            || {
                std::thread::sleep(Duration::from_millis(250));
                let status = self.status()?;
                let writers = self.writers(status.copies[0].node, began)?;
                let is_settled = status.is_steady
                    && status.copies.len() == self.setup.copies
                    && status.copies.iter().all(|it| it.state == "Ready")
                    && status.copies[1..].iter().all(|it| it.synced > Some(began))
                    && self.has_all_managers();
                is_settled.then_some((status, writers))
            },
        )
    }

    fn has_all_managers(&self) -> bool {
        let listed = self
            .skep("node ls --format {{.Status}}:{{.ManagerStatus}}")
            .out;
        let is_up = |line: &&str| ["Ready:Leader", "Ready:Reachable"].contains(line);
        listed.lines().filter(is_up).count() == NODES
    }

    /// Waits until a former primary has given both volumes up, and removes what it has kept aside.
    pub(super) fn remove_diverged(&self, node: usize) {
        let node = &self.cluster[node];
        within(PATIENCE, "the old primary gives its volumes up", || {
            std::thread::sleep(Duration::from_millis(250));
            let mut dirs = [VOLUME, "db_wal"]
                .into_iter()
                .map(|name| node.data_dir().join("volumes").join(name));
            dirs.all(|dir| !dir.exists()).then_some(())
        });
        for name in node
            .skep(&["volume", "ls", "-q", "--filter", "name=diverged"])
            .lines()
        {
            node.skep(&["volume", "rm", name]).ok();
        }
    }
}

impl Drop for Swarm {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for command in ["node ls", "volume ps", "stack ps --no-trunc db"] {
            eprintln!("{}", self.skep(command));
        }
        for Ledger { name, .. } in &self.ledgers {
            let path = self.cluster[0].dir().join(format!("ledger/{name}.log"));
            let log = fs::read_to_string(path).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            let tail = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
            eprintln!("-- the end of {name}'s log\n{}", tail.join("\n"));
        }
    }
}
