//! Starts the process of the nightly backup when `skep_control::nightly` says so, and records its end.
//!
//! Invariant: only the leader has such a process, and it ends with the leadership or the agent.

use crate::bundles::LocalApi;
use crate::engine_handle::EngineHandle;
use skep_base::boot_loop;
use skep_base::clock::{monotonic, with_timeout};
use skep_base::reactor::Timer;
use skep_base::threads::{spawn, unblock};
use skep_control::engine::{Operation, View};
use skep_control::model::nightly::{Night, NightlyBackup, NightlyRequest};
use skep_control::model::site::Site;
use skep_control::nightly::{self, Pace};
use skep_provision::flags::Flags;
use skep_types::nightly::{NIGHT_COMMAND, NightJob};
use smol::future::FutureExt as _;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

/// The interval between two looks at the clock.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);
/// A night that takes longer hangs, as on a NAS that is gone.
const NIGHT_HOURS_MAX: u64 = 20;
/// How much the record keeps of the end of a night's output, and of its failure, in bytes.
const TEXT_BYTES_MAX: usize = 8 << 10;
const RESULT_BYTES_MAX: u64 = 1 << 20;

pub(crate) fn start(flags: &Flags, engine: EngineHandle) {
    let api = LocalApi::new(flags);
    let socket = api.and_then(|api| Some(api.host().strip_prefix("unix://")?.to_owned()));
    spawn(Box::pin(run(engine, socket))).detach();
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
async fn run(engine: EngineHandle, socket: Option<String>) {
    loop {
        engine
            .wait_for(|view| (version(view) > 0).then_some(()))
            .await;
        let mut pace = Pace::new(monotonic());
        while let Some(look) = engine.view(Look::take).await {
            let seen = look.version;
            let changed = || engine.wait_for(move |view| (version(view) != seen).then_some(()));
            if pace.is_due(&look.record, monotonic(), look.time) {
                let begun = async { Some(boot_loop::begin("the nightly backup").await) };
                let called_off = async {
                    changed().await;
                    None
                };
                let Some(_job) = begun.or(called_off).await else {
                    continue;
                };
                let Some(night) = attempt(look.job(socket.as_deref()), changed()).await else {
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
        })
    }

    fn job(&self, socket: Option<&str>) -> Result<NightJob, String> {
        let socket = socket.ok_or("the leader's agent has no unix:// address in --host")?;
        let mut job = NightJob {
            socket: socket.to_owned(),
            fleet: self.fleet.clone(),
            schedule: self.record.next().cloned().unwrap_or_default(),
            proxy: String::new(),
        };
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

fn failed(reason: String) -> Night {
    Night {
        failure: Some(reason),
        ..Night::default()
    }
}

/// Returns `None` if the night was called off.
async fn attempt(
    job: Result<NightJob, String>,
    called_off: impl Future<Output = ()>,
) -> Option<Night> {
    match job {
        Ok(job) => run_process(&job, called_off)
            .await
            .unwrap_or_else(|error| Some(failed(format!("its process did not run: {error}")))),
        Err(reason) => Some(failed(reason)),
    }
}

async fn run_process(
    job: &NightJob,
    called_off: impl Future<Output = ()>,
) -> io::Result<Option<Night>> {
    let line = serde_json::to_string(job)? + "\n";
    let (input, mut lifeline) = io::pipe()?;
    let (result, result_end) = io::pipe()?;
    let (output, output_end) = io::pipe()?;
    let mut command = Command::new("/proc/self/exe");
    command.arg0("skep").arg(NIGHT_COMMAND);
    command.stdin(input).stdout(result_end).stderr(output_end);
    let start = move || {
        let child = command.spawn()?;
        drop(command);
        // A process that does not read this is reported by its exit status.
        let _ = lifeline.write_all(line.as_bytes());
        Ok::<_, io::Error>((child, lifeline))
    };
    let (mut child, _lifeline) = unblock(start).await?;
    let output = unblock(move || read_end(output));
    let result = unblock(move || serde_json::from_reader(result.take(RESULT_BYTES_MAX)).ok());
    let limit = Duration::from_secs(NIGHT_HOURS_MAX * 3_600);
    let ended = async { Some(with_timeout(limit, result).await) };
    let ended = ended.or(async {
        called_off.await;
        None
    });
    let ended: Option<Option<Option<Night>>> = ended.await;
    let status = unblock(move || child.kill().and_then(|()| child.wait())).await?;
    let mut night = match ended {
        None => return Ok(None),
        Some(None) => failed(format!("it did not end within {NIGHT_HOURS_MAX} hours")),
        Some(Some(None)) => failed(format!("its process has ended early, with {status}")),
        Some(Some(Some(night))) => night,
    };
    night.output = output.await;
    if let Some(failure) = &mut night.failure {
        failure.truncate(failure.floor_char_boundary(TEXT_BYTES_MAX));
    }
    Ok(Some(night))
}

/// Returns the last lines that are read, without those that only show progress.
fn read_end(output: impl Read) -> String {
    let mut output = BufReader::new(output);
    let mut end = String::new();
    let mut line = Vec::new();
    while let Ok(1..) = (&mut output)
        .take(TEXT_BYTES_MAX as u64)
        .read_until(b'\n', &mut line)
    {
        if !line.starts_with(b"Adding ") {
            end += &String::from_utf8_lossy(&line);
        }
        line.clear();
        while end.len() > TEXT_BYTES_MAX {
            end.drain(..end.find('\n').map_or(end.len(), |at| at + 1));
        }
    }
    end
}

async fn record(engine: &EngineHandle, asked: u64, night: Night) {
    match &night.failure {
        Some(failure) => log::warn!("the nightly backup has failed: {failure}"),
        None => log::info!("the nightly backup is complete"),
    }
    let request = NightlyRequest::End { asked, night };
    if let Err(error) = engine.request(Operation::Nightly(Box::new(request))).await {
        log::warn!("the result of the nightly backup is not stored: {error}");
    }
}
