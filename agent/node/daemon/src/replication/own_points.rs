//! Restore points on the primary's own disk, for a volume of which no other node can keep any.
//!
//! The node sends rounds to itself, into a store of its own: one each day, and one for each order.
//! The node does not report that replica to the leader, because it would not outlast the card.
//!
//! Invariant: that replica never takes the space that the application needs.

use super::pipe::Pipe;
use super::sender::Link;
use super::*;
use skep_model::replication::{RoundPlan, plan_rounds};

/// The time between two rounds.
pub(super) const INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// The time until a failed round is tried again.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(600);

fn is_wanted(table: &Table, name: &str) -> bool {
    table.orders.own_points.contains(name) || table.own_points_wanted.contains(name)
}

/// Returns the rounds that this node is to send to itself.
pub(super) fn plan(
    table: &Table,
    is_ready: impl Fn(&str, &ReplicatedVolume) -> bool,
) -> Vec<RoundPlan> {
    let own = &table.orders.node;
    let wanted = table
        .orders
        .volumes
        .iter()
        .filter(|(name, _)| is_wanted(table, name));
    let records = wanted.map(|(name, record)| {
        let record = ReplicatedVolume {
            replicas: BTreeSet::from([own.clone()]),
            ..record.clone()
        };
        (name.clone(), record)
    });
    plan_rounds(own, &records.collect(), is_ready)
}

pub(super) fn note(table: &Table, notes: &mut StorageNotes) {
    for link in table
        .senders
        .iter()
        .filter(|link| link.is_own && !link.is_cancelled())
    {
        for (name, report) in link.volumes.keys().zip(&*lock(&link.reports)) {
            if let Some((_, error)) = &report.fault {
                notes
                    .volumes
                    .entry(name.clone())
                    .or_default()
                    .own_points_error = Some(error.clone());
            }
        }
    }
}

impl Replication {
    pub(super) fn own_store(&self) -> Result<&Store> {
        let opened = self.shared.own_store.get();
        opened
            .ok_or_else(|| Error::internal("this node cannot open its restore points: see its log"))
    }

    /// Returns the stream of a round that this node takes itself.
    pub(super) async fn connect_to_own_store(&self, link: &Arc<Link>) -> Result<Pipe> {
        let this = self.clone();
        let volumes = link.volumes.clone();
        threads::unblock(move || this.make_way(&volumes)).await?;
        let (sending, receiving) = smol::net::unix::UnixStream::pair()?;
        let mut pipe = Pipe::new(receiving);
        let this = self.clone();
        threads::unblock(move || {
            // The sender reports a failure.
            if let Ok(store) = this.own_store() {
                drop(store.receive_round(&mut pipe, &|_, _| Ok(())));
            }
            this.wake();
        })
        .detach();
        Ok(Pipe::new(sending))
    }

    /// Removes the replicas of earlier volumes with these names, and checks that new ones fit. Blocks.
    fn make_way(&self, volumes: &BTreeMap<String, Epoch>) -> Result<()> {
        let store = self.own_store()?;
        let replicas = store.list();
        let mut bytes = 0;
        for (name, epoch) in volumes {
            let held = replicas
                .get(name)
                .copied()
                .flatten()
                .map(|held| position(held).epoch);
            if !held.is_some_and(|held| held == *epoch || epoch.is_after(held)) {
                // The points of a volume that is gone expire with its lineage.
                store.release(name)?;
                bytes += self.shared.primaries.size(name);
            }
        }
        if store.has_room_for_points(bytes)? {
            return Ok(());
        }
        let first_copy = match bytes {
            0 => String::new(),
            _ => format!("{} MB and ", bytes.div_ceil(1_000_000)),
        };
        Err(Error::internal(format!(
            "the disk has no room for restore points, which need {first_copy}a tenth of the disk or 1 GiB \
             free: free space, or set keep to 0"
        )))
    }

    /// Ends the own replicas that are no longer wanted, or whose disk is nearly full. Blocks.
    pub(super) fn tend_own_replicas(&self) -> Result<()> {
        let store = self.own_store()?;
        for (name, position) in store.list() {
            let (is_wanted, has_link) = {
                let table = lock(&self.shared.table);
                let mut links = table.senders.iter().filter(|link| link.is_own);
                (
                    is_wanted(&table, &name),
                    links.any(|link| link.volumes.contains_key(&name)),
                )
            };
            if !is_wanted && !has_link {
                store.release(&name)?;
            } else if !store.has_room_for_points(0)?
                && (position.is_none() || !store.point_counts().contains_key(&name))
            {
                log::warn!(
                    "volume {name} gets no restore points, because the disk is short of space"
                );
                store.remove(&name)?;
            }
        }
        Ok(())
    }
}
