//! The routes that show and change the schedule of the nightly backup.
//!
//! Invariant: no response has the passphrase or the credentials.

use super::backup_omissions::{LeftOut, Reason};
use super::read_state;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::{SwarmRequests, SwarmView};
use skep_base::error::Result;
use skep_control::engine::Request;
use skep_model::nightly::{BACKUPS_DIR, NightlyBackup, NightlyRequest, Schedule, is_url};
use skep_types::backup::Inventory;
use skep_types::nightly::{SCHEDULE_PATH, ScheduleChange, ScheduleStatus};
use std::path::Path;

pub(super) fn routes<B: SwarmRequests>(router: &mut Router<B>) {
    router.get(SCHEDULE_PATH, show);
    router.post(SCHEDULE_PATH, change);
}

async fn read<B: SwarmView>(node: &B) -> Result<NightlyBackup> {
    read_state(node, |view| Ok(view.state().record("").unwrap_or_default())).await
}

async fn show<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let record = read(&call.node).await?;
    Ok(response::json(&ScheduleStatus {
        location: record.schedule.as_ref().map(Schedule::location),
        settings: Some(
            record
                .next()
                .map(|schedule| schedule.settings)
                .unwrap_or_default(),
        ),
        risks: record.risks,
        is_waiting: record.is_waiting,
        asked: record.asked,
        answer: record.answer,
        last: record.last,
        current_at: record.current_at,
    }))
}

async fn change<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let request = match call.json().await? {
        ScheduleChange::Set(schedule) => NightlyRequest::Set(schedule),
        ScheduleChange::Now => NightlyRequest::Now,
        ScheduleChange::Off => NightlyRequest::Off,
        ScheduleChange::Adjust(settings) => NightlyRequest::Adjust(settings),
        ScheduleChange::Accept => NightlyRequest::Accept,
        ScheduleChange::Adopt { schedule, fleet } => NightlyRequest::Adopt { schedule, fleet },
    };
    let operation = Request::Nightly(Box::new(request));
    call.node.request(operation).await?;
    show(call).await
}

/// Leaves the nightly backups out of a directory that has them, as that of a file share may. Each
/// backup would otherwise hold all earlier ones.
pub(super) async fn leave_out_backups<B: SwarmView>(
    node: &B,
    inventory: &mut Inventory,
) -> Result<Vec<LeftOut>> {
    let record = read(node).await?;
    let mut left_out = Vec::new();
    let schedules = record.schedule.iter().chain(&record.candidate);
    for schedule in schedules.filter(|schedule| !is_url(&schedule.destination)) {
        let backups = Path::new(&schedule.destination).join(BACKUPS_DIR);
        for listed in &mut inventory.volumes {
            if let Some(bound) = &mut listed.volume.bound
                && bound.covers(&backups)
                && let Ok(below) = backups.strip_prefix(&bound.path)
            {
                bound.without.push(below.display().to_string());
                let title = backups.display().to_string();
                left_out.push(LeftOut::new(
                    &title,
                    &listed.volume.hostname,
                    Reason::NightlyBackups,
                ));
            }
        }
    }
    Ok(left_out)
}
