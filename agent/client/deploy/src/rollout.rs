//! Shows a deploy or a rollback on the terminal, up to the leader's verdict.

use skep_bundle::follower::Follower;
use skep_bundle::route::{Events, output_of, warnings_of};
use skep_client::Answer as _;
use skep_client::Client;
use skep_client::routes::logs::LogsOptions;
use skep_client::wait::{self, Outcome, Wait};
use skep_console::Interrupt;
use skep_console::exit::{self, CliResult, Exit};
use skep_console::text::printable;
use skep_console::{progress, stdcopy};
use skep_model::TaskId;
use skep_model::stack::{ServiceChange, StackReport};
use skep_types::bundle::{DeployEvent, Failure};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// How long a step of an ordinary start must last to be shown.
const ROUTINE_TIME: Duration = Duration::from_secs(2);
/// How long a deploy may be silent before it repeats what it waits for.
const REMINDER_INTERVAL: Duration = Duration::from_secs(20);
/// How much of a failed task's output is shown.
const LAST_LINES: usize = 20;
const LAST_BYTES_MAX: u64 = 64 << 10;
/// How long to wait for it. The task's node may be gone.
const LOGS_TIMEOUT: Duration = Duration::from_secs(5);

/// A deploy that the daemon has committed.
pub struct Accepted {
    pub stack: String,
    pub services: Vec<String>,
    /// `None` if the daemon has recorded none, or if the route has already given the verdict.
    pub revision: Option<u64>,
    pub changes: Vec<ServiceChange>,
}

pub struct Screen<'a> {
    client: &'a Client,
    is_quiet: bool,
    /// It shows the leader's plan, and not each object and image that was sent.
    shows_plan: bool,
    /// It writes to standard error, as Compose does, so that a command's own output stays apart.
    uses_stderr: bool,
    /// When it stops waiting for a verdict.
    deadline: Option<Instant>,
    /// The services that the command restarts by itself, which the plan must not call unchanged.
    restarted: BTreeSet<String>,
    progress: progress::Display,
    /// For each service, a routine status that is not shown yet, and when it began.
    routine: BTreeMap<String, (String, Instant)>,
    /// Of the task that failed last. They are read at once, because a rollback may remove the task.
    last_lines: String,
}

impl<'a> Screen<'a> {
    pub fn new(client: &'a Client, is_quiet: bool) -> Self {
        Self {
            client,
            is_quiet,
            shows_plan: false,
            uses_stderr: false,
            deadline: None,
            restarted: BTreeSet::new(),
            progress: progress::Display::default(),
            routine: BTreeMap::new(),
            last_lines: String::new(),
        }
    }

    pub fn for_up(client: &'a Client) -> Self {
        Self {
            shows_plan: true,
            ..Self::new(client, false)
        }
    }

    pub fn for_compose(client: &'a Client, is_quiet: bool) -> Self {
        Self {
            is_quiet,
            uses_stderr: true,
            ..Self::for_up(client)
        }
    }

    pub fn expect_restarts(&mut self, services: BTreeSet<String>) {
        self.restarted = services;
    }

    pub fn set_deadline(&mut self, deadline: Option<Instant>) {
        self.deadline = deadline;
    }

    /// Prints a line of progress.
    pub fn say(&self, line: &str) -> CliResult {
        if self.is_quiet && self.uses_stderr {
            return Ok(());
        }
        self.output()(&format!("{}\n", printable(line)))
    }

    fn output(&self) -> fn(&str) -> CliResult {
        if self.uses_stderr {
            |text| Ok(std::io::stderr().write_all(text.as_bytes())?)
        } else {
            exit::print
        }
    }

    pub fn show_report(&self, report: &StackReport) -> CliResult {
        let lines = if self.shows_plan {
            crate::plan::lines(&report.changes, &self.restarted)
        } else {
            report.actions.clone()
        };
        for line in lines {
            self.say(&line)?;
        }
        for warning in &report.warnings {
            // The owner must learn that a release cannot be undone before its tasks touch the data.
            if report.revision.is_some() && report.urgent_warnings.contains(warning) {
                skep_console::warn_in_advance(&printable(warning));
            } else {
                exit::warn(&printable(warning));
            }
        }
        Ok(())
    }

    /// # Errors
    /// The event is the deploy's failure.
    pub fn show(&mut self, event: &DeployEvent) -> CliResult {
        if let DeployEvent::Progress(message) = event {
            let is_name = !message.stream.is_empty();
            return if self.is_quiet || is_name && self.shows_plan {
                Ok(())
            } else {
                self.progress.show(message, self.output())
            };
        }
        self.progress = progress::Display::default();
        match event {
            DeployEvent::Failed(failure) => return Err(self.explain(failure)),
            DeployEvent::Accepted { report, .. } => return self.show_report(report),
            DeployEvent::TaskFailed(task) => self.read_last_lines(task),
            DeployEvent::Status {
                subject,
                text,
                is_routine,
            } if self.shows_plan => {
                self.routine.remove(subject);
                if *is_routine {
                    self.routine
                        .insert(subject.clone(), (text.clone(), wait::now()));
                    return Ok(());
                }
            }
            _ => {}
        }
        for line in output_of(event).iter().filter(|_| !self.is_quiet) {
            self.say(line)?;
        }
        for warning in warnings_of(event) {
            exit::warn(&printable(warning));
        }
        Ok(())
    }

