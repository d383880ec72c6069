//! The records that a node persists across restarts and power loss.
//!
//! They are written when an attempt is created or ends, never while a task just runs.

use super::*;
use crate::wire::ClusterInfo;

/// One record of the node's log; later ones override earlier ones. Variants
/// are only ever added at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeRecord {
    Told {
        node: NodeId,
        generation: u64,
        history_limit: i64,
    },
    Assigned {
        generation: u64,
        assigned: Box<NodeAssignment>,
    },
    Seen {
        assignment: AssignmentId,
        seen: Observed,
        /// Number of attempts so far, including removed ones.
        attempts: u32,
        /// Restarts that count against the policy.
        restarts: u32,
    },
    Dropped(AssignmentId),
    /// The leader's last cluster info. The engine reads it. The worker uses only its list of
    /// measured services.
    Bulletin(Box<ClusterInfo>),
}

impl Worker {
    pub(super) fn replay(&mut self, at: Moment, record: NodeRecord) {
        match record {
            NodeRecord::Told {
                node,
                generation,
                history_limit,
            } => {
                self.node = node;
                self.generation = generation;
                self.history_limit = history_limit;
            }
            NodeRecord::Assigned {
                generation,
                assigned,
            } => {
                self.generation = self.generation.max(generation);
                match self.runs.get_mut(&assigned.id) {
                    Some(run) => {
                        run.follow(at.now, &assigned);
                    }
                    None => self.insert(Run::new(*assigned)),
                }
            }
            NodeRecord::Seen {
                assignment,
                seen,
                attempts,
                restarts,
            } => {
                let Some(run) = self.runs.get_mut(&assignment) else {
                    return;
                };
                for attempt in &run.observed().attempts {
                    self.tasks.remove(&attempt.task);
                }
                run.restore(at.now, seen, attempts, restarts);
                for attempt in &run.observed().attempts {
                    let entry = (assignment.clone(), attempt.number);
                    self.tasks.insert(attempt.task.clone(), entry);
                }
            }
            NodeRecord::Bulletin(info) => self.measure(&info.measured),
            NodeRecord::Dropped(id) => {
                self.drop_run(&id);
            }
        }
    }

    pub(super) fn header_record(&self) -> NodeRecord {
        NodeRecord::Told {
            node: self.node.clone(),
            generation: self.generation,
            history_limit: self.history_limit,
        }
    }

    /// Returns the records that describe the complete state, for log compaction.
    pub fn all_records(&self) -> Vec<NodeRecord> {
        let runs = self.runs.values().flat_map(|run| {
            let assigned = NodeRecord::Assigned {
                generation: self.generation,
                assigned: Box::new(run.assigned().clone()),
            };
            [assigned, run.to_record()]
        });
        std::iter::once(self.header_record()).chain(runs).collect()
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<NodeRecord>("node-log-record");
    }
}
