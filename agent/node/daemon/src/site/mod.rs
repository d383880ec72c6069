//! Performs the actions of `skep_site_control::Poller` while this node leads a site.
//!
//! | module | does |
//! |---|---|
//! | `facts` | reads the swarm for the poller, and for a report |
//! | `inventories` | remembers the boards' systems for the reports |
//! | `server` | polls the channel's server, and uploads to it |
//! | `blobs` | keeps the files that an order names |
//! | `jobs` | deploys, upgrades, updates the OS and rolls back, through the node's own routes |
//! | `diagnosis` | runs `doctor`, and reads the ends of logs |
//! | `commands` | runs the commands of `sites run` |
//! | `client` | starts skep's client for those two |
//! | `routes` | the same for a USB stick, which comes through the API |
//! | `source` | tells an upgrade's trial whether this binary gets orders |
//!
//! Invariant: between two polls, a site has no thread and no connection.

mod blobs;
mod client;
mod commands;
mod diagnosis;
mod facts;
mod inventories;
mod jobs;
mod routes;
mod server;
mod source;

pub(crate) use source::OrderSource;

use crate::bundles::OwnSocket;
use crate::engine_handle::EngineHandle;
use crate::health::Health;
use crate::stacks::StackDeployer;
use crate::swarm::Swarm;
use blobs::Blobs;
use facts::Snapshot;
use server::Link;
use skep_base::clock::monotonic;
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_base::threads::{spawn, unblock};
use skep_control::engine::{Request, View};
use skep_model::Millis;
use skep_model::site::{Progress, Site, SiteRequest, Stage};
use skep_provision::flags::Flags;
use skep_site_control::{Action, Kind, Poller};
use smol::Timer;
use smol::channel::{Receiver, Sender};
use smol::future::FutureExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The pause after a change of the record has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The longest wait without a look at the site, in ms.
const WAIT_MS_MAX: u64 = 86_400_000;
/// A wait of at least this many ms frees the HTTP client, which holds the system's CAs.
const IDLE_MS: u64 = 30_000;

/// What this node knows as a site's leader.
pub(crate) struct SiteLeadership {
    engine: EngineHandle,
    swarm: Swarm,
    stacks: StackDeployer,
    health: Arc<Health>,
    run_dir: PathBuf,
    blobs: Blobs,
    api: Option<OwnSocket>,
    memory: Mutex<Memory>,
    /// Signals that a file from a stick is stored, or that a command has ended.
    wake: Sender<()>,
    woken: Receiver<()>,
}

#[derive(Default)]
struct Memory {
    /// The term and the site's key for which the poller was made.
    term: u64,
    key: String,
    poller: Poller,
    /// Why the last report was not uploaded.
    upload_failure: String,
    /// How many more reports state that another swarm reports as this site.
    twin_reports: u32,
    inventories: inventories::Inventories,
}

impl SiteLeadership {
    pub(crate) fn new(
        flags: &Flags,
        engine: EngineHandle,
        swarm: Swarm,
        stacks: StackDeployer,
        health: Arc<Health>,
    ) -> Self {
        let (wake, woken) = smol::channel::bounded(1);
        Self {
            engine,
            swarm,
            stacks,
            health,
            run_dir: flags.run_dir.clone(),
            blobs: Blobs::new(&flags.data_dir),
            api: OwnSocket::new(flags),
            memory: Mutex::default(),
            wake,
            woken,
        }
    }

    /// Returns the trouble with the channel, as warnings for `info`.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let memory = lock(&self.memory);
        let failures = [
            ("gets no order", memory.poller.poll_failure()),
            ("cannot report", &memory.upload_failure),
        ];
        let failures = failures
            .into_iter()
            .filter(|(_, reason)| !reason.is_empty());
        failures
            .map(|(what, reason)| format!("this site {what}: {reason}"))
            .collect::<Vec<_>>()
    }

    fn with_poller<T>(&self, snapshot: &Snapshot, work: impl FnOnce(&mut Poller) -> T) -> T {
        let mut memory = lock(&self.memory);
        let key = &snapshot.site.enrolment.key;
        if memory.term < snapshot.term || memory.key != *key {
            *memory = Memory {
                term: snapshot.term,
                key: key.clone(),
                ..Memory::default()
            };
        }
        work(&mut memory.poller)
    }
}

pub(crate) fn start(leadership: &Arc<SiteLeadership>) {
    spawn(Box::pin(run(leadership.clone()))).detach();
}

fn record_version(view: View<'_>) -> u64 {
    view.state().record_version::<Site>("")
}

/// Never returns.
async fn run(leadership: Arc<SiteLeadership>) {
    let engine = &leadership.engine;
    let mut seen = 0;
    loop {
        let has_news = move |view: View<'_>| {
            let version = record_version(view);
            // After a restart, Raft applies the last entries only once there is a leader. Until then
            // the record may lack the newest order, whose download must not be removed.
            let is_current = version == 0 || view.is_connected();
            let has_changed = version != seen && is_current;
            (has_changed || version > 0 && view.is_leader()).then_some(version)
        };
        seen = engine.wait_for(has_news).await;
        Box::pin(lead(&leadership)).await;
        // A former leader has no more use for its files than the present one.
        let site = engine.view(|view| view.state().record::<Site>("")).await;
        let blobs = leadership.blobs.clone();
        unblock(move || blobs.tidy(&site.unwrap_or_default())).await;
        Timer::after(RETRY_PAUSE).await;
    }
}

