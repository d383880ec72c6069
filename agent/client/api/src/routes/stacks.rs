//! The routes of whole stacks, which Docker lacks.

use crate::{Client, Query, RequestResult, percent_encode};
use skep_model::origin::ProjectOrigin;
use skep_model::project::{OperationStatus, StatusQuery, Verb};
use skep_model::project_files::ProjectFiles;
use skep_model::stack::StackReport;
use skep_model::updates::ImageStatus;
use skep_types::bundle::{DirectoryIdentity, StackImage};
use skep_types::stack::{Deploy, Operate, Stack};
use skep_types::timeline::Timeline;
use std::path::Path;

pub(super) fn stack_path(stack: &str, rest: &str) -> String {
    format!("/skep/v1/stacks/{}{rest}", percent_encode(stack))
}

impl Client {
    /// An unknown stack is empty, so status 404 means that the daemon lacks the route.
    pub fn inspect_stack(&self, stack: &str) -> RequestResult<Stack> {
        self.get_as(&stack_path(stack, ""))
    }

    /// Returns the images of a stack that the fleet watches for newer ones.
    pub fn stack_updates(&self, stack: &str) -> RequestResult<Vec<ImageStatus>> {
        let stack: Stack = self.get_as(&stack_path(stack, "?updates=1"))?;
        Ok(stack.updates.unwrap_or_default())
    }

    /// Returns the origin of a project or, if the fleet lacks it, those of the others.
    pub fn project_origins(&self, stack: &str) -> RequestResult<Vec<ProjectOrigin>> {
        let stack: Stack = self.get_as(&stack_path(stack, "?origins=1"))?;
        Ok(stack.origins)
    }

    /// It is empty for an unknown stack.
    pub fn stack_timeline(&self, stack: &str) -> RequestResult<Timeline> {
        self.get_as(&stack_path(stack, "/timeline"))
    }

    pub fn deploy_stack(&self, stack: &str, deploy: &Deploy) -> RequestResult<StackReport> {
        self.post_as(&stack_path(stack, "/deploy"), deploy)
    }

    /// Orders a verb that deploys no files.
    pub fn operate(&self, stack: &str, verb: Verb, body: &Operate) -> RequestResult<StackReport> {
        self.post_as(&stack_path(stack, &format!("/{}", verb.as_str())), body)
    }

    pub fn operation_status(
        &self,
        stack: &str,
        query: &StatusQuery,
    ) -> RequestResult<OperationStatus> {
        self.post_as(&stack_path(stack, "/status"), query)
    }

    /// Returns a stack to `revision`, or else to the one before the current one.
    pub fn roll_back_stack(
        &self,
        stack: &str,
        revision: Option<u64>,
    ) -> RequestResult<StackReport> {
        let revision = revision.map(|number| number.to_string());
        let query = Query::new().with_nonempty("revision", &revision.unwrap_or_default());
        self.post_as(&query.append_to(&stack_path(stack, "/rollback")), &())
    }

    /// Has the node fetch the stack's images from the others, and lists those that it then has.
    pub fn gather_stack_images(&self, stack: &str) -> RequestResult<Vec<StackImage>> {
        self.post_as(&stack_path(stack, "/images"), &())
    }

    /// Has the fleet keep a project's files. Unless it `replaces` them, those that it has stay.
    pub fn keep_project_files(
        &self,
        stack: &str,
        files: &ProjectFiles,
        replaces: bool,
    ) -> RequestResult<()> {
        let query = Query::new().flag("replace", replaces);
        self.post_as(&query.append_to(&stack_path(stack, "/files")), files)
    }

    /// Returns the identity of the directory that the node has at `path`.
    pub fn identify_directory(&self, path: &Path) -> RequestResult<DirectoryIdentity> {
        let query = Query::new().with("path", path.to_string_lossy());
        self.get_as(&query.append_to("/skep/v1/directory"))
    }
}
