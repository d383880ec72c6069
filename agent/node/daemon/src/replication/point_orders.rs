//! Does the primary's part in the leader's orders about restore points.
//!
//! Invariant: a restore replaces a volume's files only once they are in a point, or else keeps them
//! as a local volume.

use super::sync::order as order_round;
use super::*;
use skep_control::model::replication::{OrderProgress, OrderStage};
use skep_executor::StagedFiles;
use skep_replica::Check;
use std::sync::atomic::Ordering;

/// How long a release waits for a round. After that its point has the replica's last one.
const RELEASE_ROUND_WAIT: Duration = Duration::from_secs(30);
/// The same for a restore, whose tasks are stopped meanwhile.
const RESTORE_ROUND_WAIT: Duration = Duration::from_secs(120);
/// How long an order waits for the links to its volumes' replicas to start.
const LINK_WAIT: Duration = Duration::from_secs(5);
/// How long a restore waits for the containers that the leader counts as stopped.
const STOP_WAIT: Duration = Duration::from_secs(30);
/// In a volume's directory of rounds: the ID of the last order that has exchanged its files.
const RESTORED_FILE: &str = "restored";

/// The orders that this node works on, by their IDs, with the stage that each has finished.
#[derive(Default)]
pub(super) struct Runs {
    progress: BTreeMap<u64, Option<OrderProgress>>,
}

/// Returns the order's volumes whose primary this node has.
fn own_volumes(orders: &Orders, order: &PointOrder) -> Vec<String> {
    let own = order.volumes.iter().filter(|(name, epoch)| {
        let record = orders.volumes.get(*name);
        record.is_some_and(|record| record.primary == orders.node && record.epoch == **epoch)
    });
    own.map(|(name, _)| name.clone()).collect()
}

struct Run {
    node: Replication,
    key: String,
    volumes: Vec<String>,
    staged: BTreeMap<String, StagedFiles>,
}

impl Replication {
    /// Starts to work on new orders, and adds the progress of all to the notes.
    pub(super) fn start_point_orders(&self, table: &mut Table, notes: &mut StorageNotes) {
        for (key, order) in &table.orders.points {
            let volumes = own_volumes(&table.orders, order);
            if volumes.is_empty() {
                continue;
            }
            let progress = table
                .point_orders
                .progress
                .entry(order.id)
                .or_insert_with(|| {
                    let run = Run {
                        node: self.clone(),
                        key: key.clone(),
                        volumes: volumes.clone(),
                        staged: BTreeMap::new(),
                    };
                    threads::spawn(run.follow(order.id)).detach();
                    None
                });
            for name in volumes {
                notes
                    .volumes
                    .entry(name)
                    .or_default()
                    .order
                    .clone_from(progress);
            }
        }
    }
}

impl Run {
    fn order(&self) -> Option<PointOrder> {
        lock(&self.node.shared.table)
            .orders
            .points
            .get(&self.key)
            .cloned()
    }

    async fn follow(mut self, id: u64) {
        let mut finished = None;
        while let Some(order) = self.order() {
            let result = match order.stage {
                stage if finished == Some(stage) || stage == OrderStage::Stopping => {
                    smol::Timer::after(POLL).await;
                    continue;
                }
                OrderStage::Fetching => self.fetch(&order).await.map(|()| String::new()),
                _ if order.is_restore() => self.restore(&order).await,
                _ => self.add_point(&order).await.map(|()| String::new()),
            };
            finished = Some(order.stage);
            let progress = OrderProgress {
                order: id,
                stage: order.stage,
                has_failed: result.is_err(),
                message: result.unwrap_or_else(|error| error.message),
            };
            lock(&self.node.shared.table)
                .point_orders
                .progress
                .insert(id, Some(progress));
            self.node.wake();
        }
        lock(&self.node.shared.table)
            .point_orders
            .progress
            .remove(&id);
        self.node.wake();
        // Removing the old files blocks.
        threads::unblock(move || drop(self)).await;
    }

    async fn fetch(&mut self, order: &PointOrder) -> Result<()> {
        for (name, source) in &order.sources {
            if !self.volumes.contains(name) || self.staged.contains_key(name) {
                continue;
            }
            let writers = self.node.shared.primaries.writers(name);
            if let Some(writer) = writers.iter().find(|writer| !writer.is_task) {
                return Err(Error::conflict(format!(
                    "container {} uses volume {name} and belongs to no service: stop that container",
                    writer.name
                )));
            }
            let staged = self.node.fetch_point(name, source).await;
            let context = format!("cannot read point {} of volume {name}", source.point);
            self.staged.insert(
                name.clone(),
                staged.map_err(|error| error.context(context))?,
            );
        }
        Ok(())
    }

    /// Returns the links of the order's volumes. A change of the group replaces them, so a volume
    /// may be without one for a moment.
    async fn wait_for_links(&self) -> Vec<Arc<sender::Link>> {
        let began = Instant::now();
        loop {
            let mut links = lock(&self.node.shared.table).senders.clone();
            links.retain(|link| {
                let mut names = self.volumes.iter();
                !link.progress.is_cancelled.load(Ordering::Relaxed)
                    && names.any(|name| link.volumes.contains_key(name))
            });
            let has_link = |name: &String| links.iter().any(|link| link.volumes.contains_key(name));
            if self.volumes.iter().all(has_link) || began.elapsed() > LINK_WAIT {
                return links;
            }
            smol::Timer::after(POLL).await;
        }
    }

