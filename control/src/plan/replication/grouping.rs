//! Decides which volumes are one group. A group's key is the least of its volumes' names.

use super::group::User;
use super::*;

/// The most volumes that one round takes.
const VOLUMES_MAX: usize = 64;

/// One service's use of one volume.
pub(super) struct Use<'a> {
    pub(super) user: User<'a>,
    /// The options that the service writes, if it wants the volume replicated.
    pub(super) written: Option<Labels>,
    /// Each slot of the service has such a volume, and the slots are meant to be on different nodes.
    pub(super) is_one_of_many: bool,
}

pub(super) struct Keys<'a> {
    pub(super) by_volume: BTreeMap<&'a str, &'a str>,
}

impl<'a> Keys<'a> {
    pub(super) fn of(records: &BTreeMap<&'a str, ReplicatedVolume>) -> Self {
        Self {
            by_volume: records.keys().map(|name| (*name, *name)).collect(),
        }
    }

    pub(super) fn join(&mut self, one: &str, other: &str) {
        let one = self.by_volume[one];
        let other = self.by_volume[other];
        for key in self
            .by_volume
            .values_mut()
            .filter(|key| [one, other].contains(key))
        {
            *key = one.min(other);
        }
    }

    /// Joins the groups of each stack that have their primary on one node, so that a database and
    /// the files that it refers to are one instant.
    pub(super) fn join_stacks(
        &mut self,
        state: &State,
        records: &BTreeMap<&'a str, ReplicatedVolume>,
        uses: &BTreeMap<&'a str, Vec<Use<'_>>>,
    ) {
        let mut earlier: BTreeMap<(&String, &NodeId), Vec<&str>> = BTreeMap::new();
        for (name, own) in uses {
            let labels = own.iter().map(|used| &used.user.service.spec.labels);
            for stack in labels
                .filter_map(|labels| labels.get(STACK_LABEL))
                .collect::<BTreeSet<_>>()
            {
                let others = earlier.entry((stack, &records[name].primary)).or_default();
                match others
                    .iter()
                    .find(|other| self.fit_together(state, uses, name, other))
                {
                    Some(other) => self.join(name, other),
                    None => others.push(name),
                }
            }
        }
    }

    /// Returns true if the groups of two volumes could share their options and their node. Groups
    /// that no node allows together must stay free to move apart.
    fn fit_together(
        &self,
        state: &State,
        uses: &BTreeMap<&str, Vec<Use<'_>>>,
        one: &str,
        other: &str,
    ) -> bool {
        let keys = [self.by_volume[one], self.by_volume[other]];
        let members = self.by_volume.iter().filter(|(_, key)| keys.contains(key));
        let members: Vec<_> = members.filter_map(|(name, _)| uses.get(name)).collect();
        let all = || members.iter().copied().flatten();
        let failovers = all().filter_map(|used| used.written.as_ref()?.get("failover"));
        members.len() <= VOLUMES_MAX
            && all().all(|used| !used.is_one_of_many)
            && failovers.collect::<BTreeSet<_>>().len() < 2
            && state
                .nodes()
                .any(|node| all().all(|used| used.user.allows(state, node)))
    }
}
