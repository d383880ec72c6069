//! Runs `skep_control::health` beside the engine: on every manager at its interval, and whenever a
//! client asks.

mod data_disks;
mod delivery;
mod handover;
mod hung_disk;
mod own_checks;
mod sensors;

pub(super) use data_disks::watch_data_disks;
pub(super) use delivery::test;
pub(super) use handover::adopt;

use crate::engine_handle::EngineHandle;
use crate::engine_loop::log_writer::WriteError;
use crate::history::History;
use crate::image_sharing::ImageSharing;
use crate::peers::SwarmPeers;
use crate::replication::Replication;
use skep_backend::{Images, SwarmView, System};
use skep_base::clock;
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::reactor::Timer;
use skep_base::threads::{Task, spawn};
use skep_control::engine::{Request, View};
use skep_control::health::{
    AgentFaults, AlertSettings, INTERVAL_MS, Kind, Monitor, Notifier, Sensors, Transition,
};
use skep_types::condition::Conditions;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(super) struct Health {
    engine: EngineHandle,
    peers: SwarmPeers,
    image_sharing: ImageSharing,
    history: History,
    replication: Replication,
    write_error: WriteError,
    data_dir: String,
    monitor: Mutex<Monitor>,
    notifier: Mutex<Notifier>,
    sensors: Mutex<Sensors>,
    /// The faults that the engine was last told of.
    agent_faults: smol::lock::Mutex<AgentFaults>,
    webhook: delivery::LastCall,
    heartbeat: delivery::LastCall,
    kept: handover::Kept,
}

impl Health {
    pub(super) fn new(
        engine: EngineHandle,
        peers: SwarmPeers,
        image_sharing: ImageSharing,
        history: History,
        replication: Replication,
        write_error: WriteError,
        data_dir: String,
    ) -> Self {
        Self {
            engine,
            peers,
            image_sharing,
            history,
            replication,
            write_error,
            data_dir,
            monitor: Mutex::default(),
            notifier: Mutex::default(),
            sensors: Mutex::default(),
            agent_faults: smol::lock::Mutex::default(),
            webhook: delivery::LastCall::default(),
            heartbeat: delivery::LastCall::default(),
            kept: handover::Kept::default(),
        }
    }

    /// Returns how often the voltage has become too low since the agent started.
    pub(super) fn voltage_dips(&self) -> u64 {
        lock(&self.sensors).dips()
    }
}

/// Starts the tasks, which run for the lifetime of the agent.
pub(super) fn start<B: Images + SwarmView + System>(health: &Arc<Health>, node: &B) {
    spawn(own_checks::watch_warnings(health.clone(), node.clone())).detach();
    spawn(own_checks::search_packed_files(
        health.clone(),
        node.clone(),
    ))
    .detach();
    spawn(sensors::run(health.clone())).detach();
    spawn(run(health.clone())).detach();
}

/// Judges the swarm, and runs `read` on the result.
async fn assess<T: Send + 'static>(
    health: &Arc<Health>,
    read: impl FnOnce(&Health, &Monitor, View<'_>) -> T + Send + 'static,
) -> T {
    let shared = health.clone();
    let assessed = health.engine.view(move |view| {
        let mut monitor = lock(&shared.monitor);
        monitor.set_wall_time(skep_executor::now());
        shared.image_sharing.read_copies(view, |images| {
            monitor.assess(clock::monotonic(), view, images)
        });
        read(&shared, &monitor, view)
    });
    assessed.await
}

pub(super) async fn report(health: &Arc<Health>, with_counts: bool) -> Result<Conditions> {
    let report = assess(health, move |health, monitor, view| {
        view.managed()?;
        let settings: AlertSettings = view.state().record("").unwrap_or_default();
        let notifier = lock(&health.notifier);
        Ok(Conditions {
            conditions: monitor.conditions(),
            effects: monitor.effects(),
            is_partial: !view.is_leader(),
            kinds: Kind::ALL.into(),
            webhook: health
                .webhook
                .describe(&settings.webhook, notifier.has_refused()),
            heartbeat: health.heartbeat.describe(&settings.heartbeat, false),
            queued: notifier.queued(),
            counts: with_counts.then(|| monitor.counts(view)).flatten(),
            key_role: None,
        })
    });
    report.await
}

async fn run(health: Arc<Health>) {
    // A slow server or disk delays neither the others nor the next assessment.
    let mut sending = None;
    let mut beating = None;
    let mut saving = None;
    let mut probing = None;
    let mut handing_over = None;
    loop {
        Timer::next_tick(Duration::from_millis(INTERVAL_MS)).await;
        let assessed = assess(&health, |health, monitor, view| {
            let mut notifier = lock(&health.notifier);
            let now = clock::monotonic();
            let changes = notifier.advance(now, skep_executor::now(), view, monitor);
            (changes, view.is_manager(), notifier.sent_alerts().is_some())
        });
        let (changes, is_manager, owes_ends) = assessed.await;
        for Transition {
            kind,
            object_name,
            summary,
            age_ms,
        } in changes
        {
            let age = age_ms.map(Duration::from_millis);
            health
                .history
                .record_condition(&kind, &object_name, &summary, age);
            if age.is_some() {
                log::warn!("{kind}: {summary}")
            } else {
                log::info!("{kind} of {object_name} has ended")
            }
        }
        if !is_manager && !owes_ends {
            handover::keep(&health, false).await;
            health
                .engine
                .wait_for(|view| view.is_manager().then_some(()))
                .await;
            continue;
        }
        start_unless_running(&mut saving, save(health.clone()));
        start_unless_running(&mut handing_over, handover::run(health.clone(), is_manager));
        start_unless_running(&mut probing, delivery::probe(health.clone()));
        start_unless_running(&mut sending, delivery::send_alerts(health.clone()));
        start_unless_running(&mut beating, delivery::send_heartbeat(health.clone()));
    }
}

fn start_unless_running(
    task: &mut Option<Task<()>>,
    work: impl Future<Output = ()> + Send + 'static,
) {
    if task.as_ref().is_none_or(Task::is_finished) {
        *task = Some(spawn(work));
    }
}

/// Stores which alerts were sent. After a failure, the next interval tries again.
async fn save(health: Arc<Health>) {
    let Some(request) = lock(&health.notifier).unsaved() else {
        return;
    };
    if let Err(error) = health.engine.request(Request::Alerts(request)).await {
        log::debug!("failed to store which alerts were sent: {error}");
    }
}