    /// Sends a round to each replica, and has it made a point. Succeeds if each volume has one.
    async fn add_point(&self, order: &PointOrder) -> Result<()> {
        let links = self.wait_for_links().await;
        let tasks = links.iter().map(|link| {
            threads::spawn(
                self.node
                    .clone()
                    .add_point_after_round(link.clone(), order.clone()),
            )
        });
        let mut lacking = BTreeSet::from_iter(&self.volumes);
        let mut failure = Error::unavailable("it has no replica");
        for (link, task) in links.iter().zip(tasks.collect::<Vec<_>>()) {
            match task.await {
                Ok(()) => lacking.retain(|name| !link.volumes.contains_key(*name)),
                Err(error) => failure = error,
            }
        }
        lacking.is_empty().then_some(()).ok_or(failure)
    }

    /// Returns how to undo it.
    async fn restore(&mut self, order: &PointOrder) -> Result<String> {
        let primaries = self.node.shared.primaries.clone();
        let marker = |name: &String| primaries.rounds_dir(name).join(RESTORED_FILE);
        // The agent has restarted, or the swarm has been restored from a backup with this order.
        let markers: Vec<_> = self.volumes.iter().map(marker).collect();
        let key = self.key.clone();
        let is_done = move |path: &std::path::PathBuf| {
            std::fs::read(path).is_ok_and(|id| id == key.as_bytes())
        };
        if threads::unblock(move || markers.iter().all(is_done)).await {
            return Ok("See `skep volume points` for the state before it.".to_owned());
        }
        self.fetch(order).await?;
        self.wait_until_unused().await?;
        let saved = self.add_point(order).await;
        if let Err(error) = &saved {
            log::warn!("no replica has a point of the state before this restore: {error}");
        }
        self.close_volumes().await;
        let node = self.node.clone();
        let staged = std::mem::take(&mut self.staged);
        let key = self.key.clone();
        let is_ordered = self.order().is_some();
        let (staged, asides) = threads::unblock(move || {
            let asides = if is_ordered {
                node.exchange(&staged, &key, saved.is_err())
            } else {
                Err(Error::conflict("the leader has given the restore up"))
            };
            (staged, asides)
        })
        .await;
        self.staged = staged;
        lock(&self.node.shared.table)
            .busy
            .retain(|name| !self.volumes.contains(name));
        Ok(match asides?.join(", ") {
            asides if asides.is_empty() => {
                format!("The state before it is point {}.", order.label.name)
            }
            asides => format!(
                "No replica could take a point, so the files before it are kept as volume {asides}."
            ),
        })
    }

    async fn wait_until_unused(&self) -> Result<()> {
        let began = Instant::now();
        for name in &self.volumes {
            while let Err(error) = self.node.shared.executor.check_unused(name) {
                if began.elapsed() > STOP_WAIT {
                    return Err(error);
                }
                smol::Timer::after(POLL).await;
            }
        }
        Ok(())
    }

    /// Ends the volumes' rounds, so that none sends a mixture of the old files and the new.
    async fn close_volumes(&self) {
        loop {
            {
                let mut table = lock(&self.node.shared.table);
                table.busy.extend(self.volumes.iter().cloned());
                let mut links = table.senders.iter();
                if !links.any(|link| {
                    self.volumes
                        .iter()
                        .any(|name| link.volumes.contains_key(name))
                }) {
                    return;
                }
            }
            self.node.wake();
            smol::Timer::after(POLL).await;
        }
    }
}

impl Replication {
    async fn add_point_after_round(self, link: Arc<sender::Link>, order: PointOrder) -> Result<()> {
        let name = link.volumes.keys().next().cloned().unwrap_or_default();
        let to = link.to.clone();
        if !self.shared.engine.view(move |view| view.is_up(&to)).await {
            return Err(Error::unavailable("the replica's node is down"));
        }
        let limit = if order.is_restore() {
            RESTORE_ROUND_WAIT
        } else {
            RELEASE_ROUND_WAIT
        };
        let links = [link.clone()];
        let copies =
            clock::with_timeout(limit, order_round(&links, &name, Check::Timestamps)).await;
        let error = match copies.flatten().and_then(|mut copies| copies.pop()) {
            Some(copy) => copy.error,
            None => Some("the round did not end in time".to_owned()),
        };
        let is_open = lock(&self.shared.table)
            .orders
            .points
            .contains_key(&order.key());
        match error {
            _ if !is_open => Err(Error::conflict("the leader no longer waits for the point")),
            Some(error) if order.is_restore() => Err(Error::unavailable(error)),
            // An earlier round is from before the release too, and better than none.
            _ => self.add_point(&link, &order.label).await,
        }
    }

    /// Returns the local volumes that have the old files, if `keeps_old` asks for them. Blocks.
    fn exchange(
        &self,
        staged: &BTreeMap<String, StagedFiles>,
        key: &str,
        keeps_old: bool,
    ) -> Result<Vec<String>> {
        let executor = &self.shared.executor;
        let mut asides = Vec::new();
        for (name, files) in staged {
            executor.exchange_files(name, files)?;
            if keeps_old {
                // Exchanged again, the volume has its old files back.
                let kept = executor.keep_exchanged(name, files);
                asides.push(kept.inspect_err(|_| drop(executor.exchange_files(name, files)))?);
            }
            let dir = self.shared.primaries.rounds_dir(name);
            std::fs::create_dir_all(&dir)?;
            disk::write(
                &dir.join(RESTORED_FILE),
                key.as_bytes(),
                disk::Durability::Synced,
            )?;
            log::info!("volume {name} has returned to a restore point");
        }
        Ok(asides)
    }
}
