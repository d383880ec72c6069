//! What a node reports to the leader beside its [`CopyReport`](super::CopyReport)s, whose encoding
//! cannot grow. It travels as JSON, so a new field needs only a default.

use super::OrderStage;
use crate::*;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StorageNotes {
    /// Writes to the volumes' disk hang. The node has sent SIGKILL to the containers of the volumes
    /// that fail over by themselves, which cannot exit until the disk answers.
    pub is_disk_hung: bool,
    /// By the volume's name.
    pub volumes: BTreeMap<String, VolumeNotes>,
    /// This node's progress in the orders of local points.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub local_points: Vec<OrderProgress>,
    /// Always true. Without it, a leader of 0.5.0 has this node check no adoption and keep no points of
    /// its own primaries.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub guards_data: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeNotes {
    /// The number of its restore points on this node.
    pub points: usize,
    /// What the primary's rounds have found on either side.
    pub damage: Vec<Damage>,
    pub order: Option<OrderProgress>,
    /// Whether this node could copy the directories of the volume's adoption, or why not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub adoption_check: Option<Result<(), String>>,
    /// This node may be about to get or lose a copy that it has not reported.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_busy: bool,
    /// Why this node cannot keep points of its primary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub own_points_error: Option<String>,
    /// The node whose points this one has taken over.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub took_points_of: Option<NodeId>,
    /// This node shuts down, and these replicas have everything that its tasks have written.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub final_replicas: Vec<NodeId>,
}

/// A file whose content has changed without a write.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Damage {
    /// The node whose disk has the damage.
    pub node: NodeId,
    pub path: String,
    /// A node that has the file as it was written.
    pub intact_on: Option<NodeId>,
}

/// The stage of a [`PointOrder`](super::PointOrder) that a node has finished.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OrderProgress {
    pub order: u64,
    pub stage: OrderStage,
    pub has_failed: bool,

    /// For the user.
    pub message: String,
}

impl StorageNotes {
    /// Bounds what the leader keeps of another node's notes.
    pub fn truncate(&mut self) {
        const VOLUMES_MAX: usize = 512;
        const DAMAGE_MAX: usize = 8;
        const REPLICAS_MAX: usize = 8;
        const TEXT_BYTES_MAX: usize = 600;
        let shorten = |text: &mut String| text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        self.local_points.truncate(VOLUMES_MAX);
        for progress in &mut self.local_points {
            shorten(&mut progress.message);
        }
        let mut room = 0..VOLUMES_MAX;
        self.volumes
            .retain(|name, _| super::check_name(name).is_ok() && room.next().is_some());
        for notes in self.volumes.values_mut() {
            notes.damage.retain(|damage| {
                let mut nodes = damage.intact_on.iter().chain([&damage.node]);
                nodes.all(|node| node.as_str().len() <= ID_LEN)
            });
            notes.damage.truncate(DAMAGE_MAX);
            notes.final_replicas.truncate(REPLICAS_MAX);
            notes
                .final_replicas
                .retain(|node| node.as_str().len() <= ID_LEN);
            let paths = notes.damage.iter_mut().map(|damage| &mut damage.path);
            let message = notes.order.as_mut().map(|order| &mut order.message);
            let check = notes
                .adoption_check
                .as_mut()
                .and_then(|check| check.as_mut().err());
            let errors = check.into_iter().chain(&mut notes.own_points_error);
            paths.chain(message).chain(errors).for_each(shorten);
            notes
                .took_points_of
                .take_if(|node| node.as_str().len() > ID_LEN);
        }
    }
}