/// Returns when this node does not lead a site.
async fn lead(leadership: &Arc<SiteLeadership>) {
    let mut link = Link::default();
    let mut may_make_keys = true;
    while let Some(snapshot) = Snapshot::take(leadership).await {
        let Snapshot { site, facts, .. } = &snapshot;
        let has_keys = !snapshot.pair.private.is_empty();
        if !has_keys && std::mem::take(&mut may_make_keys) {
            if let Err(error) = make_keys(leadership).await {
                log::warn!("this site's own key is not stored: {error}");
            }
            continue;
        }
        let action = leadership.with_poller(&snapshot, |poller| poller.next(site, facts));
        // A site whose card is full must go on polling, so it tries only once for each poll.
        may_make_keys |= has_keys || action == Action::Poll;
        match action {
            Action::Store(progress) => store(leadership, &snapshot, *progress).await,
            Action::Poll => link.poll(leadership, &snapshot).await,
            Action::Report => link.report(leadership, &snapshot).await,
            Action::Download(blob) => link.download(leadership, &snapshot, blob).await,
            Action::Deploy(blob) => {
                let outcome = jobs::deploy(leadership, site, blob).await;
                leadership
                    .with_poller(&snapshot, |poller| poller.committed(Kind::Release, outcome));
            }
            Action::Upgrade(spec) => {
                let outcome = jobs::upgrade(leadership, spec).await;
                leadership
                    .with_poller(&snapshot, |poller| poller.committed(Kind::Upgrade, outcome));
            }
            Action::UpdateOs(release) => {
                let outcome = jobs::update_os(leadership, *release).await;
                leadership.with_poller(&snapshot, |poller| poller.committed(Kind::Os, outcome));
            }
            Action::RollBack(revision) => jobs::roll_back(leadership, &snapshot, revision).await,
            Action::Run(command) => commands::begin(leadership, &snapshot, command).await,
            Action::Abandon(id) => commands::abandon(leadership, id).await,
            Action::Wait(until) => {
                link.rest(until.since(facts.now) >= IDLE_MS);
                let version = snapshot.version;
                drop(snapshot);
                wait(leadership, version, until).await;
                continue;
            }
        }
        if let Some(pause_ms) = link.take_retry_after_ms() {
            leadership.with_poller(&snapshot, |poller| poller.defer(monotonic(), pause_ms));
        }
    }
    let mut memory = lock(&leadership.memory);
    memory.upload_failure.clear();
    memory.poller.resign();
}

async fn make_keys(leadership: &SiteLeadership) -> Result<()> {
    let request = SiteRequest::Keys(skep_channel::new_key_pair().map_err(Error::internal)?);
    let operation = Request::Site(Box::new(request));
    leadership.engine.request(operation).await.map(drop)
}

async fn wait(leadership: &SiteLeadership, version: u64, until: Millis) {
    let is_changed =
        move |view: View<'_>| (record_version(view) != version || !view.is_leader()).then_some(());
    let pause = Duration::from_millis(until.since(monotonic()).min(WAIT_MS_MAX));
    let timer = async { _ = Timer::after(pause).await };
    let woken = async { _ = leadership.woken.recv().await };
    timer
        .or(woken)
        .or(leadership.engine.wait_for(is_changed))
        .await;
}

async fn store(leadership: &SiteLeadership, snapshot: &Snapshot, mut progress: Progress) {
    let before = &snapshot.site.progress;
    let trial = &mut progress.deployment;
    if let Some(task) = &trial.failed_task
        && before.deployment.failed_task.is_none()
    {
        trial.log = diagnosis::last_lines(leadership, task).await;
    }
    for kind in Kind::ALL {
        let trial = progress.trial(kind);
        if trial != before.trial(kind) {
            let name = snapshot.site.job(kind).filter(|job| job.id == trial.job);
            let name = name.map_or("an earlier job", |job| &job.name);
            let news = match trial.stage {
                Stage::Waiting => "waits again",
                Stage::Committing => "begins",
                Stage::Trying => "is on trial",
                Stage::Returning => "is rolled back, because the channel is lost",
                Stage::Done => "has ended its trial",
                Stage::Failed => "has failed",
            };
            match trial.message.as_str() {
                "" => log::info!("{name} {news}"),
                reason => log::warn!("{name} {news}: {reason}"),
            }
        }
    }
    if let Err(error) = change(
        leadership,
        &snapshot.site,
        SiteRequest::Progress(Box::new(progress)),
    )
    .await
    {
        log::warn!("the site's progress is not stored: {error}");
        Timer::after(RETRY_PAUSE).await;
    }
}

/// Sends a request to the engine, unless it would change nothing in `site`.
async fn change(leadership: &SiteLeadership, site: &Site, request: SiteRequest) -> Result<()> {
    if Site::after(Some(site.clone()), request.clone())?.as_ref() != Some(site) {
        let operation = Request::Site(Box::new(request));
        leadership.engine.request(operation).await?;
    }
    Ok(())
}
