//! The pending tasks of one revision, in relation to the tasks that they replace.
//!
//! Invariant: a task whose desired state is `Ready` starts only after the other tasks of its slot
//! have stopped, so it may be given their ports and reservations.

use super::NodeLoads;
use crate::plan::*;
use std::rc::Rc;

pub(super) struct Group<'a> {
    pub(super) service: &'a Service,
    /// The service's index in [`NodeLoads`].
    pub(super) index: usize,
    pub(super) revision: u64,
    pub(super) requirement: Rc<Requirement>,
    /// The service's tasks that have a node, by slot and oldest first.
    slots: BTreeMap<u64, Vec<&'a Assignment>>,
}

impl<'a> Group<'a> {
    pub(super) fn new(
        state: &'a State,
        loads: &mut NodeLoads<'_>,
        service: &'a Service,
        first: &Assignment,
    ) -> Self {
        let mut slots: BTreeMap<u64, Vec<&Assignment>> = BTreeMap::new();
        for task in state
            .assignments_of(&service.id)
            .filter(|it| it.node.is_some())
        {
            slots.entry(task.slot).or_default().push(task);
        }
        slots
            .values_mut()
            .for_each(|slot| slot.sort_by_key(|task| task.born));
        let index = loads.service_index(&service.id);
        Self {
            service,
            index,
            revision: first.revision,
            requirement: loads.requirement(index, first),
            slots,
        }
    }

    pub(super) fn slot(&self, task: &Assignment) -> &[&'a Assignment] {
        self.slots.get(&task.slot).map_or(&[], Vec::as_slice)
    }

    /// Returns the tasks of the slot that hold resources.
    pub(super) fn predecessors(
        &self,
        input: PlanInput<'_>,
        task: &Assignment,
    ) -> Vec<&'a Assignment> {
        self.slot(task)
            .iter()
            .copied()
            .filter(|old| input.is_alive(old))
            .collect()
    }

    /// Returns the tasks whose resources `task` may be given.
    pub(super) fn inherited(&self, input: PlanInput<'_>, task: &Assignment) -> Vec<&'a Assignment> {
        match task.desired {
            TaskState::Ready => self.predecessors(input, task),
            _ => Vec::new(),
        }
    }

    /// Returns why the task does not fit on the node at `index`.
    pub(super) fn failure(
        &self,
        input: PlanInput<'_>,
        loads: &mut NodeLoads<'_>,
        task: &Assignment,
        index: usize,
    ) -> Option<FilterFailure> {
        self.failure_without(loads, &self.inherited(input, task), index)
    }

    /// Like `failure`, if the task waited for its predecessors to stop.
    pub(super) fn failure_after_handover(
        &self,
        input: PlanInput<'_>,
        loads: &mut NodeLoads<'_>,
        task: &Assignment,
        index: usize,
    ) -> Option<FilterFailure> {
        self.failure_without(loads, &self.predecessors(input, task), index)
    }

    fn failure_without(
        &self,
        loads: &mut NodeLoads<'_>,
        leaving: &[&Assignment],
        index: usize,
    ) -> Option<FilterFailure> {
        loads.with_released(leaving, |it| {
            it.failed_filter(index, self.index, &self.requirement)
        })
    }

    /// Returns the node of the task that `task` replaces. It has most of the image.
    pub(super) fn previous_node(&self, loads: &NodeLoads<'_>, task: &Assignment) -> Option<usize> {
        let slot = self.slot(task);
        let old = slot.iter().find(|old| old.is_live()).or(slot.last());
        loads.node_index_of(old.filter(|_| task.by_update)?)
    }

    /// Counts, for each node, the live tasks that have a successor, or whose slot is in `pending`.
    pub(super) fn leaving(
        &self,
        pass: &PlanPass<'_>,
        loads: &NodeLoads<'_>,
        pending: &BTreeSet<u64>,
    ) -> BTreeMap<usize, u64> {
        let mut leaving = BTreeMap::new();
        for (number, slot) in &self.slots {
            let live = slot
                .iter()
                .rev()
                .filter(|it| it.is_live() && !pass.ended.contains(&it.id));
            let old = live.skip(usize::from(!pending.contains(number)));
            for index in old
                .filter(|it| pass.input.is_alive(it))
                .filter_map(|it| loads.node_index_of(it))
            {
                *leaving.entry(index).or_default() += 1;
            }
        }
        leaving
    }

    /// Returns true if a task of the service is stopping or has a successor, and so will soon free
    /// its resources.
    pub(super) fn is_freeing(&self, pass: &PlanPass<'_>) -> bool {
        let input = pass.input;
        self.slots.values().any(|slot| {
            let mut alive = slot
                .iter()
                .filter(|it| input.is_alive(it) && !input.is_on_down_node(it));
            let stops = |it: &&Assignment| !it.is_live() || pass.ended.contains(&it.id);
            alive.next().is_some_and(stops) || alive.next().is_some()
        })
    }
}
