//! Finds the replicated volumes whose primary was on a node that has been removed, and the nodes that are to take
//! the backup's files for them. The leader promotes those only once the restore can no longer be refused.

use skep_client::Client;
use skep_client::filters::Filters;
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_control::state::uses_saved;
use skep_model::NodeId;
use skep_model::backup::SavedVolume;
use skep_model::replication::{VolumeRequest, VolumeStatus};
use skep_types::node::Node;
use std::collections::BTreeMap;

/// Returns each such volume among `saved`, with the node of its newest replica if one is left.
pub(super) fn heirs(
    client: &Client,
    nodes: &[Node],
    saved: &[&SavedVolume],
    is_forced: bool,
) -> CliResult<BTreeMap<String, Option<NodeId>>> {
    let services = client.services(&Filters::none())?;
    let mut heirs = BTreeMap::new();
    for status in client.replicated_volumes("")? {
        let mut primary = status.copies.iter().take(1);
        let is_lost = primary.any(|copy| nodes.iter().all(|node| node.id != copy.node_id));
        let mut volumes = saved.iter().filter(|saved| saved.bound.is_none());
        let Some(saved) = volumes.find(|saved| saved.name == status.name) else {
            continue;
        };
        // No service starts on such a primary, whatever files the restore gives it.
        if status.is_primary_older && !is_lost {
            return Err(format!(
                "nothing was restored, because a replica of volume {0} is newer than its primary: \
                 `skep volume promote {0}` continues on that replica, and you can restore after that",
                status.name
            )
            .into());
        }
        if is_lost {
            let specs = services.iter().map(|service| &service.spec);
            let users = specs.filter(|spec| uses_saved(spec, saved));
            let users: Vec<&str> = users.map(|spec| spec.name.as_str()).collect();
            check(&status, &users, is_forced)?;
            heirs.insert(status.name.clone(), heir(client, &status)?);
        }
    }
    Ok(heirs)
}

fn heir(client: &Client, status: &VolumeStatus) -> CliResult<Option<NodeId>> {
    let name = &status.name;
    if !status.has_replica() {
        notices::note(format!(
            "Volume {name} has lost every copy, and is made anew."
        ));
        return Ok(None);
    }
    notices::note(format!(
        "Volume {name} has lost its primary, so its newest replica takes the backup's files."
    ));
    let promotion = VolumeRequest::Promote {
        name: name.clone(),
        node: String::new(),
        is_dry_run: true,
    };
    let promoted = client
        .change_replicated_volume(&promotion)?
        .volumes
        .into_iter();
    Ok(promoted
        .flat_map(|status| status.copies)
        .next()
        .map(|primary| primary.node_id))
}

/// Refuses a volume whose replica the owner must decide about.
fn check(status: &VolumeStatus, users: &[&str], is_forced: bool) -> CliResult {
    let name = &status.name;
    let promotion = format!("`skep volume promote {name}`");
    // A waiting task would start on the replica, which is usually newer than the backup.
    let remedy = match (users.is_empty(), status.has_replica()) {
        (false, true) => {
            format!("{promotion} continues on its replica, and you can restore after that")
        }
        (false, false) => format!(
            "no replica is left, so run `skep service rm {}`, and restore again",
            users.join(" ")
        ),
        (true, true) if !is_forced => {
            format!("{promotion} continues on its replica, and --force replaces that")
        }
        (true, _) => return Ok(()),
    };
    Err(format!(
        "nothing was restored, because the primary of volume {name} was on a board that has been removed: {remedy}"
    )
    .into())
}
