//! Takes over a restore whose data is staged, and takes its steps while this node is the leader.
//! `skep_control` decides what follows from each answer.

use super::read_state;
use crate::access::Caller;
use crate::http::internal::{InternalClient, decode};
use crate::http::query::percent_encode;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::{Backend, SwarmRequests, SwarmView};
use skep_base::clock::with_timeout;
use skep_base::error::{Error, Kind, Result};
use skep_control::engine::{Request, View};
use skep_model::TaskState;
use skep_model::data_restore::{
    DataRestore, NightSource, RestoreOrder, RestorePart, RestorePlan, RestoreStep, StepAnswer,
};
use skep_model::replication::{ReplicatedVolume, VolumeRequest};
use skep_types::backup::{
    DATA_RESTORE_PATH, REPLACE_CANCEL_PATH, REPLACE_FETCH_PATH, REPLACE_FINISH_PATH,
};
use skep_types::routing::ON_NODE_PREFIX;
use skep_types::stack::DEPLOY_BYTES_MAX;
use std::time::{Duration, Instant};

/// Timeout for a node's step. It may have to flush a slow disk, and goes on without the request.
const NODE_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause before a step is repeated grows with the wait, within these limits.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

pub(super) fn routes<B: SwarmRequests>(router: &mut Router<B>) {
    router.get(DATA_RESTORE_PATH, show);
    router.post(DATA_RESTORE_PATH, begin);
    router.delete(DATA_RESTORE_PATH, forget);
}

async fn show<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let restore = read_state(&call.node, |view| {
        Ok(view.state().record::<DataRestore>(""))
    });
    Ok(response::json(&restore.await?.as_slice()))
}

async fn begin<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let body = call.bytes(DEPLOY_BYTES_MAX).await?;
    let handover = serde_json::from_slice(&body)
        .map_err(|error| Error::invalid(format!("invalid restore: {error}")))?;
    order(&call.node, RestoreOrder::Begin(handover)).await?;
    Ok(response::no_content())
}

async fn forget<B: SwarmRequests>(call: Call<B>) -> Result<Reply> {
    let id = call.query.required_number("id")?;
    order(&call.node, RestoreOrder::Forget(id)).await?;
    Ok(response::no_content())
}

async fn order<B: SwarmRequests>(node: &B, order: RestoreOrder) -> Result<()> {
    let operation = Request::DataRestore(Box::new(order));
    node.request(operation).await.map(drop)
}

/// Reads a nightly backup in a child process of the leader. With `true`, it only verifies the backup.
type FetchNight<'a> = &'a (dyn Fn(NightSource, bool) -> smol::future::Boxed<StepAnswer> + Sync);

