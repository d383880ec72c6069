//! The routes that describe the daemon itself.

use crate::document::Document;
use crate::filters::Filters;
use crate::{Client, Query, RequestResult, Response};
use serde::Serialize;
use skep_templates::json::Value;
use skep_types::system::{AuthResponse, DiskUsage, Info, Version};

#[derive(Clone, Default)]
pub struct EventOptions {
    /// Like `until`, a timestamp of the API, or empty.
    pub since: String,
    pub until: String,
    pub filters: Filters,
}

impl Client {
    pub fn info(&self) -> RequestResult<Info> {
        self.get_as("/info")
    }

    /// Like [`Self::info`], with the members that this client does not know.
    pub fn raw_info(&self) -> RequestResult<Value> {
        self.get("/info")
    }

    pub fn version(&self) -> RequestResult<Version> {
        self.get_as("/version")
    }

    pub fn version_document(&self) -> RequestResult<Document<Version>> {
        Document::get(self, "/version")
    }

    pub fn disk_usage(&self) -> RequestResult<Document<DiskUsage>> {
        Document::get(self, "/system/df")
    }

    /// Returns a line of JSON for each event.
    pub fn events(&self, options: &EventOptions) -> RequestResult<Response> {
        let query = Query::new()
            .with_nonempty("since", &options.since)
            .with_nonempty("until", &options.until)
            .filters(&options.filters);
        self.get_stream(&query.append_to("/events"))
    }

    /// Has the daemon try credentials at their registry.
    pub fn check_login(&self, login: &impl Serialize) -> RequestResult<AuthResponse> {
        self.post_as("/auth", login)
    }
}
