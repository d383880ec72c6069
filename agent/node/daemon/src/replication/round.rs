//! Sends one round, and records its result for the leader.

use super::pipe::Pipe;
use super::sender::Link;
use super::*;
use skep_control::engine::Contact;
use skep_control::wire::StreamKind;
use skep_executor::Frozen;
use skep_model::replication::{Fault, LinkReport, duration};
use skep_replica::{Check, Outcome, Pause, RoundError, Source};
use smol::future::{block_on, or};
use std::io;
use std::sync::atomic::Ordering::Relaxed;

/// Interval between the reports of a long round.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const DISK_ERRORS: [i32; 4] = [libc::ENOSPC, libc::EDQUOT, libc::EROFS, libc::EIO];
const DAY: Duration = Duration::from_secs(24 * 3_600);

pub(super) type Failed = (Fault, String);

/// The rounds of one link.
pub(super) struct Rounds {
    pub(super) node: Replication,
    pub(super) link: Arc<Link>,
    sources: Vec<Source>,
    /// When the latest round began and ended.
    pub(super) latest: Option<(Instant, Instant)>,
    /// The bytes that the replica has written for each volume since then.
    recent: Option<(Instant, Vec<u64>)>,
    read_only_since: Option<Synced>,
    /// The limit that the latest round had.
    pub(super) max_pause_ms: u64,
}

struct Freezer {
    executor: Executor,
    link: Arc<Link>,
    limit: Duration,
    frozen: Option<(Frozen, Instant)>,
    has_failed: bool,
}

impl Pause for Freezer {
    fn limit(&self) -> Option<Duration> {
        let primaries = self.executor.primaries();
        let mut names = self.link.volumes.keys();
        names
            .any(|name| !primaries.writers(name).is_empty())
            .then_some(self.limit)
    }

    fn freeze(&mut self) -> io::Result<Option<Instant>> {
        let names: Vec<_> = self.link.volumes.keys().cloned().collect();
        let frozen = block_on(self.executor.freeze_volumes(&names, self.limit))
            .inspect_err(|_| self.has_failed = true)
            .map_err(|it| io::Error::other(it.message))?;
        let deadline = frozen.deadline();
        self.frozen = Some((
            frozen,
            deadline
                .and_then(|it| it.checked_sub(self.limit))
                .unwrap_or_else(Instant::now),
        ));
        Ok(deadline)
    }

    fn thaw(&mut self) -> bool {
        self.frozen.take().is_some_and(|(frozen, since)| {
            let has_paused = frozen.deadline().is_some();
            let has_held = block_on(frozen.thaw());
            for report in lock(&self.link.reports).iter_mut().filter(|_| has_paused) {
                report.totals.pauses += 1;
                report.totals.last_pause_ms = millis(since.elapsed().min(self.limit));
            }
            has_held
        })
    }
}

impl Rounds {
    pub(super) fn new(node: Replication, link: Arc<Link>) -> Self {
        let primaries = &node.shared.primaries;
        let sources = link.volumes.iter().map(|(name, epoch)| {
            Source::new(
                name,
                &primaries.data_dir(name),
                &primaries.rounds_dir(name).join(link.to.as_str()),
                replica_epoch(*epoch),
            )
            .with_witnesses(&primaries.witnesses_file(name))
        });
        Self {
            sources: sources.collect(),
            node,
            link,
            latest: None,
            recent: None,
            read_only_since: None,
            max_pause_ms: 0,
        }
    }

    pub(super) fn report(&self, change: impl FnMut(&mut LinkReport)) {
        lock(&self.link.reports).iter_mut().for_each(change);
        self.node.wake();
    }

    /// Returns the replica's node, if it is up.
    pub(super) async fn contact(&mut self) -> Option<Contact> {
        let to = self.link.to.clone();
        self.node
            .shared
            .engine
            .view(move |view| view.contact(&to).filter(|_| view.is_up(&to)))
            .await
    }

    pub(super) async fn round(&mut self, check: Check) -> Result<Arc<Outcome>, Failed> {
        let began = Instant::now();
        let result = self.send(check).await;
        self.latest = Some((began, Instant::now()));
        let names = self
            .link
            .volumes
            .keys()
            .cloned()
            .collect::<Vec<_>>()
            .join(", ");
        let to = &self.link.to;
        let has_failed_before = lock(&self.link.reports)[0].fault.is_some();
        match &result {
            Err((_, error)) if self.link.is_own => {
                log::warn!("volume {names} gets no restore point on this node: {error}");
                // The round may have left a part of a replica on a disk that is nearly full.
                self.node.shared.points_changed.raise();
            }
            Err((_, error)) if !has_failed_before && !self.link.is_cancelled() => {
                log::warn!("volume {names}: the replica on node {to} lags: {error}")
            }
            Ok(_) if has_failed_before => {
                log::info!("volume {names}: the replica on node {to} is current again")
            }
            _ => {}
        }
        if let Ok(outcome) = &result {
            self.count(outcome);
            self.note_damage(outcome, check).await;
        }
        self.report(|it| {
            it.fault = result.as_ref().err().cloned();
            it.progress = None;
            it.failures = if result.is_ok() {
                0
            } else {
                it.failures.saturating_add(1)
            };
        });
        result.map(Arc::new)
    }

