//! Follows the swarm's nodes, services and tasks, and finds out why when it cannot.

use super::hub::Hub;
use super::model::SwarmState;
use super::time::now;
use super::upstream::{REQUEST_TIMEOUT, reason, within};
use skep_base::backoff::Backoff;
use skep_client::host::Host;
use skep_client::{Download, RequestError, RequestErrorKind, RequestResult, decode};
use skep_types::overview::Changes;
use skep_types::state::LocalNodeState;
use skep_types::system::{Info, SwarmInfo};
use smol::Timer;
use smol::future::FutureExt as _;
use std::sync::Arc;
use std::time::Duration;

/// The leader sends a line at least every second. After this silence, the watch starts again.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// A node that has not answered for this long is shown as out of reach. The request goes on.
const SLOW_ANSWER: Duration = Duration::from_secs(4);
/// An election takes less than this.
const SLOW_ELECTION: Duration = Duration::from_secs(2);
/// Pause before the node is asked again. It doubles while the node is out of reach.
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(8);

const NO_SWARM: &str = "This board is not in a fleet. Create one with `skep swarm init`, or join one with `skep swarm join`.";
const LOCKED: &str = "This manager is locked. Run `skep swarm unlock` and enter the unlock key.";
const PENDING: &str = "This board is joining a fleet, and no manager has admitted it yet.";
const NO_LEADER: &str = "The fleet has no leader that this board can reach. Containers keep running, but nothing can be changed until more than half of the managers are up. `skep doctor` says more.";
const FORBIDDEN: &str = "This board is a worker that may not read the fleet. Name a manager with -H, or run `skep swarm update --worker-access full` on one.";

pub(super) async fn run(hub: Arc<Hub>) {
    let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
    let mut node = (String::new(), hub.client().host().to_string());
    loop {
        let set = |state, message: &str| hub.change(|it| it.set_condition(state, message));
        let slow = async {
            Timer::after(SLOW_ANSWER).await;
            set(SwarmState::Unreachable, &unreachable(&hub, &node, ""));
            std::future::pending().await
        };
        let info = within(REQUEST_TIMEOUT, hub.client().fetch_info());
        let info = info.or(slow).await;
        match info {
            Ok(Info { swarm, name, .. }) => {
                node = (swarm.node_id.clone(), name);
                backoff.reset();
                match swarm.local_node_state {
                    LocalNodeState::Active => follow_member(&hub, &swarm).await,
                    LocalNodeState::Locked => set(SwarmState::Locked, LOCKED),
                    LocalNodeState::Pending => set(SwarmState::NoSwarm, PENDING),
                    _ if swarm.error.is_empty() => set(SwarmState::NoSwarm, NO_SWARM),
                    _ => set(SwarmState::NoSwarm, &swarm.error),
                }
            }
            Err(error) => {
                hub.client().close_connections();
                match error.status {
                    Some(401 | 403) => set(SwarmState::Forbidden, reason(&error)),
                    _ => set(
                        SwarmState::Unreachable,
                        &unreachable(&hub, &node, cause(hub.client().host(), &error)),
                    ),
                }
            }
        }
        Timer::after(backoff.next_pause()).await;
    }
}

/// Leaves out the errors that the client words as Docker's does, which name the wrong program.
fn cause<'a>(host: &Host, error: &'a RequestError) -> &'a str {
    let is_unselected = !skep_console::sys::HAS_AGENT && host.is_default();
    if error.kind == RequestErrorKind::Other || matches!(host, Host::Fleet(_)) || is_unselected {
        &error.message
    } else {
        ""
    }
}

/// Names the node that does not answer, and those that might.
fn unreachable(hub: &Hub, (id, name): &(String, String), cause: &str) -> String {
    let advice = match hub.state().other_managers(id).join(", ") {
        others if others.is_empty() => "Check its power, its network and its agent.".to_owned(),
        others => format!("The fleet may be well: `skep -H` can name another manager: {others}."),
    };
    format!("{name} does not answer. {advice} {cause}")
}

/// Follows the swarm of an active node until that fails.
async fn follow_member(hub: &Hub, swarm: &SwarmInfo) {
    let client = hub.client();
    let mut opening = std::pin::pin!(within(REQUEST_TIMEOUT, client.open_overview()));
    // The node waits for an election before it refuses, and gossip has news in the meantime.
    let slow = async {
        loop {
            Timer::after(SLOW_ELECTION).await;
            show_gossip(hub, swarm).await;
        }
    };
    let result = match opening.as_mut().or(slow).await {
        Ok(download) => follow(hub, download).await,
        Err(error) => Err(error),
    };
    match result.map_err(|error| (error.status, error.message)) {
        Err((Some(403), _)) => hub.change(|it| it.set_condition(SwarmState::Forbidden, FORBIDDEN)),
        Err((Some(503), _)) => show_gossip(hub, swarm).await,
        Err((Some(_), text)) => hub.change(|it| it.set_condition(SwarmState::Unreachable, &text)),
        // The next request shows whether the node or only the leader is gone.
        Ok(()) | Err((None, _)) => {}
    }
}

async fn show_gossip(hub: &Hub, swarm: &SwarmInfo) {
    let statuses = hub.client().fetch_gossip_statuses();
    if let Ok(statuses) = within(SLOW_ANSWER, statuses).await {
        hub.change(|state| {
            state.set_leaderless(&statuses, &swarm.remote_managers, now());
            state.set_condition(SwarmState::NoLeader, NO_LEADER);
        });
    }
}

async fn next_changes(download: &mut Download, timeout: Duration) -> RequestResult<Changes> {
    let line = within(timeout, download.line()).await?;
    if line.is_empty() {
        return Err(RequestError::local("the leader has stepped down"));
    }
    decode(&String::from_utf8_lossy(&line))
}

async fn follow(hub: &Hub, mut download: Download) -> RequestResult<()> {
    let mut all = Changes::default();
    loop {
        let part = next_changes(&mut download, REQUEST_TIMEOUT).await?;
        all.nodes.extend(part.nodes);
        all.services.extend(part.services);
        all.tasks.extend(part.tasks);
        all.removed.extend(part.removed);
        all.events.extend(part.events);
        if !part.more {
            break;
        }
    }
    show_listing(hub, all);
    loop {
        let changes = next_changes(&mut download, SILENCE_TIMEOUT).await?;
        if changes != Changes::default() {
            hub.change(|state| state.apply(changes, now()));
        }
    }
}

fn show_listing(hub: &Hub, all: Changes) {
    hub.change(|state| {
        state.replace(all, now());
        state.set_condition(SwarmState::Ok, "");
    });
}
