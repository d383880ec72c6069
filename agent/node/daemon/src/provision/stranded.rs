//! Notices that this member is *stranded*: its managers are gone, and a new card of the founder has
//! founded another swarm. Both sides then report it.
//!
//! Invariant: the node changes swarms only if the user has put the token on its card again. A
//! manager may still return, or be restored, and leaving stops the node's tasks.

use super::problems::Topic;
use super::record::{Founded, Stage};
use super::{Agent, Shared, enrol, second_founder};
use skep_base::backoff::Backoff;
use skep_base::clock::with_timeout;
use skep_base::error::Result;
use skep_control::engine::View;
use skep_provision::flags::Flags;
use skep_provision::keys::Keys;
use skep_transport::{VerifiedAddr, stranded};
use std::time::Duration;

pub(super) const WAY_OUT: &str = "write the founder's card again with a backup, or copy \
    member/join-token onto each member's card to move it to the new swarm; see \"Replace a card\" \
    in the manual's page on fleets";

/// How long a member is without a leader before its first search. The interval then doubles.
const INTERVAL_MIN: Duration = Duration::from_secs(5);
const INTERVAL_MAX: Duration = Duration::from_secs(120);

/// A new founder hears a manager, and joins it, so only a worker can be stranded.
fn lacks_leader(view: View<'_>) -> bool {
    view.is_member() && !view.is_manager() && !view.is_connected()
}

/// Searches whenever this node has no leader. `spare` are keys that were on the card at this start.
pub(super) async fn watch(shared: &Shared, flags: &Flags, agent: &Agent, mut spare: Option<Keys>) {
    let engine = &agent.engine;
    loop {
        let ended = engine.wait_for(|view| (!lacks_leader(view)).then_some(None));
        let searching = async { Some(search(shared, flags, agent, spare.take()).await) };
        // Boxed, because an idle node would hold its memory.
        let keys = smol::future::or(ended, Box::pin(searching)).await;
        shared.problems.clear(Topic::Stranded).await;
        if let Some(keys) = keys
            && let Err(error) = Box::pin(change_swarm(shared, flags, agent, keys)).await
        {
            let message = format!("failed to move to the fleet's new swarm: {error}");
            shared.problems.set(Topic::Keys, message).await;
        }
        spare = None;
        engine
            .wait_for(|view| lacks_leader(view).then_some(()))
            .await;
    }
}

/// Reports the other swarm for as long as there is one. With `spare` keys, returns them instead.
async fn search(shared: &Shared, flags: &Flags, agent: &Agent, spare: Option<Keys>) -> Keys {
    let mut backoff = Backoff::new(INTERVAL_MIN, INTERVAL_MAX);
    let mut other = None::<VerifiedAddr>;
    let id = agent.engine.node_id().await;
    loop {
        let responding = async {
            if let Some(other) = &other
                && let Some(id) = &id
                && let Err(error) = stranded::respond(&other.cluster, id, flags.listen.port()).await
            {
                log::debug!("the new founder is not told of this node: {error}");
            }
            std::future::pending::<()>().await;
        };
        with_timeout(backoff.next_pause(), responding).await;
        other = find_other(shared, agent).await;
        if let Some(_) = &other
            && let Some(keys) = &spare
        {
            return keys.clone();
        }
        let report = other.iter().map(|it| format!(
            "this node's managers are gone, and a new card of the founder has founded the swarm {} \
             at {}: {WAY_OUT}",
            it.cluster,
            it.addr.ip()
        ));
        shared
            .problems
            .set_all(Topic::Stranded, report.collect::<Vec<_>>())
            .await;
    }
}

async fn find_other(shared: &Shared, agent: &Agent) -> Option<VerifiedAddr> {
    let enrolment = agent.swarm.enrolment().filter(|it| !it.is_manager)?;
    let own = Founded {
        cluster: enrolment.cluster,
        ca_digest: enrolment.ca_digests.into_iter().next()?,
    };
    second_founder::search(shared, agent, &own).await.ok()?
}

async fn change_swarm(shared: &Shared, flags: &Flags, agent: &Agent, keys: Keys) -> Result<()> {
    log::warn!("moving to the fleet's new swarm, because the card had its token again");
    shared
        .progress
        .update(|it| it.stage = Stage::Enrol(keys))
        .await?;
    agent.swarm.leave(false).await?;
    enrol::run(shared, flags, &agent.swarm).await;
    Ok(())
}
