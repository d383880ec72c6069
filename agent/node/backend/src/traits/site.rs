//! The operations on a site.

use crate::Handle;
use skep_base::error::Result;
use skep_types::site::SiteStatus;
use std::io::Read;

/// The channel of a site. The node must be the leader for each of these.
pub trait SiteLeader: Handle {
    fn site_status(&self) -> later!(Result<SiteStatus>);
    /// Verifies and stores the file of an order from a stick.
    fn take_order(&self, file: Vec<u8>) -> later!(Result<()>);
    /// Verifies and stores the file that [`SiteStatus::missing`] names.
    fn take_blob(&self, file: Box<dyn Read + Send>) -> later!(Result<()>);
    /// Returns the file of a new report.
    fn site_report(&self) -> later!(Result<Vec<u8>>);
}
