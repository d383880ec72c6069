//! Connects the election of floating addresses to gossip and to this node's tasks.

use super::*;
use crate::floating::Local;

impl Engine {
    /// Replaces the records that the leader sends to every node.
    pub(super) fn set_node_records(&mut self, records: NodeRecords) {
        self.floating.follow(&records);
        self.node_records = records;
    }

    /// Advances the election if it has work. Returns true if gossip may have output.
    pub(super) fn elect_holders(&mut self, now: Millis) -> bool {
        let is_due = self
            .gossip
            .as_ref()
            .is_some_and(|it| self.floating.is_due(now, it));
        let Some(me) = self.node.as_ref().filter(|_| is_due) else {
            return false;
        };
        let directory = self
            .cluster_info
            .as_ref()
            .map_or(&[][..], |it| &it.directory);
        let managers: Vec<NodeId> = self.listed_managers().cloned().collect();
        let restrictions = self.restrictions.as_ref();
        let running = self.local_endpoints(me).running.into_iter();
        let local = Local {
            me,
            serves: running.map(|task| task.service).collect(),
            is_stopping: self.is_stopping || self.is_back_soon,
            has_stalls: self.outages.has_stalls(now),
            exists: &|id| directory.binary_search_by(|it| it.service.cmp(id)).is_ok(),
            is_trusted: &|node, service| {
                restrictions
                    .is_none_or(|it| managers.contains(node) || it.grants(node, service, &[]))
            },
        };
        if let Some(gossip) = &mut self.gossip {
            self.floating.advance(now, gossip, &local);
            gossip.set_floating_claims(now, self.floating.encode_claims());
        }
        true
    }
}