/// Takes the steps of the fleet's restore until it has ended, or this node is no longer the leader.
pub async fn drive_restore<B: Backend>(node: &B, fetch_night: FetchNight<'_>) {
    let read = |view: View<'_>| {
        let state = view.state();
        let restore: DataRestore = state.record("").filter(|_| view.is_leader())?;
        Some((state.record_version::<DataRestore>(""), restore))
    };
    let mut last: Option<DataRestore> = None;
    let mut began = Instant::now();
    let mut worked = began;
    loop {
        let Some((version, restore)) = node.view(read).await else {
            break;
        };
        let Some(step) = restore.step() else {
            break;
        };
        let is_repeated =
            |last: &DataRestore| last.id == restore.id && last.step() == restore.step();
        if last.as_ref().is_some_and(is_repeated) {
            smol::Timer::after((began.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        } else {
            began = Instant::now();
        }
        let answer = Box::pin(take(node, &restore, step, fetch_night)).await;
        if answer == StepAnswer::Working {
            worked = Instant::now();
        }
        let waited = began.elapsed().min(worked.elapsed());
        let advance = RestoreOrder::Advance {
            version,
            answer,
            waited_ms: waited.as_millis() as u64,
        };
        if let Err(error) = order(node, advance).await {
            log::warn!("cannot record a step of the restore: {error}");
        }
        last = Some(restore);
    }
    // The next leader still needs the staged data of an open restore.
    let Some(restore) = last else {
        return;
    };
    let id = restore.id;
    let has_ended = node.view(move |view| {
        let stored = view.state().record::<DataRestore>("");
        view.is_leader() && !stored.is_some_and(|stored| stored.id == id && stored.is_open())
    });
    if has_ended.await {
        for part in &restore.parts {
            // A node that misses this deletes its files after a time.
            let _ = ask(node, part, REPLACE_CANCEL_PATH, "").await;
        }
    }
}

fn client<B: Backend>(node: &B) -> InternalClient<B> {
    InternalClient::new(node.clone(), Caller::local("a restore"))
}

async fn take<B: Backend>(
    node: &B,
    restore: &DataRestore,
    step: RestoreStep<'_>,
    fetch_night: FetchNight<'_>,
) -> StepAnswer {
    let answer = match step {
        RestoreStep::Stage => stage(node, restore).await,
        RestoreStep::Hold => hold(node, restore).await,
        RestoreStep::AwaitPoint => Ok(StepAnswer::Working),
        RestoreStep::CheckNight(night) => Ok(fetch_night(night.clone(), true).await),
        RestoreStep::FetchNight(night) => Ok(fetch_night(night.clone(), false).await),
        RestoreStep::Exchange(part) => exchange(node, part, restore.keeps_files).await,
        RestoreStep::AwaitReports => {
            let parts = restore.parts.clone();
            node.view(move |view| check_reports(view, &parts)).await
        }
        RestoreStep::Deploy(stack) => deploy(node, stack).await,
        RestoreStep::Start => Ok(StepAnswer::Done),
    };
    answer.unwrap_or_else(|error| match error.kind {
        Kind::Unavailable | Kind::NoLeader => StepAnswer::Busy(error.message),
        Kind::NotFound => StepAnswer::Lost(error.message),
        _ => StepAnswer::Refused(error.message),
    })
}

async fn ask<B: Backend>(node: &B, part: &RestorePart, path: &str, flags: &str) -> Result<Vec<u8>> {
    let id = percent_encode(part.node.as_str());
    let session = percent_encode(&part.session);
    let uri = format!("{ON_NODE_PREFIX}/{id}{path}?session={session}{flags}");
    let client = client(node);
    let answer = with_timeout(NODE_TIMEOUT, Box::pin(client.post(&uri, &part.points))).await;
    let answer = answer.unwrap_or_else(|| Err(Error::unavailable("it does not answer")));
    answer.map_err(|error| error.context(format!("on {}", part.hostname)))
}

async fn stage<B: Backend>(node: &B, restore: &DataRestore) -> Result<StepAnswer> {
    let mut answer = StepAnswer::Done;
    for part in restore.parts.iter().filter(|part| !part.points.is_empty()) {
        let body = ask(node, part, REPLACE_FETCH_PATH, "").await?;
        if !decode::<bool>(REPLACE_FETCH_PATH, &body)? {
            answer = StepAnswer::Working;
        }
    }
    Ok(answer)
}

/// Returns the part's replicated volumes whose primary was on a node that has been removed.
///
/// # Errors
/// Another node has become a primary, so the part's files would reach no service.
async fn without_primary<B: Backend>(node: &B, part: &RestorePart) -> Result<Vec<String>> {
    let part = part.clone();
    node.view(move |view| {
        let mut names = Vec::new();
        for saved in part.volumes {
            let record = view.state().record::<ReplicatedVolume>(&saved.name);
            let Some(record) =
                record.filter(|record| !record.is_removed && record.primary != part.node)
            else {
                continue;
            };
            if view.state().node(&record.primary).is_some() {
                return Err(Error::not_found(format!(
                    "volume {} has got another primary meanwhile",
                    saved.name
                )));
            }
            names.push(saved.name);
        }
        Ok(names)
    })
    .await
}

/// Makes the part's node the primary of a volume that has none. Without a replica, the volume is created again.
async fn replace_primary<B: Backend>(node: &B, part: &RestorePart, name: String) -> Result<()> {
    let shown = node
        .change_volume(VolumeRequest::Show {
            name: Some(name.clone()),
        })
        .await?;
    if !shown.volumes.iter().any(|status| status.has_replica()) {
        return node
            .change_volume(VolumeRequest::Remove { name })
            .await
            .map(drop);
    }
    let promotion = VolumeRequest::Promote {
        name: name.clone(),
        node: part.node.to_string(),
        is_dry_run: false,
    };
    node.change_volume(promotion).await?;
    // The owner has chosen the restored data over every copy. The condition only stays if this fails.
    if let Err(error) = node.change_volume(VolumeRequest::Dismiss { name }).await {
        log::warn!("the restore cannot dismiss a failover: {error}");
    }
    Ok(())
}

async fn hold<B: Backend>(node: &B, restore: &DataRestore) -> Result<StepAnswer> {
    let running = node.view(running_service).await;
    let busy = running.map(|name| Error::unavailable(format!("service {name} has yet to stop")));
    // Every node is asked even while the services stop, so that a power cut then costs no data.
    let mut failure = busy;
    for part in &restore.parts {
        without_primary(node, part).await?;
        match ask(node, part, REPLACE_FINISH_PATH, "&check=1&hold=1").await {
            Err(error) if error.kind == Kind::NotFound => return Err(error),
            Err(error) => failure = failure.or(Some(error)),
            Ok(_) => {}
        }
    }
    failure.map_or(Ok(StepAnswer::Done), Err)
}

/// Returns a service that a restore holds back, and that still has a task on a node which is up.
fn running_service(view: View<'_>) -> Option<String> {
    let services = view.state().services();
    let mut stopped = services.filter(|service| view.state().is_held_for_restore(&service.spec));
    let running = stopped.find(|service| {
        view.tasks_of(&service.id).iter().any(|task| {
            matches!(task.status.state, TaskState::Starting | TaskState::Running)
                && task.node.as_ref().is_some_and(|node| view.is_up(node))
        })
    });
    running.map(|service| service.spec.name.clone())
}

async fn exchange<B: Backend>(
    node: &B,
    part: &RestorePart,
    keeps_files: bool,
) -> Result<StepAnswer> {
    // The promotion of one volume takes the others of its group along, so the next request finds the rest.
    if let Some(name) = without_primary(node, part).await?.pop() {
        replace_primary(node, part, name).await?;
        return Ok(StepAnswer::Working);
    }
    let body = ask(
        node,
        part,
        REPLACE_FINISH_PATH,
        &format!("&keep={keeps_files}"),
    )
    .await?;
    let titles: Vec<&str> = part.volumes.iter().map(|saved| saved.title()).collect();
    let mut notes = vec![format!(
        "Restored {} on {}",
        titles.join(", "),
        part.hostname
    )];
    notes.extend(decode::<Vec<String>>(REPLACE_FINISH_PATH, &body)?);
    Ok(StepAnswer::Exchanged(notes))
}

fn check_reports(view: View<'_>, parts: &[RestorePart]) -> Result<StepAnswer> {
    let locations = view.volume_locations();
    for part in parts {
        for saved in part.volumes.iter().filter(|saved| saved.bound.is_none()) {
            let mut known = locations.iter();
            if !known.any(|location| location.name == saved.name && location.node == part.node) {
                return Err(Error::unavailable(format!(
                    "the leader does not list volume {}: constrain its service to {}",
                    saved.name, part.hostname
                )));
            }
        }
    }
    Ok(StepAnswer::Done)
}

async fn deploy<B: Backend>(node: &B, stack: &str) -> Result<StepAnswer> {
    let plan = node.view(|view| view.state().record::<RestorePlan>(""));
    let body = plan.await.and_then(|mut plan| plan.stacks.remove(stack));
    let body = body.ok_or_else(|| Error::internal("the restore has lost its services"))?;
    let uri = format!("/skep/v1/stacks/{}/deploy", percent_encode(stack));
    let report = client(node).post(&uri, &body).await?;
    Ok(StepAnswer::Deployed(decode(&uri, &report)?))
}
