//! Takes rounds from other nodes' primaries.

use super::pipe::{Breaker, Pipe};
use super::*;

/// How long a round waits for this node to learn of its epoch, and to take its steps.
const ADMISSION_WAIT: Duration = Duration::from_secs(5);

/// A round that is being received.
pub(super) struct Incoming {
    from: NodeId,
    /// Those that have been admitted.
    pub(super) volumes: BTreeMap<String, Epoch>,
    breaker: Breaker,
}

fn is_wanted(
    table: &Table,
    reports: &CopyReports,
    from: &NodeId,
    name: &str,
    epoch: Epoch,
) -> bool {
    let own = &table.orders.node;
    let known = table.orders.volumes.get(name).zip(reports.get(name));
    known.is_some_and(|(record, it)| {
        it.held.admits(own, record, from, epoch) && table.orders.step(name, it).is_none()
    }) && !table.busy.contains(name)
}

pub(super) fn cancel_unwanted(table: &Table, reports: &CopyReports) {
    for round in &table.receivers {
        if !round
            .volumes
            .iter()
            .all(|(name, epoch)| is_wanted(table, reports, &round.from, name, *epoch))
        {
            round.breaker.end("the volume's nodes have changed");
        }
    }
}

impl Replication {
    /// Serves a stream in the background.
    pub(crate) fn receive(&self, from: NodeId, stream: skep_transport::Stream) {
        let mut table = lock(&self.shared.table);
        // A node that has restarted may have left as many behind.
        if table.receivers.iter().filter(|it| it.from == from).count() >= 2 * ROUNDS_MAX {
            return;
        }
        let this = self.clone();
        let mut pipe = Pipe::new(stream);
        table.receivers.push(Incoming {
            from: from.clone(),
            volumes: BTreeMap::new(),
            breaker: pipe.breaker.clone(),
        });
        threads::unblock(move || {
            if let Err(error) = this.take_round(&from, &mut pipe) {
                // The primary reports it.
                log::debug!("a round from node {from}: {error}");
            }
            lock(&this.shared.table)
                .receivers
                .retain(|it| !it.breaker.is(&pipe.breaker));
            this.wake();
        })
        .detach();
    }

    fn take_round(&self, from: &NodeId, pipe: &mut Pipe) -> Result<()> {
        let store = self.store()?;
        let breaker = pipe.breaker.clone();
        let began = Instant::now();
        let admit = |name: &str, epoch| {
            while !self.admit(from, &breaker, name, control_epoch(epoch)) {
                if began.elapsed() > ADMISSION_WAIT {
                    return Err(format!(
                        "it is not ready to be a replica of {name} in this epoch: check that both \
                         nodes reach a manager"
                    ));
                }
                std::thread::sleep(POLL);
            }
            Ok(())
        };
        let received = store.receive_round(pipe, &admit)?;
        let mut all = store.list();
        let synced = synced_at(received.instant);
        let times = received
            .volumes
            .into_iter()
            .filter_map(|name| all.remove(&name)?.map(|it| (name, (position(it), synced))));
        lock(&self.shared.table).synced.extend(times);
        Ok(())
    }

    fn admit(&self, from: &NodeId, breaker: &Breaker, name: &str, epoch: Epoch) -> bool {
        let mut table = lock(&self.shared.table);
        if !is_wanted(&table, &self.survey(&table), from, name, epoch) {
            return false;
        }
        for round in &mut table.receivers {
            if round.breaker.is(breaker) {
                round.volumes.insert(name.to_owned(), epoch);
                break;
            } else if round.volumes.contains_key(name) {
                round.breaker.end("a later round has begun");
            }
        }
        true
    }
}
