//! The routes that list a volume's restore points, and return volumes to them.

use crate::http::request::{Call, parse_json};
use crate::http::response::{self, Reply};
use crate::http::router::{RouteTarget, Router};
use crate::{point_choice, proxy};
use skep_backend::{Peers, Replicas, SwarmView};
use skep_base::error::{Error, Result};
use skep_control::engine::Contact;
use skep_model::NodeId;
use skep_model::replication::{PointSource, RestorePoint, RestoreRequest, VolumeRequest};
use skep_types::replication::{
    POINTS_PATH, PointCheck, PointList, RESTORE_PATH, Restore, Restoring, VERIFY_POINTS_PATH,
};
use skep_units::percent_encode;
use std::collections::BTreeSet;
use std::time::Duration;

/// Returns this node's points of the volume `?name=`.
const OWN_POINTS_PATH: &str = "/skep/v1/replicated-volumes/own-points";
/// Reads every byte of them.
const OWN_VERIFY_PATH: &str = "/skep/v1/replicated-volumes/own-points/verify";
/// A card may need this long to read the points of a large volume.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn routes<B: Peers + Replicas>(router: &mut Router<B>) {
    router.with_target(RouteTarget::Leader, |router| {
        router.get(POINTS_PATH, list);
        router.post(VERIFY_POINTS_PATH, verify);
        router.post(RESTORE_PATH, restore);
    });
    router.with_target(RouteTarget::AnyNode, |router| {
        router.get(OWN_POINTS_PATH, own_points);
        router.post(OWN_VERIFY_PATH, verify_own);
    });
}

async fn own_points<B: Replicas>(call: Call<B>) -> Result<Reply> {
    Ok(response::json(
        &call.node.restore_points(call.query.text("name")).await?,
    ))
}

async fn verify_own<B: Replicas>(call: Call<B>) -> Result<Reply> {
    let check = call.node.verify_points(call.query.text("name")).await?;
    Ok(response::json(&check))
}

async fn verify<B: Peers + Replicas>(call: Call<B>) -> Result<Reply> {
    let name = call.query.text("name").to_owned();
    let node = call.node;
    Ok(response::slow_json(async move {
        verify_on_all_holders(&node, &name).await
    }))
}

async fn verify_on_all_holders<B: Peers + Replicas>(node: &B, name: &str) -> PointCheck {
    let volume = name.to_owned();
    let mut whole = PointCheck::default();
    for id in node.view(move |view| view.point_holders(&volume)).await {
        let Holder {
            hostname,
            is_own,
            contact,
        } = Holder::find(node, id).await;
        let uri = format!("{OWN_VERIFY_PATH}?name={}", percent_encode(name));
        let checked = match contact {
            _ if is_own => node.verify_points(name).await,
            Some(contact) => proxy::post_json(node, &contact, &uri, &(), VERIFY_TIMEOUT)
                .await
                .and_then(|body| parse_json(&body)),
            // The rounds have shown whether the volume can do without that node.
            None => continue,
        };
        let check = match checked {
            Ok(check) => check,
            Err(error) => PointCheck {
                failures: vec![format!("the restore points were not read: {error}")],
                ..PointCheck::default()
            },
        };
        whole.intact += check.intact;
        whole.failures.extend(
            check
                .failures
                .iter()
                .map(|failure| format!("on {hostname}, {failure}")),
        );
    }
    whole
}

/// A node that may have points.
pub(crate) struct Holder {
    pub(crate) hostname: String,
    pub(crate) is_own: bool,
    /// `None` if it is not up.
    pub(crate) contact: Option<Contact>,
}

impl Holder {
    pub(crate) async fn find<B: SwarmView>(node: &B, id: NodeId) -> Self {
        node.view(move |view| {
            let stored = view.state().node(&id);
            Self {
                hostname: stored
                    .map(|node| node.description.hostname.clone())
                    .unwrap_or_default(),
                is_own: view.node_id() == Some(&id),
                contact: view.contact(&id).filter(|_| view.is_up(&id)),
            }
        })
        .await
    }
}

async fn list<B: Peers + Replicas>(call: Call<B>) -> Result<Reply> {
    Ok(response::json(
        &gather(&call.node, call.query.text("name")).await?,
    ))
}

/// Lists the volume's points from each node that has, or may have, some.
pub(crate) async fn gather<B: Peers + Replicas>(node: &B, name: &str) -> Result<PointList> {
    let show = VolumeRequest::Show {
        name: Some(name.to_owned()),
    };
    let status = node
        .change_volume(show)
        .await?
        .volumes
        .pop()
        .unwrap_or_default();
    let volume = name.to_owned();
    let holders = node.view(move |view| view.point_holders(&volume)).await;
    // A replica's first point may be newer than its node's last report.
    let copies = status.copies.iter().map(|copy| copy.node_id.clone());
    let mut list = PointList::default();
    let mut lists = 0;
    for id in copies.chain(holders.clone()).collect::<BTreeSet<_>>() {
        let has_reported = holders.contains(&id);
        match points_on(node, id, name).await {
            Ok(points) => {
                lists += usize::from(!points.is_empty());
                list.points.extend(points);
            }
            Err(error) if has_reported => list.warnings.push(error.message),
            Err(_) => {}
        }
    }
    // A node lists its own in their true order, which a step of a clock does not change.
    list.points
        .sort_by_key(|point| (point.epoch, (lists > 1).then_some(point.changed_at)));
    // Before 0.4.0, a replica that missed a round gave its older content the same name.
    let mut names = BTreeSet::new();
    list.points.reverse();
    list.points
        .retain(|point| names.insert(point.label.name.clone()));
    list.points.reverse();
    Ok(list)
}

async fn points_on<B: Peers + Replicas>(
    node: &B,
    id: NodeId,
    name: &str,
) -> Result<Vec<RestorePoint>> {
    let node_id = id.clone();
    let Holder {
        hostname,
        is_own,
        contact,
    } = Holder::find(node, id).await;
    let uri = format!("{OWN_POINTS_PATH}?name={}", percent_encode(name));
    let listed = match contact {
        _ if is_own => node.restore_points(name).await,
        Some(contact) => proxy::get_json(node, &contact, &uri, NODE_TIMEOUT).await,
        None => Err(Error::unavailable("it is not reachable")),
    };
    let mut points =
        listed.map_err(|error| error.context(format!("the points on {hostname} are missing")))?;
    for point in &mut points {
        point.node_id.clone_from(&node_id);
        point.hostname.clone_from(&hostname);
    }
    Ok(points)
}

async fn restore<B: Peers + Replicas>(mut call: Call<B>) -> Result<Reply> {
    let body: Restore = call.json().await?;
    let node = &call.node;
    let choice = point_choice::choose(node, &body).await?;
    let sources = choice.points.iter().map(|(volume, point)| {
        let source = PointSource {
            point: point.label.name.clone(),
            holder: point.node_id.clone(),
        };
        (volume.clone(), source)
    });
    let request = RestoreRequest {
        sources: sources.collect(),
        rollback: choice.step,
        keeps_files: body.keeps_files,
    };
    let mut reply = Restoring {
        points: choice.points,
        notes: choice.notes.into_iter().collect(),

        revision: request.rollback.as_ref().map(|step| step.to),
        ..Restoring::default()
    };
    if !body.dry_run {
        reply.id = node.restore_volumes(request).await?;
    }
    Ok(response::json(&reply))
}
