//! Keeps what this node knows of the catalogue in the secrets' tmpfs, for the next agent. A failure
//! only makes that agent wait for a manager or for gossip.

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_base::disk::{self, Durability};
use skep_base::threads::unblock;
use skep_executor::Executor;

pub(super) async fn read<T>(executor: &Executor, name: &'static str) -> Option<T>
where
    T: DeserializeOwned + Send + 'static,
{
    let executor = executor.clone();
    let read = unblock(move || disk::read_record(&executor.catalog_dir()?.join(name)));
    read.await.unwrap_or_else(|error| {
        log::warn!("the stored service catalogue is ignored: {error}");
        None
    })
}

/// Stores `value` and hands it back.
pub(super) async fn write<T>(executor: &Executor, name: &'static str, value: T) -> T
where
    T: Serialize + Send + 'static,
{
    let executor = executor.clone();
    let written = unblock(move || {
        let write = |dir: std::path::PathBuf| {
            disk::write_record(&dir.join(name), &value, Durability::Cached)
        };
        if let Err(error) = executor.catalog_dir().and_then(write) {
            log::warn!("the service catalogue is not stored: {error}");
        }
        value
    });
    written.await
}
