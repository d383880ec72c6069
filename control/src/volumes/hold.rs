//! The record of the services whose tasks a restore keeps from running. Their specs stay as they are, so a
//! restore that is undone has changed nothing.

use crate::state::records::{RESTORE_HOLD, Record, RecordKind};
use crate::state::{State, uses_saved};
use serde::{Deserialize, Serialize};
use skep_model::backup::SavedVolume;
use skep_model::*;
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Hold {
    /// The stacks that get other services. Those without data would otherwise meet the other data.
    pub(crate) stacks: BTreeSet<String>,
    /// The same for services outside any stack.
    pub(crate) services: BTreeSet<String>,
    /// The data that is replaced.
    pub(crate) volumes: Vec<SavedVolume>,
    /// The name of the point of the replaced files. It also serves the release that the restore makes.
    pub(crate) point: Option<String>,
    /// The planner removes the record, once it has noticed that release.
    pub(crate) has_ended: bool,
    pub(crate) has_exchanged: bool,
}

impl Record for Hold {
    const KIND: &'static RecordKind = &RESTORE_HOLD;
}

impl Hold {
    pub(crate) fn covers(&self, spec: &ServiceSpec) -> bool {
        let stack = spec.labels.get(STACK_LABEL);
        stack.is_some_and(|stack| self.stacks.contains(stack))
            || self.services.contains(&spec.name)
            || self.volumes.iter().any(|saved| uses_saved(spec, saved))
    }

    pub(crate) fn has_volume(&self, name: &str) -> bool {
        self.volumes.iter().any(|saved| saved.title() == name)
    }
}

impl State {
    /// Returns true if a restore keeps the service's tasks from running.
    pub fn is_held_for_restore(&self, spec: &ServiceSpec) -> bool {
        self.records::<Hold>().any(|(_, hold)| hold.covers(spec))
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        skep_compat::json::<super::Hold>("restore-hold");
    }
}
