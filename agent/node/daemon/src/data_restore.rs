//! Finishes the fleet's restore while this node is the leader, and deletes the staged data that no
//! restore comes back for.

use crate::engine_handle::EngineHandle;
use crate::{client_process, nightly};
use skep_backend::Backend;
use skep_base::threads::{spawn, unblock};
use skep_control::engine::View;
use skep_executor::{RestoreStaging, StagedSession};
use skep_model::data_restore::DataRestore;
use skep_provision::flags::Flags;
use smol::future::FutureExt as _;
use std::collections::BTreeMap;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3_600);
/// How long staged data waits for its client, which may be sending to other nodes. The hours are
/// counted, because a board's clock jumps.
const STAGED_HOURS_MAX: u32 = 24;
/// The same for data that the leader has taken over, and whose restore may wait for another node.
const HELD_HOURS_MAX: u32 = 7 * 24;

/// Starts the tasks, which run for the lifetime of the agent.
pub(super) fn start(
    flags: &Flags,
    engine: EngineHandle,
    staging: RestoreStaging,
    node: impl Backend,
) {
    // These are listed before any request can add one.
    let earlier = staging.sessions();
    spawn(expire(staging, earlier)).detach();
    spawn(drive(engine, client_process::socket(flags), node)).detach();
}

async fn drive(engine: EngineHandle, socket: Result<String, String>, node: impl Backend) {
    let fetch_night =
        |source, is_check| nightly::fetch(engine.clone(), socket.clone(), source, is_check).boxed();
    let version = |view: View<'_>| {
        let state = view.state();
        view.is_leader()
            .then(|| state.record_version::<DataRestore>(""))
    };
    let mut seen = None;
    loop {
        let changed = move |view: View<'_>| Some(version(view)).filter(|now| *now != seen);
        seen = engine.wait_for(changed).await;
        if seen.is_some_and(|version| version > 0) {
            let is_open = |view: View<'_>| {
                let restore = view.state().record::<DataRestore>("");
                restore.is_some_and(|restore| restore.is_open())
            };
            if engine.view(is_open).await {
                let _job = skep_base::boot_loop::begin("the restore of the fleet's data").await;
                Box::pin(skep_api::drive_restore(&node, &fetch_night)).await;
            }
            // The same restore is still due if this node leads again after a short break.
            if engine.view(is_open).await {
                seen = None;
            }
        }
    }
}

async fn expire(staging: RestoreStaging, mut expired: Vec<StagedSession>) {
    // An order for a point goes on with what it has copied.
    expired.retain(|session| !session.is_held && !session.is_point);
    let mut idle_hours: BTreeMap<StagedSession, u32> = BTreeMap::new();
    loop {
        for session in expired.drain(..) {
            let staging = staging.clone();
            unblock(move || staging.discard(&session)).await;
        }
        smol::Timer::after(HOUR).await;
        let before = std::mem::take(&mut idle_hours);
        let own = staging.clone();
        let mut sessions = unblock(move || own.sessions()).await;
        // The leader's record decides how long a point stays.
        sessions.retain(|session| !session.is_point);
        for session in sessions {
            let hours = before.get(&session).map_or(0, |hours| hours + 1);
            let hours_max = if session.is_held {
                HELD_HOURS_MAX
            } else {
                STAGED_HOURS_MAX
            };
            if hours >= hours_max {
                expired.push(session);
            } else {
                idle_hours.insert(session, hours);
            }
        }
    }
}