    pub fn explain(&self, failure: &Failure) -> Exit {
        Exit::failure(printable(&format!(
            "{}{}",
            self.last_lines, failure.message
        )))
    }

    /// Returns true once `revision` is deployed and `services` work, or false if the user stops
    /// waiting.
    pub fn follow(
        &mut self,
        stack: &str,
        revision: u64,
        services: Vec<String>,
        interrupt: &Interrupt,
    ) -> CliResult<bool> {
        self.follow_with(
            stack,
            Follower::new(stack, revision, services, false),
            interrupt,
        )
    }

    /// Like [`Self::follow`], until the `follower` ends.
    pub fn follow_with(
        &mut self,
        stack: &str,
        follower: Follower,
        interrupt: &Interrupt,
    ) -> CliResult<bool> {
        let mut follower = follower.with_clock(wait::now);
        let mut silent_since = wait::now();
        let wait = Wait::begin()
            .deadline(self.deadline)
            .interruptible(interrupt);
        let outcome = wait.until(|wait| {
            for event in look(self.client, stack, &mut follower) {
                self.show(&event)?;
                silent_since = wait::now();
            }
            if wait::now() - silent_since >= REMINDER_INTERVAL && !self.is_quiet {
                exit::warn(&format!(
                    "Still waiting: {}",
                    printable(&follower.awaited())
                ));
                silent_since = wait::now();
            }
            self.routine
                .retain(|service, (text, _)| follower.has_status(service, text));
            let lasting = self
                .routine
                .extract_if(.., |_, (_, began)| wait::now() - *began >= ROUTINE_TIME);
            for (service, (text, _)) in lasting.collect::<Vec<_>>() {
                self.say(&format!("{service}: {text}"))?;
            }
            let Some(pause) = follower.pause() else {
                return Ok(Some(()));
            };
            wait.set_interval(pause);
            Ok(None)
        })?;
        match outcome {
            Outcome::Done(()) => Ok(true),
            Outcome::TimedOut => Err(Exit::failure(format!(
                "{stack} is not ready within --wait-timeout, and the leader goes on \
                 with it: see \"skep compose history -p {stack}\""
            ))),
            Outcome::Interrupted => {
                // `compose up` goes on to stop the services.
                if !self.uses_stderr {
                    exit::print_line("Operation continuing in background.")?;
                }
                Ok(false)
            }
        }
    }

    fn read_last_lines(&mut self, task: &TaskId) {
        let client = Client::new(self.client.host().clone());
        let id = task.as_str().to_owned();
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || sender.send(last_lines(&client, &id)));
        if let Ok(Some(lines)) = receiver.recv_timeout(LOGS_TIMEOUT) {
            self.last_lines = format!(
                "The last lines of the failed container (task {}):\n{lines}",
                task.as_str()
            );
        }
    }
}

/// Shows the route's response. Returns the deploy's failure as a value, because its cause may have
/// a remedy.
pub(crate) fn show_events(
    mut events: Events,
    screen: &mut Screen<'_>,
) -> CliResult<Result<Accepted, Failure>> {
    let mut judged = None;
    loop {
        let event = match events.next_event() {
            Ok(event) => event,
            Err(failure) => return Ok(Err(failure)),
        };
        screen.show(&event)?;
        match event {
            DeployEvent::Accepted {
                stack,
                services,
                report,
                has_verdict,
            } => {
                let revision = report.revision.filter(|_| !has_verdict);
                let accepted = Accepted {
                    stack,
                    services,
                    revision,
                    changes: report.changes,
                };
                if has_verdict {
                    judged = Some(accepted);
                } else {
                    return Ok(Ok(accepted));
                }
            }
            DeployEvent::Deployed(_) => {
                if let Some(accepted) = judged.take() {
                    return Ok(Ok(accepted));
                }
            }
            _ => {}
        }
    }
}

/// Polls the stack's state once, and returns the events since the previous poll.
fn look(client: &Client, stack: &str, follower: &mut Follower) -> Vec<DeployEvent> {
    match client.inspect_stack(stack) {
        Ok(state) => follower.on_state(&state),
        Err(error) => {
            let may_pass = error.status.is_none_or(|status| status >= 500);
            follower.on_error(&error.to_string(), may_pass)
        }
    }
}

/// Returns a task's last lines, indented, if it has any.
fn last_lines(client: &Client, task: &str) -> Option<String> {
    let options = LogsOptions {
        tail: Some(LAST_LINES.to_string()),
        ..LogsOptions::default()
    };
    let response = client.task_logs(task, &options).if_answered()?;
    let mut raw = Vec::new();
    response.take(LAST_BYTES_MAX).read_to_end(&mut raw).ok()?;
    let mut output = Vec::new();
    let mut rest = raw.as_slice();
    // The output of a task with a terminal has no frames.
    if !matches!(rest, [1 | 2, 0, 0, 0, ..]) {
        output.clone_from(&raw);
        rest = &[];
    }
    while let Ok(Some(frame)) = stdcopy::next_frame(&mut rest) {
        let (content, later) = rest.split_at(frame.length.min(rest.len()));
        output.extend(content);
        rest = later;
    }
    let text = skep_model::secrecy::hide(&String::from_utf8_lossy(&output));
    let lines: Vec<_> = text.lines().map(|line| format!("  {line}\n")).collect();
    (!lines.is_empty()).then(|| lines.concat())
}
