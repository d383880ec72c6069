//! The faults. Each begins in a settled swarm, and ends with all nodes switched on and connected.

use super::ledger::now;
use super::swarm::{COLD_BYTES, COLD_FILE, NODES, PATIENCE, Status, Swarm, VOLUME};
use skep_tests::generated::Random;
use skep_tests::{Client, Node, within};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

/// The longest wait for a round that a fault can interrupt.
const ROUND_WAIT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outage {
    PowerCut,
    Partition,
    KilledAgent,
}

impl Outage {
    fn begin(self, node: &mut Node) {
        match self {
            Self::PowerCut => node.pull_plug(),
            Self::Partition => node.disconnect(),
            Self::KilledAgent => node.kill_agent(),
        }
    }

    fn end(self, node: &mut Node) {
        match self {
            Self::PowerCut => node.power_on(),
            Self::Partition => node.reconnect(),
            Self::KilledAgent => node.start_agent(),
        }
    }

    fn pass(self, node: &mut Node, random: &mut Random) {
        self.begin(node);
        sleep_up_to(4000, random);
        self.end(node);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Failover(Outage),
    Promotion(Outage),
    /// The replica loses power with the primary, so no later round can repair it.
    PromotionAfterBlackout,
    PrimaryReturns(Outage),
    ReplicaReturns(Outage),
    Move,
    Drain,
    InterruptedMove(Outage),
    /// The primary's node shuts down, and is replaced.
    Shutdown,
    HungCard,
    RottenPrimary,
    RottenReplica,
    Restore,
}

impl Fault {
    pub(super) fn choose(is_auto: bool, random: &mut Random) -> Self {
        use Outage::*;
        let outage = random.pick(&[PowerCut, PowerCut, Partition, KilledAgent]);
        match random.below(32) {
            24 | 25 => return Self::Shutdown,
            26 => return Self::HungCard,
            27 => return Self::RottenPrimary,
            28 => return Self::RottenReplica,
            29.. => return Self::Restore,
            _ => {}
        }
        match random.below(12) {
            0 => Self::Move,
            1 => Self::Drain,
            2 | 3 => Self::ReplicaReturns(outage),
            // A primary that is to return would race with the failover.
            4 if is_auto => Self::Move,
            _ if is_auto => Self::Failover(outage),
            4 => Self::PrimaryReturns(outage),
            5 | 6 => Self::InterruptedMove(outage),
            7 | 8 => Self::PromotionAfterBlackout,
            _ => Self::Promotion(outage),
        }
    }

    /// If it promotes a replica, returns the time up to which that was reported to have all writes.
    /// For a restore, that is the time of its point.
    pub(super) fn inject(
        self,
        swarm: &mut Swarm,
        before: &Status,
        random: &mut Random,
    ) -> Option<f64> {
        let primary = before.copies[0].node;
        let replica = before.copies[1 + random.below(before.copies.len() - 1)].node;
        swarm.via = (0..NODES)
            .find(|it| ![primary, replica].contains(it))
            .unwrap();
        let target = random.pick(&[replica, swarm.via]);
        let move_to = |node: usize| format!("volume move {VOLUME} n{node}");
        let mut claims = Claims {
            primary,
            synced: [None; NODES],
        };
        claims.note(before);
        sleep_up_to(1500, random);
        swarm.status().inspect(|it| claims.note(it));
        wait_for_round(&swarm.cluster[replica]);
        sleep_up_to(random.pick(&[10, 100, 1000]), random);
        match self {
            Self::Failover(outage) | Self::Promotion(outage) => {
                outage.begin(&mut swarm.cluster[primary]);
                let end = |node: &mut Node| outage.end(node);
                return Some(replace_primary(swarm, claims, replica, end));
            }
            Self::PromotionAfterBlackout => {
                scope(|scope| {
                    for node in swarm.cluster.nodes_mut([replica, primary]) {
                        scope.spawn(|| node.pull_plug());
                    }
                });
                swarm.cluster[replica].power_on();
                return Some(replace_primary(swarm, claims, replica, Node::power_on));
            }
            Self::Shutdown => {
                swarm.cluster[primary].stop_agent();
                let stopped = now();
                swarm.cluster[primary].pull_plug();
                replace_primary(swarm, claims, replica, Node::power_on);
                // No row from before the shutdown may be lost. With manual failover, the old primary
                // writes others between its boot and the news of the promotion.
                return Some(stopped + super::REPORT_DELAY);
            }
            Self::HungCard => return replace_hung_primary(swarm, claims, replica),
            Self::RottenPrimary => {
                let node = &swarm.cluster[primary];
                node.rot_file(
                    &node
                        .data_dir()
                        .join(format!("volumes/{VOLUME}/_data/{COLD_FILE}")),
                );
                swarm.verify_fails_with(&format!("has damaged [\"{COLD_FILE}\"]"));
                swarm.retry(&move_to(replica));
                swarm.check_cold_file(replica);
            }
            Self::RottenReplica => {
                let node = &swarm.cluster[replica];
                let dir = node
                    .data_dir()
                    .join(format!("volumes/.replication/replicas/{VOLUME}/files"));
                let mut files = std::fs::read_dir(dir).unwrap().flatten();
                let cold = files.find(|file| {
                    file.metadata()
                        .is_ok_and(|found| found.len() == COLD_BYTES as u64)
                });
                node.rot_file(&cold.unwrap().path());
                swarm.verify_fails_with(&format!("[\"{COLD_FILE}\"], and now matches"));
            }
            Self::Restore => return Some(release_and_restore(swarm, primary)),
            Self::PrimaryReturns(outage) => outage.pass(&mut swarm.cluster[primary], random),
            Self::ReplicaReturns(outage) => outage.pass(&mut swarm.cluster[replica], random),
            Self::Move => swarm.retry(&move_to(target)),
            Self::Drain => {
                swarm.retry(&format!("node update --availability drain n{primary}"));
                claims.watch(swarm, "the drain moves the volume", |it| {
                    it.copies[0].node != primary
                });
                swarm.retry(&format!("node update --availability active n{primary}"));
            }
            Self::InterruptedMove(outage) => {
                let command = move_to(replica);
                let mut client = swarm.cluster[swarm.via]
                    .spawn_client(Client::Skep, &command.split(' ').collect::<Vec<_>>());
                let stage = random.pick(&["copying", "stopping", "stopping"]);
                within(PATIENCE, "the move is under way", || {
                    (client.has_exited() || client.output().contains(stage)).then_some(())
                });
                sleep_up_to(400, random);
                outage.pass(&mut swarm.cluster[random.pick(&[primary, replica])], random);
                within(PATIENCE, "the move ends", || {
                    client.has_exited().then_some(())
                });
            }
        }
        None
    }
}

/// The best that the leader has said of each replica of one primary.
struct Claims {
    primary: usize,
    synced: [Option<f64>; NODES],
}

impl Claims {
    fn note(&mut self, status: &Status) {
        for copy in &status.copies[1..] {
            if status.copies[0].node == self.primary && copy.synced > self.synced[copy.node] {
                self.synced[copy.node] = copy.synced;
            }
        }
    }

