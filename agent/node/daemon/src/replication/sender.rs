//! Decides when the primaries of one group send a round to one replica.

use super::pipe::Breaker;
use super::round::{Failed, Rounds};
use super::*;
use backon::{BackoffBuilder as _, ConstantBuilder};
use skep_base::backoff;
use skep_model::replication::{
    Fault, LinkReport, Mark, Move, Options, RoundPlan, Seal, plan_rounds,
};
use skep_replica::{Check, Outcome, Progress};
use smol::future::or;
use std::sync::atomic::Ordering;

/// Interval between the rounds that compare every byte.
const VERIFY_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// The pause after a failed round. It doubles, up to the volume's interval.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(64);
/// After a round whose pause was too short, the disk rests for this many times as long as the round
/// took. That doubles too, up to `REST_MAX`.
const REST_FACTOR: u32 = 4;
/// That rest doubles with each further failure, up to this many times its first length.
const REST_GROWTH_MAX: u32 = 64;
const REST_MAX: Duration = Duration::from_secs(3_600);
/// The pauses between the three attempts at each round of a move.
const MOVE_RETRIES: ConstantBuilder = ConstantBuilder::new()
    .with_delay(BACKOFF_MIN)
    .with_max_times(2);

/// A client's order for a round.
pub(super) type Order = (Check, Sender<Result<Arc<Outcome>, Failed>>);

pub(super) struct Link {
    pub(super) to: NodeId,
    /// It leads to this node's own store of points.
    pub(super) is_own: bool,
    pub(super) volumes: BTreeMap<String, Epoch>,
    /// In the order of `volumes`.
    pub(super) reports: Mutex<Vec<LinkReport>>,
    /// One for each client that waits.
    pub(super) orders: Mutex<Vec<Order>>,
    pub(super) progress: Progress,
    pub(super) damage: Mutex<super::damage::Findings>,
    pub(super) breaker: Mutex<Option<Breaker>>,
    wake: (Sender<()>, Receiver<()>),
    /// Closed when the link is cancelled.
    pub(super) cancellation: (Sender<()>, Receiver<()>),
}

impl Link {
    pub(super) fn wake(&self) {
        let _ = self.wake.0.try_send(());
    }

    fn cancel(&self) {
        self.progress.is_cancelled.store(true, Ordering::Relaxed);
        self.cancellation.0.close();
        self.wake();
        if let Some(breaker) = &*lock(&self.breaker) {
            breaker.end("the volume's nodes have changed");
        }
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.cancellation.0.is_closed()
    }
}

impl Replication {
    /// Keeps one link for each group and replica, and adds their reports.
    pub(super) fn update_senders(&self, table: &mut Table, reports: &mut CopyReports) {
        let orders = &table.orders;
        let is_ready = |name: &str, record: &ReplicatedVolume| {
            let report = reports.get(name);
            report.is_some_and(|report| report.held.is_primary(record))
                && !table.busy.contains(name)
        };
        let mut wanted = plan_rounds(&orders.node, &orders.volumes, is_ready);
        wanted.extend(own_points::plan(table, is_ready));
        for link in &table.senders {
            if !wanted
                .iter()
                .any(|plan| plan.to == link.to && plan.volumes == link.volumes)
            {
                link.cancel();
                continue;
            }
            if link.is_own {
                continue;
            }
            for (name, report) in link.volumes.keys().zip(&*lock(&link.reports)) {
                reports
                    .entry(name.clone())
                    .or_default()
                    .links
                    .insert(link.to.clone(), report.clone());
            }
        }
        for RoundPlan { to, volumes } in wanted {
            if table
                .senders
                .iter()
                .any(|it| it.to == to && volumes.keys().any(|name| it.volumes.contains_key(name)))
            {
                continue;
            }
            let link = Arc::new(Link {
                is_own: to == table.orders.node,
                to,
                reports: Mutex::new(vec![LinkReport::default(); volumes.len()]),
                volumes,
                orders: Mutex::default(),
                progress: Progress::default(),
                damage: Mutex::default(),
                breaker: Mutex::default(),
                wake: bounded(1),
                cancellation: bounded(1),
            });
            table.senders.push(link.clone());
            threads::spawn(Rounds::new(self.clone(), link).run()).detach();
        }
    }
}

impl Rounds {
    /// Returns the group's options, and its move to this link's replica.
    pub(super) fn duty(&self) -> (Options, Option<Move>) {
        let table = lock(&self.node.shared.table);
        let records = || {
            self.link
                .volumes
                .keys()
                .filter_map(|it| table.orders.volumes.get(it))
        };
        let moving = records()
            .map(|it| it.moving.as_ref())
            .reduce(|one, other| one.filter(|_| one == other));
        (
            Options::merged(
                &records()
                    .map(|record| record.options.chosen())
                    .collect::<Vec<_>>(),
            ),
            moving.flatten().filter(|it| it.to == self.link.to).cloned(),
        )
    }

