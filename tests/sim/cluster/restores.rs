//! Stands in for the leader's agent in a restore.

use super::Cluster;
use super::operators::Subject;
use skep_control::engine::Request;
use skep_model::TaskState;
use skep_model::data_restore::{DataRestore, RestoreOrder, RestorePart, RestoreStep, StepAnswer};

impl Cluster {
    /// Takes the next step of the leader's restore. Returns the part whose files are to be exchanged now.
    pub(crate) fn take_restore_step(&mut self, leader: usize) -> Option<RestorePart> {
        let view = self.view_of(leader).filter(|view| view.is_leader())?;
        let state = view.state();
        let restore: DataRestore = state.record("")?;
        let held = state
            .services()
            .filter(|service| state.is_held_for_restore(&service.spec));
        let is_stopping = held
            .flat_map(|service| view.tasks_of(&service.id))
            .any(|task| matches!(task.status.state, TaskState::Starting | TaskState::Running));
        let (answer, part) = match restore.step()? {
            RestoreStep::Hold if is_stopping => return None,
            RestoreStep::AwaitPoint => return None,
            RestoreStep::Exchange(part) => (StepAnswer::Exchanged(Vec::new()), Some(part.clone())),
            _ => (StepAnswer::Done, None),
        };
        let version = state.record_version::<DataRestore>("");
        let order = RestoreOrder::Advance {
            version,
            answer,
            waited_ms: 0,
        };
        self.submit(
            leader,
            Request::DataRestore(Box::new(order)),
            Subject::Agent,
        );
        part
    }
}
