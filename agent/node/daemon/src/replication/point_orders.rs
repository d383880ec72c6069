//! Does this node's part in the leader's orders for restore points.

use super::sync::order as order_round;
use super::*;
use skep_model::backup::SavedVolume;
use skep_model::replication::{OrderProgress, OrderStage, PointLabel};
use skep_replica::Check;

/// How long a release waits for a round to a replica.
const RELEASE_ROUND_WAIT: Duration = Duration::from_secs(30);
/// The same for a restore, whose tasks are stopped meanwhile.
const RESTORE_ROUND_WAIT: Duration = Duration::from_secs(120);
/// The same for a round into this node's own store, which may have to copy the whole volume.
const OWN_ROUND_WAIT: Duration = Duration::from_secs(500);
/// How long an order waits for the links to its volumes' replicas to start.
const LINK_WAIT: Duration = Duration::from_secs(5);

/// The orders that this node works on, by their IDs, with the stage that each has finished.
#[derive(Default)]
pub(super) struct Runs {
    progress: BTreeMap<u64, Option<OrderProgress>>,
}

impl Runs {
    /// Returns the sessions into which these orders may be copying.
    pub(super) fn sessions(&self) -> impl Iterator<Item = String> {
        self.progress.keys().map(|id| session_name(*id))
    }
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
    /// The data that is to get a local point.
    places: Vec<SavedVolume>,
}

impl Replication {
    /// Starts to work on new orders, and adds the progress of all to the notes.
    pub(super) fn start_point_orders(&self, table: &mut Table, notes: &mut StorageNotes) {
        for (key, order) in &table.orders.points {
            let volumes = own_volumes(&table.orders, order);
            let places = order.places.get(&table.orders.node);
            if volumes.is_empty() && places.is_none() {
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
                        places: places.cloned().unwrap_or_default(),
                    };
                    threads::spawn(run.follow(order.id)).detach();
                    None
                });
            if places.is_some() {
                notes.local_points.extend(progress.clone());
            }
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

    async fn follow(self, id: u64) {
        let mut finished = None;
        while let Some(order) = self.order() {
            let result = match order.stage {
                stage if finished == Some(stage) || stage == OrderStage::Stopping => {
                    smol::Timer::after(POLL).await;
                    continue;
                }
                _ if order.is_older_restore() => Err(Error::conflict(
                    "the leader runs an older version than this node: finish the upgrade",
                )),
                stage if !self.places.is_empty() => self.copy_places(stage).await,
                OrderStage::Preparing => self.prepare().await,
                _ => self.add_point(&order).await,
            };
            finished = Some(order.stage);
            let progress = OrderProgress {
                order: id,
                stage: order.stage,
                has_failed: result.is_err(),
                message: result.err().map(|error| error.message).unwrap_or_default(),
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
    }

    async fn copy_places(&self, stage: OrderStage) -> Result<()> {
        let node = self.node.clone();
        let session = self.key.clone();
        let places = self.places.clone();
        threads::unblock(move || {
            let staging = node.shared.executor.restore_staging();
            if stage == OrderStage::Applying {
                return staging.make_point(&session, &places);
            }
            // The point before this one gives up its room first.
            node.delete_unwanted_points();
            staging.prepare_point(&session, &places)
        })
        .await
    }

    fn is_alone(&self) -> bool {
        let table = lock(&self.node.shared.table);
        self.volumes
            .iter()
            .all(|name| table.orders.own_points.contains(name))
    }

    /// Brings this node's own replicas up to date, which get only one round a day. Other replicas are so already.
    async fn prepare(&self) -> Result<()> {
        if self.is_alone() {
            for link in self.wait_for_links(true).await {
                let name = link.volumes.keys().next().cloned().unwrap_or_default();
                // The last round reports a failure.
                clock::with_timeout(
                    OWN_ROUND_WAIT,
                    order_round(&[link], &name, Check::Timestamps),
                )
                .await;
            }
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
        let is_alone = self.is_alone();
        let added = self.add_point_through(order, is_alone).await;
        // A restore keeps the present files by a rename, which needs no room.
        if is_alone || order.precedes_restore || added.is_ok() {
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
}

impl Replication {
    async fn add_point_after_round(self, link: Arc<sender::Link>, order: PointOrder) -> Result<()> {
        let name = link.volumes.keys().next().cloned().unwrap_or_default();
        let to = link.to.clone();
        if !link.is_own && !self.shared.engine.view(move |view| view.is_up(&to)).await {
            return Err(Error::unavailable("the replica's node is down"));
        }
        let limit = if order.precedes_restore {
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
                if !order.precedes_restore {
                    let cause = format!("last round {}", order.label.cause);
                    let label = PointLabel::new(skep_executor::now(), !order.id, cause);
                    drop(self.add_point(&link, &label).await);
                }
                Err(Error::unavailable(error))
            }
        }
    }
}
