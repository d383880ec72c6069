//! Takes over the restore points of a node that is drained, as the leader orders.

use super::*;
use skep_base::backoff::Backoff;

/// This node's work on one volume's [`Handover`].
pub(super) struct Takeover {
    from: NodeId,
    is_done: bool,
}

impl Replication {
    /// Starts the takeovers that are due, and notes those that are done.
    pub(super) fn take_over_points(&self, table: &mut Table, notes: &mut StorageNotes) {
        let orders = &table.orders;
        let is_ordered = |name: &String, from: &NodeId| {
            let handover = orders.handovers.get(name);
            handover.is_some_and(|handover| handover.to == orders.node && handover.from == *from)
        };
        table
            .takeovers
            .retain(|name, takeover| is_ordered(name, &takeover.from));
        for (name, Handover { from, .. }) in orders
            .handovers
            .iter()
            .filter(|(_, handover)| handover.to == orders.node)
        {
            let takeover = table.takeovers.entry(name.clone()).or_insert_with(|| {
                threads::spawn(self.clone().take_over(name.clone(), from.clone())).detach();
                Takeover {
                    from: from.clone(),
                    is_done: false,
                }
            });
            if takeover.is_done {
                notes
                    .volumes
                    .entry(name.clone())
                    .or_default()
                    .took_points_of = Some(from.clone());
            }
        }
    }

    async fn take_over(self, name: String, from: NodeId) {
        /// A failed attempt may have copied all points, so later ones wait longer, up to this.
        const DELAY_MAX: Duration = Duration::from_secs(600);
        let is_open = |takeover: &Takeover| takeover.from == from && !takeover.is_done;
        let mut backoff = Backoff::new(Duration::from_millis(250), DELAY_MAX);
        while lock(&self.shared.table)
            .takeovers
            .get(&name)
            .is_some_and(is_open)
        {
            match self.fetch_retired(&name, &from).await {
                Ok(()) => {
                    let mut table = lock(&self.shared.table);
                    if let Some(takeover) = table
                        .takeovers
                        .get_mut(&name)
                        .filter(|takeover| is_open(takeover))
                    {
                        takeover.is_done = true;
                    }
                    log::info!(
                        "volume {name}: this node has taken over the restore points of node {from}"
                    );
                    self.wake();
                    return;
                }
                Err(error) => log::warn!(
                    "volume {name}: cannot take over the restore points of node {from}: {error}"
                ),
            }
            smol::Timer::after(backoff.next_pause()).await;
        }
    }
}