    async fn connect(&mut self) -> Result<Pipe> {
        if self.link.is_own {
            return self.node.connect_to_own_store(&self.link).await;
        }
        let both = self
            .contact()
            .await
            .zip(self.node.shared.endpoint.transport());
        let (contact, transport) =
            both.ok_or_else(|| Error::unavailable("its node is not reachable"))?;
        Ok(Pipe::new(
            transport.open_stream(&contact, StreamKind::Round).await?,
        ))
    }

    /// Fails if the primary's disk is read-only, which the round of an idle volume would not notice.
    async fn check_disk(&mut self) -> Result<(), Failed> {
        let primaries = self.node.shared.primaries.clone();
        let link = self.link.clone();
        let probe = move || link.volumes.keys().all(|it| primaries.is_read_only(it));
        if threads::unblock(probe).await {
            let since = *self
                .read_only_since
                .get_or_insert_with(|| synced_at(Instant::now()));
            let message = "the primary's disk is read-only: see `skep volume ps`";
            return Err((Fault::PrimaryIsReadOnly(since), message.into()));
        }
        if self.read_only_since.take().is_some() {
            // Tasks can write again, so the leader must not fail over during this round.
            self.report(|it| it.fault = None);
        }
        Ok(())
    }

    async fn send(&mut self, check: Check) -> Result<Outcome, Failed> {
        self.check_disk().await?;
        let node = self.node.clone();
        let link = self.link.clone();
        let limit_ms = self.duty().0.max_pause_ms;
        self.max_pause_ms = limit_ms;
        let cancelled = async {
            let _ = link.cancellation.1.recv().await;
            Err(Error::unavailable("the volume's nodes have changed"))
        };
        let opened = or(cancelled, async {
            Ok((node.shared.rounds.acquire().await, self.connect().await?))
        })
        .await;
        let (_permit, mut pipe) = opened.map_err(|it| (Fault::Other, it.message))?;
        *lock(&link.breaker) = Some(pipe.breaker.clone());
        let counters = [&link.progress.read, &link.progress.sent];
        counters.iter().for_each(|it| it.store(0, Relaxed));
        let mut freezer = Freezer {
            executor: node.shared.executor.clone(),
            link: link.clone(),
            limit: Duration::from_millis(limit_ms),
            frozen: None,
            has_failed: false,
        };
        let mut sources = std::mem::take(&mut self.sources);
        let shared = link.clone();
        let mut sending = threads::unblock(move || {
            let result = skep_replica::send_round(
                &mut sources,
                &mut pipe,
                &mut freezer,
                check,
                &shared.progress,
            );
            (result.map_err(|error| explain(error, &freezer)), sources)
        });
        loop {
            if let Some((result, sources)) =
                clock::with_timeout(PROGRESS_INTERVAL, &mut sending).await
            {
                self.sources = sources;
                *lock(&link.breaker) = None;
                return result;
            }
            self.report(|it| it.progress = Some(counters.map(|it| it.load(Relaxed)).into()));
        }
    }

    fn count(&mut self, outcome: &Outcome) {
        let mut reports = lock(&self.link.reports);
        for (index, (epoch, sent)) in self.link.volumes.values().zip(&outcome.volumes).enumerate() {
            let LinkReport {
                committed, totals, ..
            } = &mut reports[index];
            *committed = Some((
                Position {
                    epoch: *epoch,
                    round: sent.round,
                },
                synced_at(outcome.instant),
            ));
            totals.sent_bytes += sent.sent;
            totals.written_bytes += sent.written;
            if let Some((since, written)) = &mut self.recent {
                written[index] += sent.written;
                totals.written_bytes_per_day =
                    Some((written[index] as f64 * DAY.div_duration_f64(since.elapsed())) as u64);
            }
        }
        let (since, written) = self
            .recent
            .get_or_insert_with(|| (Instant::now(), vec![0; reports.len()]));
        // Earlier days count half as much with each day.
        if since.elapsed() > 2 * DAY {
            *since += since.elapsed() / 2;
            written.iter_mut().for_each(|it| *it /= 2);
        }
    }
}

fn explain(error: RoundError, freezer: &Freezer) -> Failed {
    match error {
        RoundError::PrimaryIsOlder { volume } => {
            let message = format!(
                "it is newer than the primary, whose disk seems to have been restored: choose the \
                 copy to keep with `skep volume promote {volume} NODE`"
            );
            (Fault::PrimaryIsOlder, message)
        }
        // The replica's errors arrive as text, so they have none of these kinds.
        RoundError::Io(error)
            if DISK_ERRORS
                .map(|it| io::Error::from_raw_os_error(it).kind())
                .contains(&error.kind()) =>
        {
            (
                Fault::PrimaryDisk,
                format!("on the primary's node: {error}"),
            )
        }
        RoundError::Io(error) if !freezer.has_failed => (Fault::Other, error.to_string()),
        _ => (
            Fault::PauseTooShort,
            format!(
                "with max-pause={}, {error}",
                duration(millis(freezer.limit))
            ),
        ),
    }
}
