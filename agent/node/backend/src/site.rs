//! The operations that the API needs of a site's leader.

use skep_base::error::Result;
use skep_types::site::SiteStatus;
use std::future::Future;
use std::io::Read;

/// The node must be the leader for each of these.
pub trait SiteLeader {
    fn site_status(&self) -> impl Future<Output = Result<SiteStatus>> + Send;
    /// Verifies and stores the file of an order from a stick.
    fn take_order(&self, file: Vec<u8>) -> impl Future<Output = Result<()>> + Send;
    /// Verifies and stores the file that [`SiteStatus::missing`] names.
    fn take_blob(&self, file: Box<dyn Read + Send>) -> impl Future<Output = Result<()>> + Send;
    /// Returns the file of a new report.
    fn site_report(&self) -> impl Future<Output = Result<Vec<u8>>> + Send;
}
