//! Implements [`SiteLeader`] with `site`.

use super::Node;
use skep_backend::SiteLeader;
use skep_base::error::Result;
use skep_types::site::SiteStatus;
use std::io::Read;

impl SiteLeader for Node {
    async fn site_status(&self) -> Result<SiteStatus> {
        self.workflows.site.status().await
    }

    async fn take_order(&self, file: Vec<u8>) -> Result<()> {
        self.workflows.site.take_order(file).await
    }

    async fn take_blob(&self, file: Box<dyn Read + Send>) -> Result<()> {
        self.workflows.site.take_blob(file).await
    }

    async fn site_report(&self) -> Result<Vec<u8>> {
        self.workflows.site.report().await
    }
}
