//! The routes that record a backup, and show how old the last one is.

use super::read_state;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::{SwarmRequests, SwarmView};
use skep_base::error::Result;
use skep_control::engine::Request;
use skep_control::view::VolumeLocation;
use skep_model::WallTime;
use skep_model::backup::{CompleteBackup, LastBackup};
use skep_model::nightly::NightlyBackup;
use skep_types::backup::{BackupAge, LATEST_PATH};

pub(super) fn routes<B: SwarmRequests>(router: &mut Router<B>) {
    router.get(LATEST_PATH, show);
    router.post(LATEST_PATH, record);
}

async fn show<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let now = crate::time::now();
    let age = read_state(&call.node, move |view| {
        let last: Option<LastBackup> = view.state().record("");
        // An earlier leader's clock may have been ahead.
        let age = |time: WallTime| (now.seconds() - time.seconds()).max(0);
        let mut locations = view.volume_locations().into_iter();
        let mut paths = view.data_paths().into_iter();
        let excluded = view.excluded_volumes();
        let is_needed = |location: VolumeLocation| {
            !location.services.is_empty() && !excluded.contains(&location.name)
        };
        Ok(BackupAge {
            seconds: last.as_ref().map(|last| age(last.time)),
            volumes_seconds: last.and_then(|last| last.with_volumes).map(age),
            needs_volumes: locations.any(is_needed)
                || paths.any(|place| place.is_in_use && !place.is_excluded),
            unsaved: view.unsaved_data(),
            is_scheduled: view
                .state()
                .record::<NightlyBackup>("")
                .is_some_and(|nightly| nightly.schedule.is_some()),
            log: view.state().record("").unwrap_or_default(),
        })
    });
    Ok(response::json(&age.await?))
}

async fn record<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let backup: CompleteBackup = call.json().await?;
    let operation = Request::LogBackup(Box::new(backup));
    call.node.request(operation).await?;
    Ok(response::no_content())
}
