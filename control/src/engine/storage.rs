//! Carries the state of each node's disk, its volumes and its host paths to the leader.

use super::leader::LeaderState;
use super::*;
use crate::plan::{self, PlanInput};
use crate::request::{Accepted, Context};
use skep_model::data_report::{DataReport, DiskFault};
use skep_model::replication::{self, CopyReports, VolumeRequest};
use skep_model::stack::StackRequest;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum length of a disk error and of a volume's name, in bytes.
const TEXT_BYTES_MAX: usize = 255;

impl Engine {
    pub(super) fn set_disk_error(&mut self, error: Option<String>) {
        self.change_storage(|storage| storage.disk_error = error);
    }

    pub(super) fn set_volumes(&mut self, volumes: VolumeInventory) {
        self.change_storage(|storage| storage.volumes = Some(volumes));
    }

    pub(super) fn set_paths(&mut self, paths: PathInventory) {
        self.change_storage(|storage| storage.paths = paths);
    }

    pub(super) fn set_copies(&mut self, copies: CopyReports) {
        self.change_storage(|storage| storage.copies = Some(copies));
    }

    pub(super) fn set_notes(&mut self, notes: replication::StorageNotes) {
        self.change_storage(|storage| storage.notes = Some(notes));
    }

    pub(super) fn set_data(&mut self, data: DataReport) {
        self.change_storage(|storage| {
            let failed_disks = storage.data.take().unwrap_or_default().failed_disks;
            storage.data = Some(DataReport {
                failed_disks,
                ..data
            });
        });
    }

    pub(super) fn set_failed_disks(&mut self, disks: BTreeMap<String, DiskFault>) {
        self.change_storage(|storage| storage.data.get_or_insert_default().failed_disks = disks);
    }

    fn change_storage(&mut self, change: impl FnOnce(&mut NodeStorage)) {
        let mut storage = NodeStorage::clone(&self.storage);
        change(&mut storage);
        truncate(&mut storage);
        if storage == *self.storage {
            return;
        }
        self.storage = Arc::new(storage);
        self.reporter.mark_description();
        if let Some(manager) = &mut self.manager {
            manager.replan();
        }
    }
}

impl crate::view::VolumeStatuses for Engine {
    fn statuses(&self) -> Vec<replication::VolumeStatus> {
        let has_any = self
            .state
            .records::<replication::ReplicatedVolume>()
            .next()
            .is_some();
        let Some(leader) = self.leader_state() else {
            return Vec::new();
        };
        let Some(node) = &self.node else {
            return Vec::new();
        };
        if !has_any {
            return Vec::new();
        }
        let input = PlanInput {
            state: &self.state,
            seen: &self.observed,
            usage: &leader.usage,
            reaches: &leader.liveness,
            described: &leader.descriptions,
            leader: node,
            now: self.now,
            wall: self.state.time(),
        };
        // Showing creates no ID.
        let request = VolumeRequest::Show { name: None };
        let mut random = Random::new([0; 32]);
        let shown = plan::evaluate_volume_request(input, &mut random, &request);
        shown.map(|(_, reply)| reply.volumes).unwrap_or_default()
    }
}

impl LeaderState {
    fn plan_input<'a>(&'a self, context: &Context<'a>) -> PlanInput<'a> {
        PlanInput {
            state: context.state,
            seen: context.observed,
            usage: &self.usage,
            reaches: &self.liveness,
            described: &self.descriptions,
            leader: context.node,
            now: context.time.now,
            wall: context.wall,
        }
    }

    /// Evaluates a change of a stack, with what the nodes have reported of its volumes.
    pub(super) fn evaluate_stack(
        &self,
        mut context: Context<'_>,
        evidence: crate::stack::Evidence<'_>,
        request: StackRequest,
        is_disk_low: &dyn Fn(&NodeId) -> bool,
    ) -> Result<Accepted, ApiError> {
        let input = self.plan_input(&context);
        let deploy = match &request {
            StackRequest::Deploy(deploy) => Some(deploy.as_ref().clone()),
            _ => None,
        };
        let with_point = crate::stack::update_with_point(context.state, &request);

        crate::stack::evaluate_and_check(&mut context, evidence, request, |changes, report| {
            if let Some(stack) = with_point
                && let Some(reason) = plan::lacking_point(input, &stack, is_disk_low)
            {
                return Err(ApiError::conflict(reason));
            }
            deploy.map_or(Ok(()), |deploy| {
                plan::check_release(input, &deploy, changes, report, is_disk_low)
            })
        })
    }