    async fn run(mut self) {
        let link = self.link.clone();
        let mut verified = Instant::now();
        let mut last_move = None;
        while !link.is_cancelled() {
            let (options, moving) = self.duty();
            if let Some(moving) = moving.filter(|it| last_move.as_ref() != Some(it)) {
                let result = self.advance(&moving).await;
                self.report(|it| it.prepared = Some((moving.id, result.clone())));
                last_move = Some(moving);
                continue;
            }
            let orders = std::mem::take(&mut *lock(&link.orders));
            if orders.is_empty()
                && !or(
                    async { link.wake.1.recv().await.is_err() },
                    self.until_due(options),
                )
                .await
            {
                continue;
            }
            let verifies = verified.elapsed() > VERIFY_INTERVAL
                || orders.iter().any(|it| it.0 == Check::Contents);
            if verifies {
                verified = Instant::now();
            }
            let result = self
                .round(if verifies {
                    Check::Contents
                } else {
                    Check::Timestamps
                })
                .await;
            for (_, reply) in orders.into_iter().filter(|_| !link.is_cancelled()) {
                let _ = reply.try_send(result.clone());
            }
        }
        lock(&self.node.shared.table)
            .senders
            .retain(|it| !Arc::ptr_eq(it, &link));
        lock(&link.orders).clear();
        if link.is_own {
            self.node.shared.points_changed.raise();
        }
        self.node.wake();
    }

    /// Waits until a round is due and the replica's node is up. Returns true.
    async fn until_due(&mut self, options: Options) -> bool {
        if self.link.is_own {
            let has_failed = lock(&self.link.reports)[0].fault.is_some();
            let interval = if has_failed {
                own_points::RETRY_DELAY
            } else {
                own_points::INTERVAL
            };
            if let Some((_, ended)) = self.latest {
                smol::Timer::at(ended + interval).await;
            }
            return true;
        }
        let interval = Duration::from_millis(options.interval_ms);
        if let Some((began, ended)) = self.latest {
            let report = lock(&self.link.reports)[0].clone();
            smol::Timer::at(match report.fault {
                Some((fault, _)) if fault.is_transient() => {
                    let max = interval.clamp(BACKOFF_MIN, BACKOFF_MAX);
                    ended + backoff::after_failures(report.failures, BACKOFF_MIN, max)
                }
                // With another limit the next round may succeed.
                Some((Fault::PauseTooShort, _)) if options.max_pause_ms != self.max_pause_ms => {
                    ended
                }
                Some((Fault::PauseTooShort, _)) => {
                    let first = (ended - began) * REST_FACTOR;
                    let rest =
                        backoff::after_failures(report.failures, first, first * REST_GROWTH_MAX);
                    ended + rest.min(REST_MAX).max(interval)
                }
                Some(_) => ended + interval,
                // Rounds that take longer than the interval leave the disk some rest.
                None => (began + interval).max(ended + interval / 4),
            })
            .await;
        }
        if self.contact().await.is_none() {
            self.report(|report| {
                // The replica's absence does not make the primary's data any newer.
                report
                    .fault
                    .take_if(|(fault, _)| *fault != Fault::PrimaryIsOlder);
                report.failures = 0;
            });
            let to = self.link.to.clone();
            self.node
                .shared
                .engine
                .wait_for(move |view| view.is_up(&to).then_some(()))
                .await;
        }
        true
    }

    /// Does the primary's part in one stage of a move.
    async fn advance(&mut self, moving: &Move) -> Result<(), String> {
        self.wait_for_writers(moving).await?;
        let check = if moving.is_stopping {
            Check::Timestamps
        } else {
            Check::Contents
        };
        let mut result = self.round(check).await;
        for pause in MOVE_RETRIES.build() {
            if matches!(result, Err((fault, _)) if fault.is_transient())
                && !self.link.is_cancelled()
            {
                smol::Timer::after(pause).await;
                result = self.round(check).await;
            }
        }
        if let Ok(outcome) = &result {
            super::damage::check_move(&self.link, outcome)?;
        }
        match result {
            // The last round needs no pause.
            Ok(_) | Err((Fault::PauseTooShort, _)) if !moving.is_stopping => Ok(()),
            Ok(outcome) => self.seal(moving.id, outcome).await.map_err(|it| it.message),
            Err((_, message)) => Err(message),
        }
    }

    async fn wait_for_writers(&mut self, moving: &Move) -> Result<(), String> {
        while !self.link.is_cancelled() && self.duty().1.is_some_and(|it| it.id == moving.id) {
            let writers: Vec<_> = self
                .link
                .volumes
                .keys()
                .flat_map(|it| self.node.shared.primaries.writers(it))
                .collect();
            if let Some(writer) = writers.iter().find(|it| !it.is_task) {
                return Err(format!(
                    "container {} uses it and belongs to no service: stop that container",
                    writer.name
                ));
            } else if writers.is_empty() || !moving.is_stopping {
                return Ok(());
            }
            smol::Timer::after(POLL).await;
        }
        Err("the move was cancelled".into())
    }

    async fn seal(&mut self, move_id: u64, outcome: Arc<Outcome>) -> Result<()> {
        let primaries = self.node.shared.primaries.clone();
        let link = self.link.clone();
        threads::unblock(move || {
            link.volumes
                .iter()
                .zip(&outcome.volumes)
                .try_for_each(|((name, epoch), sent)| {
                    let mark = Mark {
                        epoch: *epoch,
                        seal: Some(Seal {
                            move_id,
                            round: sent.round,
                        }),
                    };
                    primaries.mark(name, mark, &BTreeMap::new())
                })
        })
        .await
    }
}