    /// Notes the leader's answers until one `is_awaited`, and returns its primary.
    fn watch(&mut self, swarm: &Swarm, what: &str, is_awaited: impl Fn(&Status) -> bool) -> usize {
        within(PATIENCE, what, || {
            sleep(Duration::from_millis(250));
            let status = swarm.status()?;
            self.note(&status);
            is_awaited(&status).then_some(status.copies[0].node)
        })
    }
}

/// Gets the databases running on a replica, and then ends the primary's outage.
fn replace_primary(
    swarm: &mut Swarm,
    mut claims: Claims,
    replica: usize,
    end_outage: impl FnOnce(&mut Node),
) -> f64 {
    let old = claims.primary;
    let began = now();
    if !swarm.setup.is_auto {
        claims.watch(swarm, "the primary is down, and the replica up", |status| {
            let mut complete = status
                .copies
                .iter()
                .filter(|it| it.state == "Ready" || it.state == "Lagging");
            status.copies[0].state == "Down" && complete.any(|it| it.node == replica)
        });
        swarm.retry(&format!("volume promote --force {VOLUME} n{replica}"));
    }
    let new = claims.watch(swarm, "a replica is promoted", |it| {
        it.copies[0].node != old
    });
    within(PATIENCE, "the databases write to the promoted copy", || {
        swarm.writers(new, began)
    });
    end_outage(&mut swarm.cluster[old]);
    swarm.remove_diverged(old);
    claims.synced[new].expect("the promoted copy had a reported lag")
}

fn replace_hung_primary(swarm: &mut Swarm, mut claims: Claims, replica: usize) -> Option<f64> {
    let primary = claims.primary;
    let hung = swarm.cluster[primary].hang_disk();
    // Its rounds found the volume idle meanwhile, which is no claim about lost rows.
    let synced = claims.synced;
    if !swarm.setup.is_auto {
        within(PATIENCE, "the leader knows of the hang", || {
            sleep(Duration::from_secs(1));
            let listed = swarm.skep("volume ps");
            listed.err.contains("writes hang").then_some(())
        });
        swarm.retry(&format!("volume promote --force {VOLUME} n{replica}"));
    }
    let new = claims.watch(swarm, "a replica is promoted", |it| {
        it.copies[0].node != primary
    });
    let began = now();
    within(PATIENCE, "the databases write", || {
        swarm.writers(new, began)
    });
    drop(hung);
    swarm.remove_diverged(primary);
    synced[new]
}

/// Returns the time before which the restored point has all rows.
fn release_and_restore(swarm: &mut Swarm, primary: usize) -> f64 {
    let released = now();
    swarm.deploy(&released.to_string());
    // Both databases commit rows in the new release, which the restore then takes back.
    within(PATIENCE, "the release runs", || {
        sleep(Duration::from_millis(250));
        let writers = swarm.writers(primary, released)?;
        let mut runs = swarm.ledgers.iter().zip(&writers);
        runs.all(|(ledger, run)| ledger.started(run) > released)
            .then_some(())
    });
    swarm.retry("stack rollback --with-data --force --detach db");
    released
}

/// Returns when a replica's disk is written, which mostly means that it takes a round.
fn wait_for_round(replica: &Node) {
    let began = Instant::now();
    let written = replica.disk_written_bytes();
    while replica.disk_written_bytes() == written && began.elapsed() < ROUND_WAIT {
        sleep(Duration::from_millis(2));
    }
}

fn sleep_up_to(milliseconds: usize, random: &mut Random) {
    sleep(Duration::from_millis(random.below(milliseconds) as u64));
}
