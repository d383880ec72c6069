//! Takes the steps of the automatic updates that `skep_control::updates` chooses, while this node leads.

use crate::client_process;
use crate::engine_handle::EngineHandle;
use skep_base::boot_loop;
use skep_base::clock::monotonic;
use skep_base::error::Result;
use skep_base::reactor::Timer;
use skep_base::threads::spawn;
use skep_control::engine::{Request, View};
use skep_control::updates::{Pace, Step, StepKind};
use skep_model::stack::StackRequest;
use skep_model::updates::{UpdateAnswer, UpdateRequest, UpdateWork};
use skep_provision::flags::Flags;
use skep_types::updates::{UPDATE_COMMAND, UpdateJob};
use std::time::Duration;

/// The interval between two looks for a step. The checks of the fleet's health have the same, so an
/// idle leader wakes no more often for this.
const LOOK_INTERVAL: Duration = Duration::from_millis(skep_control::health::INTERVAL_MS);

struct Updater {
    engine: EngineHandle,
    socket: std::result::Result<String, String>,
}

pub(crate) fn start(flags: &Flags, engine: EngineHandle) {
    let socket = client_process::socket(flags);
    spawn(Box::pin(Updater { engine, socket }.run())).detach();
}

impl Updater {
    /// Never returns.
    async fn run(self) {
        loop {
            let leads = |view: View<'_>| view.is_leader().then_some(());
            self.engine.wait_for(leads).await;
            self.lead().await;
        }
    }

    /// Returns when this node has lost the leadership, or cannot tell what the fleet has recorded.
    async fn lead(&self) {
        let mut pace = Pace::default();
        loop {
            let chosen = self.engine.view(move |view| {
                let step = view
                    .is_leader()
                    .then(|| pace.next(view, monotonic(), skep_executor::now()))?;
                Some((pace, step))
            });
            let Some((returned, step)) = chosen.await else {
                return;
            };
            pace = returned;
            let Some(step) = step else {
                Timer::next_tick(LOOK_INTERVAL).await;
                continue;
            };
            let Some(answer) = self.take(&step).await else {
                return;
            };
            let project = step.project.clone();
            if let UpdateAnswer::Failed { message, .. } = &answer {
                log::warn!("update of project {project}: {message}");
            }
            if let Some(request) = pace.note(monotonic(), step, answer)
                && let Err(error) = self.request(&project, request).await
            {
                log::warn!("a step of the update of project {project} is not recorded: {error}");
                Timer::next_tick(LOOK_INTERVAL).await;
            }
        }
    }

    /// Returns `None` if the step was called off.
    async fn take(&self, step: &Step) -> Option<UpdateAnswer> {
        let work = match &step.kind {
            StepKind::Work(work) => work,
            StepKind::Request(request) => {
                return Some(match self.request(&step.project, request.clone()).await {
                    Ok(()) => {
                        log::info!("project {} gets newer images", step.project);
                        UpdateAnswer::Done
                    }
                    Err(error) => UpdateAnswer::failed(error.message),
                });
            }
        };
        // A check is too light to reset a board, and the guard would write to the card for each.
        let _job = match work {
            UpdateWork::Check { .. } => None,
            _ => Some(boot_loop::begin("an automatic update").await),
        };
        let job = self.socket.clone().map(|socket| UpdateJob {
            socket,
            project: step.project.clone(),
            work: work.clone(),
        });
        let purpose = step.purpose();
        let called_off = self
            .engine
            .wait_for(move |view| purpose.has_ended(view).then_some(()));
        let ended = client_process::run(UPDATE_COMMAND, job, called_off).await?;
        Some(ended.result.unwrap_or_else(UpdateAnswer::failed))
    }

    async fn request(&self, project: &str, request: UpdateRequest) -> Result<()> {
        let stack = project.to_owned();
        let operation = Request::Stack(Box::new(StackRequest::Update { stack, request }));
        let reply = Box::pin(self.engine.request(operation));
        let reply = skep_backend::caller::scope("an automatic update".into(), reply);
        reply.await.map(drop)
    }
}
