//! Finds out from where this binary can take its site's orders. An upgrade's trial compares that
//! for the old binary and the new one.

use super::server::client_for;
use crate::engine_handle::EngineHandle;
use serde::{Deserialize, Serialize};
use skep_base::threads::unblock;
use skep_channel::{ORDER_BYTES_MAX, open_order, order_path};
use skep_http::FileError;
use skep_model::site::{KeyPair, Site};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OrderSource {
    /// The binary reads the site's record, which is all that a stick needs.
    Stick,
    /// It also downloads an order, and opens it.
    Server,
}

impl OrderSource {
    /// Returns the best source that works now, or `None` unless this node is a site's manager.
    pub(crate) async fn find(engine: &EngineHandle) -> Option<Self> {
        for source in [Self::Server, Self::Stick] {
            if source.check(engine).await.is_ok() {
                return Some(source);
            }
        }
        None
    }

    /// # Errors
    /// This node gets no order from this source.
    pub(crate) async fn check(self, engine: &EngineHandle) -> Result<(), String> {
        let site = engine.view(|view| view.state().record::<Site>("")).await;
        let site = site.ok_or("this node does not have the site's record")?;
        let pair = engine.view(|view| view.state().record::<KeyPair>("")).await;
        match self {
            Self::Stick => Ok(()),
            Self::Server => unblock(move || download_order(&site, &pair.unwrap_or_default())).await,
        }
    }
}

fn download_order(site: &Site, pair: &KeyPair) -> Result<(), String> {
    let server = client_for(&site.route)?;
    let file = server.get(&order_path(&site.enrolment.name), "", ORDER_BYTES_MAX);
    let file = file.map_err(FileError::into_message)?;
    let bytes = file.map(|file| file.bytes).unwrap_or_default();
    open_order(&bytes, &site.enrolment, pair).map(drop)
}
