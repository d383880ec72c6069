//! This node's restore points: their upkeep, their list, and their export.

use super::*;
use skep_backend::{ExportItem, ExportStream};
use skep_model::replication::RestorePoint;
use skep_replica::PointReader;
use skep_types::replication::PointCheck;
use skep_types::system::CopyUsage;
use smol::future::block_on;
use std::io::{self, Write};

/// How often points expire and give way on a node that has any.
const TEND_INTERVAL: Duration = Duration::from_secs(300);
/// How long an export of a replica waits for a round that is under way.
const ROUND_WAIT: Duration = Duration::from_secs(600);
/// A client that reads nothing for this long loses its export.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The most exports of replicas and points at a time. Each has a thread and an index.
const EXPORTS_MAX: usize = 4;

struct ExportWriter {
    items: Sender<Result<ExportItem>>,
}

impl ExportWriter {
    fn send(&self, item: Result<ExportItem>) -> io::Result<()> {
        match block_on(clock::with_timeout(STALL_TIMEOUT, self.items.send(item))) {
            Some(Ok(())) => Ok(()),
            _ => Err(io::Error::other("the client has stopped reading")),
        }
    }

    fn report(&self, status: &'static str, total: u64) -> io::Result<()> {
        self.send(Ok(ExportItem::Progress {
            status,
            current: 0,
            total,
        }))
    }
}

impl Write for ExportWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.send(Ok(ExportItem::Data(bytes.to_vec())))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Replication {
    /// Applies the times for which the `new` orders keep points.
    pub(super) fn set_keep(&self, old: &Orders, new: &Orders) {
        let lineages = |orders: &Orders| {
            let records = orders.volumes.iter();
            records
                .map(|(name, record)| (name.clone(), record.epoch.volume))
                .collect::<BTreeMap<_, _>>()
        };
        if old.keep_ms != new.keep_ms
            || old.own_points != new.own_points
            || lineages(old) != lineages(new)
        {
            for store in self.stores() {
                store.set_lineages(lineages(new));
                store.set_keep(new.keep_ms.clone());
            }
            self.shared.points_changed.raise();
        }
    }

    pub(super) async fn tend_points(self) {
        loop {
            // A round can make a volume's first point at any time.
            let has_volumes = !lock(&self.shared.table).orders.volumes.is_empty();
            let has_own_replica = self.own_store().is_ok_and(|store| !store.list().is_empty());
            let has_any = has_volumes || has_own_replica || !self.point_counts().is_empty();
            if has_any {
                let this = self.clone();
                let tended = threads::unblock(move || {
                    this.stores().try_for_each(Store::tend_points)?;
                    this.tend_own_replicas()?;
                    // Releasing a replica may have left points that are not to be kept.
                    Ok::<_, Error>(this.own_store()?.tend_points()?)
                });
                if let Err(error) = tended.await {
                    log::warn!("cannot update this node's restore points: {error}");
                }
                self.wake();
            }
            let changed = self.shared.points_changed.wait();
            if has_any {
                clock::with_timeout(TEND_INTERVAL, changed).await;
            } else {
                changed.await
            }
        }
    }

    /// Returns true if this node has a complete replica of the volume, or points of it.
    pub(crate) fn has_replica(&self, name: &str) -> bool {
        let is_complete = |store: &Store| store.list().get(name).is_some_and(Option::is_some);
        self.store().is_ok_and(is_complete) || self.point_counts().contains_key(name)
    }

    pub(crate) async fn points(&self, name: &str) -> Result<Vec<RestorePoint>> {
        let this = self.clone();
        let name = name.to_owned();
        threads::unblock(move || {
            let mut points = this.store()?.points(&name)?;
            let own = this.own_store()?.points(&name)?;
            // Each store has the true order of its own points, which a step of the clock does not change.
            let is_mixed = !points.is_empty() && !own.is_empty();
            points.extend(own);
            points.sort_by_key(|point| is_mixed.then_some((point.epoch, point.changed_at)));
            Ok(points)
        })
        .await
    }

    pub(crate) async fn copy_usage(&self) -> Result<Vec<CopyUsage>> {
        let this = self.clone();
        threads::unblock(move || {
            let mut all: BTreeMap<String, CopyUsage> = BTreeMap::new();
            for store in this.stores() {
                for (name, bytes) in store.point_bytes()? {
                    all.entry(name).or_default().point_bytes += bytes;
                }
            }
            // The copy beside a primary serves only its points.
            if let Ok(store) = this.own_store() {
                for (name, bytes) in store.replica_bytes()? {
                    all.entry(name).or_default().point_bytes += bytes;
                }
            }
            if let Ok(store) = this.store() {
                for (name, bytes) in store.replica_bytes()? {
                    all.entry(name).or_default().replica_bytes = Some(bytes);
                }
            }
            let counts = this.point_counts();
            let usages = all.into_iter().map(|(volume, usage)| CopyUsage {
                points: counts.get(&volume).copied().unwrap_or(0),
                volume,
                ..usage
            });
            Ok(usages.collect())
        })
        .await
    }

    pub(crate) async fn verify_points(&self, name: &str) -> Result<PointCheck> {
        let this = self.clone();
        let name = name.to_owned();
        threads::unblock(move || {
            let mut check = PointCheck::default();
            for store in this.stores() {
                for (point, damage) in store.verify_points(&name)? {
                    match damage {
                        None => check.intact += 1,
                        Some(error) => check
                            .failures
                            .push(format!("restore point {point} is damaged: {error}")),
                    }
                }
            }
            Ok(check)
        })
        .await
    }

    /// Opens a point in whichever store has it. Blocks.
    pub(super) fn open_point(&self, volume: &str, point: &str) -> Result<PointReader<'_>> {
        match self.store()?.open_point(volume, point) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Ok(self.own_store()?.open_point(volume, point)?)
            }
            opened => Ok(opened?),
        }
    }

    /// Streams a point as a tar, or without one the replica's last round.
    pub(crate) fn export(&self, name: &str, point: Option<&str>) -> Result<ExportStream> {
        static EXPORTS: Semaphore = Semaphore::new(EXPORTS_MAX);
        let permit = EXPORTS.try_acquire().ok_or_else(|| {
            Error::conflict(format!(
                "the node already exports {EXPORTS_MAX} replicas: try again later"
            ))
        })?;
        let this = self.clone();
        let name = name.to_owned();
        let point = point.map(str::to_owned);
        let (items, stream) = bounded(2);
        threads::unblock(move || {
            let mut writer = ExportWriter { items };
            let result = this.write_export(&name, point.as_deref(), &mut writer);
            drop(permit);
            this.shared.points_changed.raise();
            let paused = Duration::ZERO;
            // The client may be gone.
            let _ = writer.send(result.map(|()| ExportItem::Done { paused }));
        })
        .detach();
        Ok(Box::pin(stream))
    }

    /// Blocks.
    fn write_export(
        &self,
        name: &str,
        point: Option<&str>,
        writer: &mut ExportWriter,
    ) -> Result<()> {
        let store = self.store()?;
        writer.report("Waiting for the replica's round", 0)?;
        let mut reader = match point {
            Some(point) => self.open_point(name, point)?,
            None => store.open_replica(name, Instant::now() + ROUND_WAIT)?,
        };
        writer.report("Sending", reader.bytes())?;
        Ok(reader.write_tar(writer)?)
    }
}
