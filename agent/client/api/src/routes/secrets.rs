//! The routes of secrets and configs, which have the same bodies. Both are called files here.

use crate::filters::Filters;
use crate::{Client, Query, RequestResult, percent_encode};
use serde::Serialize;
use skep_model::FileKind;
use skep_types::secret::{CreateResponse, Secret};

fn path(kind: FileKind, name: &str) -> String {
    format!("/{}s/{}", kind.noun(), percent_encode(name))
}

impl Client {
    pub fn files(&self, kind: FileKind, filters: &Filters) -> RequestResult<Vec<Secret>> {
        let path = format!("/{}s", kind.noun());
        self.get_as(&Query::new().filters(filters).append_to(&path))
    }

    pub fn inspect_file(&self, kind: FileKind, name: &str) -> RequestResult<Secret> {
        self.get_as(&path(kind, name))
    }

    pub fn create_file(
        &self,
        kind: FileKind,
        spec: &impl Serialize,
    ) -> RequestResult<CreateResponse> {
        self.post_as(&path(kind, "create"), spec)
    }

    pub fn remove_file(&self, kind: FileKind, name: &str) -> RequestResult<()> {
        self.delete(&path(kind, name)).map(drop)
    }
}