    /// Begins a restore to points. A stack's rollback is only checked here. It is made once the files are
    /// exchanged, so that no task of either revision starts on the other's data.
    pub(super) fn evaluate_restore(
        &self,
        mut context: Context<'_>,
        evidence: crate::stack::Evidence<'_>,
        request: &replication::RestoreRequest,
    ) -> Result<Accepted, ApiError> {
        let input = self.plan_input(&context);
        let restore = plan::restore_of_points(input, context.random, request)?;
        if let Some(step) = &request.rollback {
            let rollback = StackRequest::Rollback {
                stack: step.stack.clone(),
                revision: Some(step.to),
            };
            crate::stack::evaluate(&mut context, evidence, rollback)?;
        }
        Ok(Accepted {
            reply: RequestReply::Restoring(restore.id),
            changes: crate::stack::begin_restore(&mut context, evidence, restore, None)?,
        })
    }

    /// Evaluates a request about replicated volumes, with what the nodes have reported of them.
    pub(super) fn evaluate_volume(
        &self,
        context: Context<'_>,
        request: &VolumeRequest,
    ) -> Result<Accepted, ApiError> {
        let input = self.plan_input(&context);
        let (changes, reply) = plan::evaluate_volume_request(input, context.random, request)?;
        Ok(Accepted {
            changes,
            reply: RequestReply::Volume(reply),
        })
    }

    /// Lets a service start on the data that the nodes have reported.
    pub(super) fn accept_data(
        &self,
        context: &Context<'_>,
        service: &str,
    ) -> Result<Accepted, ApiError> {
        let service = context.state.find_service(service)?;
        let acceptance = plan::accept_data(self.plan_input(context), service)?;
        Ok(Accepted {
            changes: acceptance.changes,
            reply: RequestReply::Service {
                id: service.id.clone(),
                warnings: acceptance.sentences,
            },
        })
    }

    /// Records what came with a node's description.
    pub(super) fn set_storage(&mut self, node: &NodeId, mut storage: Option<Arc<NodeStorage>>) {
        match &mut storage {
            Some(storage) if self.storage.get(node) == Some(storage) => return,
            Some(storage) => {
                truncate(Arc::make_mut(storage));
                self.storage.insert(node.clone(), storage.clone());
            }
            None => drop(self.storage.remove(node)),
        }
        self.liveness.note_storage(node, storage);
    }
}

/// Converts the times in a node's report from its clock to the leader's.
pub(super) fn rebase(
    mut storage: Arc<NodeStorage>,
    theirs: Millis,
    ours: Millis,
) -> Arc<NodeStorage> {
    for (_, copy) in Arc::make_mut(&mut storage).copies.iter_mut().flatten() {
        copy.rebase(theirs, ours);
    }
    storage
}

fn truncate_copies(copies: &mut CopyReports) {
    /// Leaves room for a path and a remedy.
    const ERROR_BYTES_MAX: usize = 600;
    /// Counts volumes and their replicas.
    const ENTRIES_MAX: usize = 2_048;
    let mut room = 0..ENTRIES_MAX;
    copies.retain(|name, copy| {
        replication::check_name(name).is_ok() && room.nth(copy.links.len()).is_some()
    });
    for copy in copies.values_mut() {
        copy.links.retain(|node, _| node.as_str().len() <= ID_LEN);
        let links = copy.links.values_mut().flat_map(|link| {
            [
                link.fault.as_mut().map(|it| &mut it.1),
                link.prepared.as_mut().and_then(|it| it.1.as_mut().err()),
            ]
        });
        for error in links
            .flatten()
            .chain(copy.error.as_mut().map(|it| &mut it.1))
        {
            error.truncate(error.floor_char_boundary(ERROR_BYTES_MAX));
            error.shrink_to_fit();
        }
    }
}

fn truncate(storage: &mut NodeStorage) {
    storage.copies.iter_mut().for_each(truncate_copies);
    storage.data.iter_mut().for_each(DataReport::truncate);
    if let Some(notes) = &mut storage.notes {
        notes.truncate();
    }
    let mut room = 0..HOST_PATHS_MAX;
    storage
        .paths
        .retain(|path, _| path.len() < PATH_BYTES_MAX && room.next().is_some());
    let reasons = storage
        .paths
        .values_mut()
        .filter_map(|(_, state)| match state {
            PathState::Unavailable(reason) => Some(reason),
            _ => None,
        });
    for error in reasons.chain(&mut storage.disk_error) {
        error.truncate(error.floor_char_boundary(TEXT_BYTES_MAX));
        error.shrink_to_fit();
    }
    storage.volumes.take_if(|all| {
        all.len() > VOLUMES_MAX || all.keys().any(|name| name.len() > TEXT_BYTES_MAX)
    });
}
