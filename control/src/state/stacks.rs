//! The records of stacks, and what their retained revisions still need.

use super::records::{BUNDLE_PASSPHRASE, Record, RecordKind, STACK, STACK_CONTENT};
use super::*;
use skep_model::error::ApiError;
use skep_model::origin::ProjectServices;
use skep_model::stack::{BundlePassphrase, StackContent, StackHistory};
use skep_model::updates::Isolation;
use skep_model::updates::{ProjectUpdates, Update};

impl Record for StackHistory {
    const KIND: &'static RecordKind = &STACK;
}

impl Record for StackContent {
    const KIND: &'static RecordKind = &STACK_CONTENT;
}

impl Record for BundlePassphrase {
    const KIND: &'static RecordKind = &BUNDLE_PASSPHRASE;
}

impl State {
    pub(crate) fn stack_content(&self, stack: &str, revision: u64) -> Option<StackContent> {
        self.record(&StackContent::id(stack, revision))
    }

    pub(crate) fn stack_services(&self, stack: &str) -> impl Iterator<Item = &Service> {
        let services = self.services();
        services.filter(move |it| {
            it.spec
                .labels
                .get(STACK_LABEL)
                .is_some_and(|it| it == stack)
        })
    }

    pub fn ways_back<'a>(&self, stack: &'a str) -> replication::WaysBack<'a> {
        let mut services = self.stack_services(stack);
        let is_project = services.any(|service| is_compose(&service.spec.labels));
        replication::WaysBack { stack, is_project }
    }

    /// Refuses `what` if one of the `nodes` is too old for it. Every such refusal comes from here.
    pub(crate) fn require_upgrade<'a>(
        &self,
        what: &str,
        nodes: impl IntoIterator<Item = &'a NodeId>,
    ) -> Result<(), ApiError> {
        let mut nodes = nodes.into_iter().filter_map(|id| self.node(id));
        match nodes.find(|node| node.runs_oldest_version()) {
            None => Ok(()),
            Some(node) => Err(ApiError::invalid(format!(
                "{what} needs a newer skep on {}: run \"skep swarm upgrade\"",
                node.display_name()
            ))),
        }
    }

    /// Returns the services that the stack's revisions record: all but its one-offs.
    pub(crate) fn revision_services(&self, stack: &str) -> impl Iterator<Item = &Service> {
        let services = self.stack_services(stack);
        services.filter(|service| !skep_model::is_one_off(&service.spec.labels))
    }

    /// Returns none for a stack that is down.
    pub(crate) fn project_services(&self, stack: &str) -> ProjectServices {
        let mut services = ProjectServices::default();
        let prefix = format!("{stack}_");
        for Service { spec, .. } in self.revision_services(stack) {
            let image = spec.labels.get(skep_model::labels::IMAGE_LABEL);
            let image = image.unwrap_or(&spec.task_template.container_spec.image);
            let key = spec.name.strip_prefix(&prefix).unwrap_or(&spec.name);
            services.add(stack, key, image);
        }
        services
    }

    /// Returns a service's spec without what changes between two deploys of one file.
    pub(crate) fn recorded_spec(&self, service: &Service) -> ServiceSpec {
        let mut spec = service.spec.clone();
        spec.task_template.force_update = 0;
        spec.start();
        spec.start_after_restore();
        // The owner has chosen to leave data behind in one deploy, and not in each rollback to it.
        spec.labels.remove(LEAVE_DATA_LABEL);
        if let Some(scale) = spec.autoscale() {
            spec.set_replicas(scale.min);
        }
        for attachment in &mut spec.task_template.networks {
            if let Some(network) = self.network(&attachment.target.as_str().into()) {
                attachment.target.clone_from(&network.spec.name);
            }
        }
        spec
    }

    /// Returns true while a restore is under way, or a restore point of the stack is made.
    pub(crate) fn is_changing_data(&self, stack: &str) -> bool {
        let restore = self.record::<data_restore::DataRestore>("");
        let mut orders = self.records::<replication::PointOrder>();
        restore.is_some_and(|restore| restore.is_open())
            || orders.any(|(_, order)| !order.is_older_restore() && order.stacks.contains(stack))
    }

    /// Returns the update that the present rollout of a stack belongs to.
    pub(crate) fn current_update(&self, stack: &str) -> Option<Update> {
        let update = self.record::<ProjectUpdates>(stack)?.latest?;
        let history: StackHistory = self.record(stack)?;
        (update.since == history.rollout.since).then_some(update)
    }

    /// Returns the isolation of a stack's tasks, also if the update that needs it has just ended.
    pub(crate) fn isolation(&self, stack: &str) -> Option<Isolation> {
        self.record::<ProjectUpdates>(stack)?.isolation
    }

    /// Returns the service specs of all retained revisions of stacks. Each call decodes them.
    pub fn revision_specs(&self) -> impl Iterator<Item = ServiceSpec> {
        let contents = self.records::<StackContent>();
        contents.flat_map(|(_, content)| content.services)
    }

    /// Returns the secrets and configs of all retained revisions of stacks.
    pub(crate) fn revision_files(&self) -> impl Iterator<Item = FileId> {
        let contents = self.records::<StackContent>();
        contents.flat_map(|(_, content)| content.files.into_iter().map(|file| file.id))
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::json::<StackHistory>("stack-history");
        skep_compat::json::<StackContent>("stack-revision");
        skep_compat::json::<BundlePassphrase>("bundle-passphrase");
    }
}
