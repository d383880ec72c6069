//! Runs the commands of `sites run`, while the leader goes on polling.

use super::facts::Snapshot;
use super::{RETRY_PAUSE, SiteLeadership, client};
use backon::{ConstantBuilder, Retryable as _};
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::threads::spawn;
use skep_control::engine::Request;
use skep_model::site::{Command, CommandResult, CommandState, SiteRequest};
use smol::Timer;
use std::sync::Arc;
use std::time::Duration;

/// A command that follows a log never ends by itself, and the next one waits for it.
const TIMEOUT: Duration = Duration::from_secs(600);
/// How much of the output's end is kept, in bytes. That of all commands fits one report.
const OUTPUT_BYTES_MAX: usize = 12 << 10;
/// The pauses between the leader's five attempts to record a result. The command may have caused an
/// election.
const RECORD_RETRIES: ConstantBuilder = ConstantBuilder::new()
    .with_delay(RETRY_PAUSE)
    .with_max_times(4);

async fn request(leadership: &SiteLeadership, request: SiteRequest) -> Result<()> {
    let operation = Request::Site(Box::new(request));
    leadership.engine.request(operation).await.map(drop)
}

pub(super) async fn begin(leadership: &Arc<SiteLeadership>, snapshot: &Snapshot, command: Command) {
    if let Err(error) = request(leadership, SiteRequest::BeginCommand(command.id)).await {
        log::warn!("this site does not begin command {}: {error}", command.id);
        Timer::after(RETRY_PAUSE).await;
        return leadership.with_poller(snapshot, |poller| poller.command_ended());
    }
    let leadership = leadership.clone();
    let term = snapshot.term;
    let task = async move {
        let result = run(&leadership, &command).await;
        let record = || request(&leadership, SiteRequest::EndCommand(result.clone()));
        if let Err(error) = record.retry(RECORD_RETRIES).sleep(Timer::after).await {
            let id = &command.id;
            log::warn!("the result of command {id} is not stored: {error}");
        }
        let mut memory = lock(&leadership.memory);
        // The poller of a later term may be running another command.
        if memory.term == term {
            memory.poller.command_ended();
        }
        // A full queue wakes the leader as well.
        let _ = leadership.wake.try_send(());
    };
    spawn(Box::pin(task)).detach();
}

async fn run(leadership: &SiteLeadership, command: &Command) -> CommandResult {
    // The later arguments may hold a password.
    let name = command.args.iter().take(2).map(String::as_str);
    log::info!(
        "this site runs command {}: {:?}",
        command.id,
        name.collect::<Vec<_>>()
    );
    let mut result = CommandResult {
        id: command.id,
        state: CommandState::Ended,
        exit_code: 1,
        output: String::new(),
    };
    match client::run(leadership, &command.args, TIMEOUT, OUTPUT_BYTES_MAX).await {
        Ok(output) => {
            result.output = output.text;
            match output.status {
                Some(status) => result.exit_code = status.code().unwrap_or(1),
                None => result.state = CommandState::TimedOut,
            }
        }
        Err(error) => result.output = format!("failed to start the client: {error}\n"),
    }
    result
}

/// Records that the leader which began a command is gone.
pub(super) async fn abandon(leadership: &SiteLeadership, id: u64) {
    let result = CommandResult {
        id,
        state: CommandState::Interrupted,
        ..CommandResult::default()
    };
    if let Err(error) = request(leadership, SiteRequest::EndCommand(result)).await {
        log::warn!("the end of command {id} is not stored: {error}");
        Timer::after(RETRY_PAUSE).await;
    }
}
