//! Runs the responder for floating addresses and mDNS names, and stores their plan.
//!
//! Invariants: its thread exists only while a service has such a label. An address is renewed only
//! while the engine answers, because the other nodes replace a silent one.

use super::engine_handle::{EngineHandle, Message};
use skep_base::disk::{self, Durability};
use skep_base::error::Result;
use skep_base::threads;
use skep_control::engine::{Input, View};
use skep_control::floating::{LanInput, Plan, Survey};
use skep_network::Responder;
use smol::Timer;
use smol::channel::{Receiver, Sender, bounded};
use smol::future::{block_on, or};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The stored plan, in the data directory.
const PLAN_FILE: &str = "floating.json";
/// How long an exiting agent waits for another node to take its addresses.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after the responder could not start, or the plan could not be stored.
const RETRY: Duration = Duration::from_secs(30);

/// The responder drops it once it has performed the current duties.
type Flush = Sender<()>;

pub(super) struct Floating {
    engine: EngineHandle,
    flushes: Sender<Flush>,
}

impl Floating {
    /// Starts the tasks, which run for the lifetime of the agent.
    pub(super) fn start(engine: &EngineHandle, data_dir: &Path) -> Self {
        let (flushes, flush_rx) = bounded(1);
        threads::spawn(keep_plan(engine.clone(), data_dir.join(PLAN_FILE))).detach();
        threads::spawn(supervise(engine.clone(), flush_rx)).detach();
        Self {
            engine: engine.clone(),
            flushes,
        }
    }

    /// Waits until other nodes have taken what they can. The rest stays for the next agent.
    pub(super) async fn hand_over(&self) {
        let handed_over = async {
            let is_done =
                |view: View<'_>| (!view.election().is_handing_over()).then(|| has_plan(view));
            if self.engine.wait_for(is_done).await {
                let (flush, flushed) = bounded(1);
                let _ = self.flushes.send(flush).await;
                let _ = flushed.recv().await;
            }
        };
        or(handed_over, async {
            Timer::after(HANDOVER_TIMEOUT).await;
            log::warn!(
                "no node has taken this node's floating addresses in time: they will expire"
            );
        })
        .await;
    }
}

fn has_plan(view: View<'_>) -> bool {
    view.election().plan().is_some_and(|plan| !plan.is_empty())
}

async fn send(engine: &EngineHandle, input: LanInput) {
    engine.send(Message::Input(Input::Lan(input))).await;
}

async fn keep_plan(engine: EngineHandle, path: PathBuf) {
    let file = path.clone();
    let read = threads::unblock(move || disk::read_record::<Plan>(&file)).await;
    let read = read.inspect_err(|e| log::warn!("floating addresses wait for a leader: {e}"));
    let mut stored = Arc::new(read.ok().flatten().unwrap_or_default());
    send(&engine, LanInput::Stored(Plan::clone(&stored))).await;
    loop {
        let known = stored.clone();
        let changed =
            move |view: View<'_>| view.election().plan().filter(|it| **it != known).cloned();
        let plan = engine.wait_for(changed).await;
        let file = path.clone();
        let write = move || disk::write_record(&file, &*plan, Durability::Synced).map(|()| plan);
        match threads::unblock(write).await {
            Ok(plan) => stored = plan,
            Err(error) => {
                log::warn!(
                    "cannot store the floating addresses for a boot without managers: {error}"
                );
                Timer::after(RETRY).await;
            }
        }
    }
}

async fn supervise(engine: EngineHandle, flushes: Receiver<Flush>) {
    loop {
        engine.wait_for(|view| has_plan(view).then_some(())).await;
        let engine = engine.clone();
        let flushes = flushes.clone();
        if let Err(error) = threads::unblock(move || block_on(respond(&engine, &flushes))).await {
            log::error!("this node cannot hold floating addresses: {error}");
            Timer::after(RETRY).await;
        }
    }
}

/// Performs the duties until no service has a label.
async fn respond(engine: &EngineHandle, flushes: &Receiver<Flush>) -> Result<()> {
    let mut responder = Responder::open()?;
    let mut reported = Survey::default();
    let mut flush = None;
    loop {
        let read = |view: View<'_>| {
            (
                view.election().plan().cloned(),
                view.election().duties().clone(),
            )
        };
        let (plan, duties) = engine.view(read).await;
        let plan = plan.unwrap_or_default();
        let survey = responder.perform(&plan, &duties).await;
        drop(flush.take());
        if survey != reported {
            reported.clone_from(&survey);
            send(engine, LanInput::Surveyed(survey)).await;
        }
        if plan.is_empty() {
            return Ok(());
        }
        let changed = engine.wait_for(move |view| {
            let election = view.election();
            (election.plan() != Some(&plan) || *election.duties() != duties).then_some(None)
        });
        let flushed = async {
            match flushes.recv().await {
                Ok(request) => flush = Some(request),
                Err(_) => std::future::pending().await,
            }
            None
        };
        if let Some(sighting) = or(changed, or(flushed, responder.listen())).await {
            send(engine, LanInput::Sighted(sighting)).await;
        }
    }
}
