//! Finds the disks with data that have failed, and the data that is not what the record knows.

use super::*;
use crate::volumes::known::Writers;
use skep_model::data_report::DiskFault;
use skep_model::data_terms::mismatch_remedy;

/// A disk may be mounted this many ms after its board has joined the fleet.
const LATE_DISK_MS: u64 = 15_000;

pub(super) fn find(view: View<'_>) -> Vec<Finding> {
    let nodes = view.state().nodes();
    let disks = nodes.filter_map(|node| failed_disks(view, node));
    disks.chain(replaced(view)).collect()
}

fn failed_disks(view: View<'_>, node: &Node) -> Option<Finding> {
    let disks = &view.storage?.get(&node.id)?.data.as_ref()?.failed_disks;
    if disks.is_empty() {
        return None;
    }
    let name = node.display_name();
    let described = disks.iter().map(|(point, fault)| {
        let state = match fault {
            DiskFault::Unmounted => "is not mounted",
            DiskFault::ReadOnly => "is read-only",
            DiskFault::Hangs => "hangs",
            DiskFault::Errors => "answers with I/O errors",
        };
        format!("the disk at {point} {state}")
    });
    let described: Vec<String> = described.collect();
    let summary = format!("on {name}, {}", described.join(", and "));
    let mut remedy = format!(
        "services keep data there, so check the disk's cable and power, and run `skep node reboot \
         {name}`. If it fails again, replace it, and restore a backup"
    );
    if disks.values().any(|fault| *fault == DiskFault::ReadOnly) {
        remedy += ". If it is read-only on purpose, add `:ro` to the services' mounts";
    }
    let object = Object::new(ObjectType::Node, node.id.as_str(), name);
    let finding = object.critical(Kind::DataDiskFailed, summary, remedy);
    let may_be_late = disks.values().all(|fault| *fault == DiskFault::Unmounted);
    Some(finding.after(if may_be_late { LATE_DISK_MS } else { 0 }))
}

fn replaced(view: View<'_>) -> Vec<Finding> {
    let state = view.state();
    let mut writers = None;
    let mut all = Vec::new();
    for (title, record) in state.datasets() {
        for (holder, copy) in &record.identities {
            let Some(mismatch) = &copy.mismatch else {
                continue;
            };
            let services = writers.get_or_insert_with(|| Writers::new(state)).of(title);
            let Some(Service { spec, .. }) = services.first().copied() else {
                continue;
            };
            let host = state.node(holder).map(Node::display_name);
            let place = host.map(|host| format!(" on {host}")).unwrap_or_default();
            let name = &spec.name;
            let summary = format!("{title}{place} {}", mismatch.describe(name));
            let remedy = mismatch_remedy(name, &spec.labels);
            let id = format!("{title}@{holder}");
            let object = Object::new(ObjectType::Volume, &id, title);
            all.push(object.warning(Kind::DataReplaced, summary, remedy));
        }
    }
    all
}
