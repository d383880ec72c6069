//! Does the primary's part in the leader's orders about restore points.
//!
//! Invariant: a restore replaces a volume's files only once they are in a point, or else keeps them
//! as a local volume.

use super::sync::order as order_round;
use super::*;
use skep_executor::StagedFiles;
use skep_model::replication::{DIVERGED, OrderProgress, OrderStage, PointLabel};
use skep_replica::Check;

/// How long a release waits for a round to a replica.
const RELEASE_ROUND_WAIT: Duration = Duration::from_secs(30);
/// The same for a restore, whose tasks are stopped meanwhile.
const RESTORE_ROUND_WAIT: Duration = Duration::from_secs(120);
/// The same for a round into this node's own store, which may have to copy the whole volume.
const OWN_ROUND_WAIT: Duration = Duration::from_secs(500);
/// How long an order waits for the links to its volumes' replicas to start.
const LINK_WAIT: Duration = Duration::from_secs(5);
/// How long a restore waits for the containers that the leader counts as stopped.
const STOP_WAIT: Duration = Duration::from_secs(30);
/// In a volume's directory of rounds: the ID of the last order that has exchanged its files.
const RESTORED_FILE: &str = "restored";
/// Beside it: the ID of the last order that may have exchanged them.
const RESTORING_FILE: &str = "restoring";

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
                has_exchanged: result.is_err()
                    && self.is_marked(RESTORING_FILE).await.contains(&true),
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

    /// Returns for each volume whether this file in its directory of rounds names the order.
    async fn is_marked(&self, file: &str) -> Vec<bool> {
        let primaries = &self.node.shared.primaries;
        let paths: Vec<_> = self
            .volumes
            .iter()
            .map(|name| primaries.rounds_dir(name).join(file))
            .collect();
        let key = self.key.clone();
        let names_order = move |path| std::fs::read(path).is_ok_and(|id| id == key.as_bytes());
        threads::unblock(move || paths.into_iter().map(names_order).collect()).await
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
    async fn wait_for_links(&self, is_own: bool) -> Vec<Arc<sender::Link>> {
        let began = Instant::now();
        loop {
            let mut links = lock(&self.node.shared.table).senders.clone();
            links.retain(|link| {
                let mut names = self.volumes.iter();
                link.is_own == is_own
                    && !link.is_cancelled()
                    && names.any(|name| link.volumes.contains_key(name))
            });
            let has_link = |name: &String| links.iter().any(|link| link.volumes.contains_key(name));
            if self.volumes.iter().all(has_link) || began.elapsed() > LINK_WAIT {
                return links;
            }
            smol::Timer::after(POLL).await;
        }
    }

    /// Has a point of each volume made: on the replicas, or else on this node.
    async fn add_point(&self, order: &PointOrder) -> Result<()> {
        let table = &self.node.shared.table;
        let is_alone = self
            .volumes
            .iter()
            .all(|name| lock(table).orders.own_points.contains(name));
        let added = self.add_point_through(order, is_alone).await;
        // A restore keeps the present files by a rename, which needs no room.
        if is_alone || order.is_restore() || added.is_ok() {
            return added;
        }
        lock(table)
            .own_points_wanted
            .extend(self.volumes.iter().cloned());
        self.node.wake();
        let own = self.add_point_through(order, true).await;
        lock(table)
            .own_points_wanted
            .retain(|name| !self.volumes.contains(name));
        own.map_err(|error| {
            let remote = added.err().map(|error| error.message).unwrap_or_default();
            Error::unavailable(format!("{remote}; and on the primary's node, {error}"))
        })
    }

    /// Sends a round on each link, and has it made a point. Succeeds if each volume has one.
    async fn add_point_through(&self, order: &PointOrder, is_own: bool) -> Result<()> {
        let links = self.wait_for_links(is_own).await;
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
        // The agent has restarted, or the swarm has been restored from a backup with this order.
        if !self.is_marked(RESTORED_FILE).await.contains(&false) {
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
        let mut staged = std::mem::take(&mut self.staged);
        let key = self.key.clone();
        let is_ordered = self.order().is_some();
        let infix = if order.keeps_files {
            Some(skep_types::backup::KEPT_INFIX)
        } else {
            saved.is_err().then_some(DIVERGED)
        };
        let (staged, asides) = threads::unblock(move || {
            let asides = if is_ordered {
                node.exchange(&mut staged, &key, infix)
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
            asides if order.keeps_files => {
                format!("The files before it are kept as volume {asides}.")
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
        if !link.is_own && !self.shared.engine.view(move |view| view.is_up(&to)).await {
            return Err(Error::unavailable("the replica's node is down"));
        }
        let limit = if order.is_restore() {
            RESTORE_ROUND_WAIT
        } else if link.is_own {
            OWN_ROUND_WAIT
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
            None => self.add_point(&link, &order.label).await,
            Some(error) => {
                // An earlier round is better than nothing, but it is another instant, and so gets
                // another name.
                if !order.is_restore() {
                    let cause = format!("last round {}", order.label.cause);
                    let label = PointLabel::new(skep_executor::now(), !order.id, cause);
                    drop(self.add_point(&link, &label).await);
                }
                Err(Error::unavailable(error))
            }
        }
    }

    /// Gives all volumes their staged files, or none. With an `infix` for their names, it returns
    /// the local volumes that have the old files. Blocks.
    fn exchange(
        &self,
        staged: &mut BTreeMap<String, StagedFiles>,
        key: &str,
        infix: Option<&str>,
    ) -> Result<Vec<String>> {
        let executor = &self.shared.executor;
        let marker = |name: &str, file: &str| self.shared.primaries.rounds_dir(name).join(file);
        let mark = |name: &str, file: &str| {
            std::fs::create_dir_all(self.shared.primaries.rounds_dir(name))?;
            disk::write(
                &marker(name, file),
                key.as_bytes(),
                disk::Durability::Synced,
            )
        };
        // A power cut has interrupted an earlier try, whose exchanges cannot be undone.
        let was_begun = staged.keys().any(|name| {
            std::fs::read(marker(name, RESTORING_FILE)).is_ok_and(|id| id == key.as_bytes())
        });
        let mut exchanged = 0;
        let result = staged.iter_mut().try_for_each(|(name, files)| {
            mark(name, RESTORING_FILE)?;
            executor.exchange_files(name, files, infix)?;
            exchanged += 1;
            Ok::<_, Error>(())
        });
        if let Err(error) = result {
            for (place, (name, files)) in staged.iter_mut().enumerate() {
                if place < exchanged {
                    executor.exchange_files(name, files, None)?;
                }
                if !was_begun {
                    let _ = std::fs::remove_file(marker(name, RESTORING_FILE));
                }
            }
            return Err(error);
        }
        for name in staged.keys() {
            executor.confirm_exchange(name);
            // Without the mark, a restart of the agent only repeats the exchange.
            if let Err(error) = mark(name, RESTORED_FILE) {
                log::warn!("volume {name}: {error}");
            }
            log::info!("volume {name} has returned to a restore point");
        }
        Ok(staged
            .values()
            .filter_map(|files| files.aside.clone())
            .collect())
    }
}
