//! Looks for a second swarm with the fleet's CA. One arises when two copies of the founder's card
//! do not hear each other at their first boot.
//!
//! Both swarms may have members and data by the time they meet, so the user decides which stays.

use super::problems::Topic;
use super::record::Founded;
use super::stranded::WAY_OUT;
use super::{Agent, Shared};
use skep_base::backoff::Backoff;
use skep_base::error::Result;
use skep_transport::{ManagerSearch, VerifiedAddr};
use std::time::Duration;

/// The first interval between two searches. It doubles.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The longest interval. A search costs a few packets, and a handshake with each stranger.
const INTERVAL_MAX: Duration = Duration::from_secs(600);
/// Queries in one search. A manager ignores a query that closely follows another.
const QUERIES: usize = 2;
/// How long a query waits for a response.
const PATIENCE: Duration = Duration::from_secs(1);

/// Searches for as long as this node is in the swarm that it founded. This node responds to its
/// own first query, which also announces the new swarm to the members that wait for it.
pub(super) async fn watch(shared: &Shared, agent: &Agent) {
    let Some(founded) = shared.progress.get().founded else {
        return;
    };
    let mut backoff = Backoff::new(INTERVAL_MIN, INTERVAL_MAX);
    while is_in(agent, &founded) {
        match search(shared, agent, &founded).await {
            Ok(Some(other)) if is_in(agent, &founded) => {
                let message = format!(
                    "a second copy of the founder's card has founded the swarm {}, with a manager \
                     at {}, beside this swarm {}: keep one, and flash the boards of the other \
                     with the member's image",
                    other.cluster,
                    other.addr.ip(),
                    founded.cluster
                );
                shared.problems.set(Topic::SecondFounder, message).await;
            }
            Ok(_) => {
                let report = find_stranded(&founded)
                    .await
                    .filter(|_| is_in(agent, &founded));
                shared
                    .problems
                    .set_all(Topic::SecondFounder, Vec::from_iter(report))
                    .await;
            }
            Err(error) => log::debug!("the search for a second founder failed: {error}"),
        }
        smol::Timer::after(backoff.next_pause()).await;
    }
}

/// Returns whether the node is still in the swarm that it founded.
pub(super) fn is_in(agent: &Agent, founded: &Founded) -> bool {
    let enrolment = agent.swarm.enrolment();
    enrolment.is_some_and(|it| it.cluster == founded.cluster)
}

/// Returns a report if a board of an earlier swarm responds: see `stranded`.
async fn find_stranded(founded: &Founded) -> Option<String> {
    let name = skep_transport::stranded::search_name(&founded.cluster);
    let heard = ManagerSearch::open(&name).ok()?.round(PATIENCE).await;
    // Without addresses: a lost response would change the report, and so write to the card.
    (!heard.is_empty()).then(|| {
        format!(
            "this card founded a new swarm, but other boards are still in the fleet's earlier one, \
         with their volumes and without a manager: {WAY_OUT}"
        )
    })
}

/// Returns a manager with the same CA, but of another swarm.
pub(super) async fn search(
    shared: &Shared,
    agent: &Agent,
    founded: &Founded,
) -> Result<Option<VerifiedAddr>> {
    let mut search = ManagerSearch::open(&founded.ca_digest)?;
    let mut heard = Vec::new();
    for _ in 0..QUERIES {
        heard.extend(search.round(PATIENCE).await);
    }
    let own = agent.engine.view(|view| view.managers()).await;
    let configured = shared.settings.as_ref();
    let configured = configured.map_or(&[][..], |it| &it.manager_addresses);
    let swarm = &agent.swarm;
    let mut addrs = swarm.resolve_managers(configured).await;
    heard.retain(|it| !own.iter().any(|own| own.node == it.node));
    addrs.extend(heard.iter().map(|it| it.addr));
    // A board with a new card has its old address.
    if agent.engine.view(|view| view.is_connected()).await {
        addrs.retain(|addr| !own.iter().any(|own| own.addr == *addr));
    }
    addrs.sort();
    addrs.dedup();
    let managers = swarm.verify_managers(&addrs, &founded.ca_digest).await?;
    Ok(managers
        .into_iter()
        .find(|it| it.cluster != founded.cluster))
}
