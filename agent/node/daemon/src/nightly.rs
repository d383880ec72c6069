//! Starts the process of the nightly backup when `skep_control::nightly` says so, and records its end.
//!
//! Invariant: only the leader has such a process, and it ends with the leadership or the agent.

use crate::client_process::{self, OUTPUT_BYTES_MAX};
use crate::engine_handle::EngineHandle;
use skep_base::boot_loop;
use skep_base::clock::monotonic;
use skep_base::reactor::Timer;
use skep_base::threads::spawn;
use skep_control::engine::{Request, View};
use skep_control::nightly::{self, Pace};
use skep_model::data_restore::{DataRestore, NightSource, StepAnswer};
use skep_model::nightly::{Night, NightlyBackup, NightlyRequest, Schedule};
use skep_model::site::Site;
use skep_provision::flags::Flags;
use skep_types::nightly::{FETCH_COMMAND, FetchJob, NIGHT_COMMAND, NightJob};
use smol::future::FutureExt as _;
use std::time::Duration;

/// The interval between two looks at the clock.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) fn start(flags: &Flags, engine: EngineHandle) {
    spawn(Box::pin(run(engine, client_process::socket(flags)))).detach();
}

/// Returns the version of the record, or 0 unless this node leads a fleet that has one.
fn version(view: View<'_>) -> u64 {
    if view.is_leader() {
        view.state().record_version::<NightlyBackup>("")
    } else {
        0
    }
}

/// Never returns.
async fn run(engine: EngineHandle, socket: Result<String, String>) {
    loop {
        engine
            .wait_for(|view| (version(view) > 0).then_some(()))
            .await;
        let mut pace = Pace::new(monotonic());
        while let Some(look) = engine.view(Look::take).await {
            let seen = look.version;
            let changed = || engine.wait_for(move |view| (version(view) != seen).then_some(()));
            // The version to which this node may yet fall back could not read the backup.
            if !crate::upgrade::is_on_trial()
                && pace.is_due(&look.record, monotonic(), look.time, look.awaits_data)
            {
                let begun = async { Some(boot_loop::begin("the nightly backup").await) };
                let called_off = async {
                    changed().await;
                    None
                };
                let Some(_job) = begun.or(called_off).await else {
                    continue;
                };
                let Some(night) = attempt(look.job(socket.clone()), changed()).await else {
                    continue;
                };
                pace.note_end(monotonic(), night.failure.is_some());
                record(&engine, look.record.asked, night).await;
            }
            let tick = async { _ = Timer::next_tick(LOOK_INTERVAL).await };
            changed().or(tick).await;
        }
    }
}

/// What the leader knows when it decides.
struct Look {
    version: u64,
    record: NightlyBackup,
    time: Option<i64>,
    fleet: String,
    site: Option<Site>,
    awaits_data: bool,
    is_urgent: bool,
    points: Vec<String>,
}

impl Look {
    fn take(view: View<'_>) -> Option<Self> {
        let version = Some(version(view)).filter(|version| *version > 0)?;
        Some(Self {
            version,
            record: view.state().record("").unwrap_or_default(),
            time: nightly::time(view, skep_executor::now()),
            fleet: view
                .cluster_id()
                .map(ToString::to_string)
                .unwrap_or_default(),
            site: view.state().record(""),
            awaits_data: nightly::awaits_data(view.state()),
            is_urgent: nightly::is_urgent(view.state()),
            points: nightly::points(view.state()),
        })
    }

    fn job(&self, socket: Result<String, String>) -> Result<NightJob, String> {
        let mut job = NightJob {
            socket: socket?,
            fleet: self.fleet.clone(),
            schedule: self.record.next().cloned().unwrap_or_default(),
            fills_card: self.awaits_data,
            is_urgent: self.is_urgent,
            points: self.points.clone(),
            ..NightJob::default()
        };
        if self.record.schedule.as_ref().map(Schedule::location) == Some(job.schedule.location()) {
            job.newest.clone_from(&self.record.newest);
            job.accepted.clone_from(&self.record.accepted);
        }
        if job.schedule.is_ordered {
            let site = self.site.as_ref().ok_or("this fleet is no longer a site")?;
            job.schedule.passphrase = skep_channel::backup_passphrases(site)?
                .pop()
                .unwrap_or_default();
            job.proxy.clone_from(&site.route.proxy);
        }
        Ok(job)
    }
}

/// Reads the night to which the fleet's restore returns. Unless `is_check`, the nodes get its data.
pub(crate) async fn fetch(
    engine: EngineHandle,
    socket: Result<String, String>,
    source: NightSource,
    is_check: bool,
) -> StepAnswer {
    let look = engine.view(Look::take).await;
    let look = look.ok_or_else(|| "the nightly backup is off: schedule it again".to_owned());
    let job = look
        .and_then(|look| look.job(socket))
        .map(|night| FetchJob {
            night,
            source,
            is_check,
        });
    let restore_version = |view: View<'_>| view.state().record_version::<DataRestore>("");
    let seen = engine.view(restore_version).await;
    let called_off = engine
        .wait_for(move |view| (!view.is_leader() || restore_version(view) != seen).then_some(()));
    match client_process::run(FETCH_COMMAND, job, called_off).await {
        Some(ended) => {
            Result::flatten(ended.result).map_or_else(StepAnswer::Refused, StepAnswer::Fetched)
        }
        None => StepAnswer::Working,
    }
}

/// Returns `None` if the night was called off.
async fn attempt(
    job: Result<NightJob, String>,
    called_off: impl Future<Output = ()>,
) -> Option<Night> {
    let ended = client_process::run(NIGHT_COMMAND, job, called_off).await?;
    let mut night = ended.result.unwrap_or_else(|reason| Night {
        failure: Some(reason),
        ..Night::default()
    });
    night.output = ended.output;
    if let Some(failure) = &mut night.failure {
        failure.truncate(failure.floor_char_boundary(OUTPUT_BYTES_MAX));
    }
    Some(night)
}

async fn record(engine: &EngineHandle, asked: u64, night: Night) {
    match &night.failure {
        Some(failure) => log::warn!("the nightly backup has failed: {failure}"),
        None => log::info!("the nightly backup is complete"),
    }
    let request = NightlyRequest::End { asked, night };
    if let Err(error) = engine.request(Request::Nightly(Box::new(request))).await {
        log::warn!("the result of the nightly backup is not stored: {error}");
    }
}
