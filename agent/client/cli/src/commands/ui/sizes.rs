//! Gets the sizes of volumes from the nodes that hold them.
//!
//! A node walks through all its volumes' files for each request, so pages share a recent result.

use super::hub::Hub;
use super::upstream::{gather, reason};
use serde::Serialize;
use serde_json::{Value, json};
use skep_base::mutex::lock;
use skep_client::RequestResult;
use skep_types::system::DiskUsage;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The nodes of one request. `assets/sizes.js` has the same limit.
const NODES_MAX: usize = 16;
/// How long a node's sizes, or its failure, are reused.
const REUSE_TIME: Duration = Duration::from_secs(30);
/// Timeout for all nodes of a request.
const NODES_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Sizes {
    recent_by_node: Mutex<BTreeMap<String, NodeSizes>>,
}

#[derive(Serialize)]
struct NodeSizes {
    /// Bytes, by the volume's name.
    volumes: BTreeMap<String, i64>,
    note: String,
    #[serde(skip)]
    measured_at: Instant,
}

impl Sizes {
    /// `nodes` has IDs, separated by commas. A node that is not ready is left out.
    pub(super) async fn of_nodes(&self, hub: &Arc<Hub>, nodes: &str) -> Value {
        let wanted: BTreeSet<String> = nodes.split(',').take(NODES_MAX).map(String::from).collect();
        let mut due = Vec::new();
        let mut requests = Vec::new();
        for id in self.without_recent_result(&wanted) {
            let name = hub.state().name_if_ready(&id);
            if let Some(name) = name {
                requests.push(disk_usage(hub.clone(), id.clone()));
                due.push((id, name));
            }
        }
        let results = gather(NODES_TIMEOUT, requests).await;
        let mut recent = lock(&self.recent_by_node);
        for ((id, name), result) in due.into_iter().zip(results) {
            recent.insert(id, NodeSizes::new(&name, result));
        }
        let known = recent.iter().filter(|(id, _)| wanted.contains(*id));
        let known: BTreeMap<&String, &NodeSizes> = known.collect();
        json!(known)
    }

    fn without_recent_result(&self, wanted: &BTreeSet<String>) -> Vec<String> {
        let mut recent = lock(&self.recent_by_node);
        recent.retain(|_, sizes| sizes.measured_at.elapsed() < REUSE_TIME);
        let missing = wanted.iter().filter(|id| !recent.contains_key(*id));
        missing.cloned().collect()
    }
}

impl NodeSizes {
    fn new(node_name: &str, result: RequestResult<DiskUsage>) -> Self {
        let mut volumes = BTreeMap::new();
        let mut note = String::new();
        match result {
            Ok(usage) => {
                for volume in usage.volumes.unwrap_or_default() {
                    // A node reports -1 for a size that it does not know.
                    if let Some(data) = volume.usage_data.filter(|data| data.size >= 0) {
                        volumes.insert(volume.name, data.size);
                    }
                }
            }
            Err(error) => {
                let cause = reason(&error);
                note = format!("The sizes on {node_name} are unknown: {cause}");
            }
        }
        Self {
            volumes,
            note,
            measured_at: Instant::now(),
        }
    }
}

async fn disk_usage(hub: Arc<Hub>, node: String) -> RequestResult<DiskUsage> {
    hub.client().fetch_volume_usage(&node).await
}
