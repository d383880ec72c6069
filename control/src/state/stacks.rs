//! The records of stacks, and what their retained revisions still need.

use super::records::{BUNDLE_PASSPHRASE, Record, RecordKind, STACK, STACK_CONTENT};
use super::*;
use crate::model::stack::{BundlePassphrase, StackContent, StackHistory};

impl Record for StackHistory {
    const KIND: &'static RecordKind = &STACK;
}

impl Record for StackContent {
    const KIND: &'static RecordKind = &STACK_CONTENT;
}

impl Record for BundlePassphrase {
    const KIND: &'static RecordKind = &BUNDLE_PASSPHRASE;
}

impl StackContent {
    /// Returns the ID of the record that holds a revision's content.
    pub(crate) fn id(stack: &str, revision: u64) -> String {
        format!("{stack}.{revision}")
    }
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

    /// Returns the services that the stack's revisions record: all but its one-offs.
    pub(crate) fn revision_services(&self, stack: &str) -> impl Iterator<Item = &Service> {
        let services = self.stack_services(stack);
        services.filter(|service| !crate::model::is_one_off(&service.spec.labels))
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
