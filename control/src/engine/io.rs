//! The engine's input and output in their extensible forms, and the released entry points that wrap
//! [`Engine::handle`]. The released [`Input`] and [`Effects`] cannot grow, because programs may
//! match on all their variants and fields.

use super::*;
use crate::catalog::reload::RenderStatus;

/// Any input of the engine.
#[derive(Clone, Debug)]
pub enum AnyInput {
    Released(Input),
    /// A client's request. Its reply carries the same ticket.
    Operation(Ticket, Operation),
    /// Like `Operation`, with the name of its caller for the history.
    Ordered(Ticket, Operation, String),
    /// Why the data directory cannot be written, or `None` when it can again.
    DiskError(Option<String>),
    /// What is wrong with this machine. Sent on every change.
    Machine(health::MachineFaults),
    /// This node's named volumes. Sent at startup and on every change.
    Volumes(VolumeInventory),
    /// The answers to [`View::path_queries`](crate::view::View::path_queries). Sent on every change.
    Paths(PathInventory),
    /// What the agent knows about floating addresses and mDNS names.
    Lan(crate::floating::LanInput),
    /// This node's copies of replicated volumes. Sent at startup and on every change.
    Copies(crate::model::replication::CopyReports),
    /// A message from another node.
    Received(Peer, AnyMessage),
    /// A task's container was prepared, and its image exposes these ports.
    Prepared(Observation, Vec<u16>),
    /// The state of a task's catalogue configs has changed.
    Rendered(TaskId, RenderStatus),
    /// The volumes of a task did not get these files of its project.
    HeldBack(TaskId, String),
    /// A task is to be replaced on its node, for this reason. That is no failure.
    Restart(TaskId, String),
    /// What `Copies` has no field for. Sent before it.
    Notes(crate::model::replication::StorageNotes),
    /// What this agent has seen of its services' data, without the disks. Sent on every change.
    Data(crate::model::data_report::DataReport),
    /// The failed disks with such data, by their mount points. Sent on every change.
    FailedDisks(std::collections::BTreeMap<String, crate::model::data_report::DiskFault>),
    /// The faults among this agent's warnings. Sent on every change.
    Agent(health::AgentFaults),
    /// The node has set files of a task's volumes aside. The sentence says how to get them back.
    SetAside(TaskId, String),
    /// A user stops the container of this task of a Compose project.
    StopContainer(TaskId),
    /// A user starts it again.
    StartContainer(TaskId),
}

impl From<Input> for AnyInput {
    fn from(input: Input) -> Self {
        Self::Released(input)
    }
}

/// Any work for the caller. [`Effects`] describes the fields and the order in which to perform
/// them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct AnyEffects {
    pub routes: Option<Routes>,
    pub steps: Vec<Step>,
    pub writes: Vec<Write>,
    pub stored: u64,
    pub answers: Vec<(Ticket, Result<AnyReply, ApiError>)>,
    pub events: Vec<Event>,
    /// What to append to this node's history.
    pub history: Vec<crate::view::HistoryEvent>,
    pub sends: Vec<(Contact, AnyMessage)>,
    pub datagrams: Vec<Datagram>,
    pub trust: Option<Trust>,
    pub lock: Option<Lock>,
    pub rekeyed: Option<LogKey>,
    pub wake_at: Option<Millis>,
}

impl AnyEffects {
    /// Returns the effects that have a released form.
    fn into_released(self) -> Effects {
        let answers = self.answers.into_iter();
        let answers = answers.map(|(ticket, reply)| (ticket, reply.map(AnyReply::into_released)));
        let sends = self.sends.into_iter().filter_map(|(to, message)| {
            let message = message.into_released()?;
            Some(OutgoingMessage { to, message })
        });
        Effects {
            routes: self.routes,
            steps: self.steps,
            writes: self.writes,
            stored: self.stored,
            answers: answers.collect(),
            events: self.events,
            sends: sends.collect(),
            datagrams: self.datagrams,
            trust: self.trust,
            lock: self.lock,
            rekeyed: self.rekeyed,
            wake_at: self.wake_at,
        }
    }
}

impl Engine {
    /// Like [`Self::handle`], for the released inputs and effects.
    pub fn step(&mut self, now: Millis, wall: WallTime, input: Input) -> Effects {
        self.handle(now, wall, input.into()).into_released()
    }

    /// Like [`Self::step`], for [`AnyInput::Operation`].
    pub fn submit(
        &mut self,
        now: Millis,
        wall: WallTime,
        ticket: Ticket,
        operation: Operation,
    ) -> Effects {
        let input = AnyInput::Operation(ticket, operation);
        self.handle(now, wall, input).into_released()
    }

    /// Like [`Self::step`], for [`AnyInput::Rendered`].
    pub fn report_render(
        &mut self,
        now: Millis,
        wall: WallTime,
        task: &TaskId,
        status: RenderStatus,
    ) -> Effects {
        let input = AnyInput::Rendered(task.clone(), status);
        self.handle(now, wall, input).into_released()
    }
}
