//! Shows an operation on the terminal, up to the leader's verdict.

use skep_bundle::follower::Follower;
use skep_bundle::route::{Events, output_of, warnings_of};
use skep_client::Answer as _;
use skep_client::Client;
use skep_client::routes::logs::LogsOptions;
use skep_client::wait::{self, Outcome, Wait};
use skep_console::Interrupt;
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_console::progress::Stream;
use skep_console::text::printable;
use skep_console::{progress, stdcopy};
use skep_model::TaskId;
use skep_model::project::{Goal, Receipt};
use skep_model::stack::StackReport;
use skep_types::bundle::{DeployEvent, Failure};
use std::collections::BTreeMap;
use std::io::Read as _;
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

/// A deploy that the leader has committed.
pub struct Accepted {
    pub stack: String,
    /// It has no receipt if the route has already given the verdict.
    pub report: StackReport,
}

pub struct Screen<'a> {
    client: &'a Client,
    is_quiet: bool,
    /// It names no image that was sent, and no step of an ordinary start.
    is_brief: bool,
    /// It writes to standard error, as Compose does, so that a command's own output stays apart.
    uses_stderr: bool,
    /// When it stops waiting for a verdict.
    deadline: Option<Instant>,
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
            is_brief: false,
            uses_stderr: false,
            deadline: None,
            progress: progress::Display::default(),
            routine: BTreeMap::new(),
            last_lines: String::new(),
        }
    }

    pub fn for_up(client: &'a Client) -> Self {
        Self {
            is_brief: true,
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

    pub fn set_deadline(&mut self, deadline: Option<Instant>) {
        self.deadline = deadline;
    }

    /// Prints a line of progress.
    pub fn say(&self, line: &str) -> CliResult {
        if !self.uses_stderr {
            return notices::result(&printable(line));
        }
        if !self.is_quiet {
            notices::progress(line);
        }
        Ok(())
    }

    fn stream(&self) -> Stream {
        if self.uses_stderr {
            Stream::Error
        } else {
            Stream::Output
        }
    }

    pub fn show_report(&self, report: &StackReport) -> CliResult {
        for line in &report.actions {
            self.say(line)?;
        }
        for warning in &report.warnings {
            notices::notify(warning.clone());
        }
        Ok(())
    }

    /// # Errors
    /// The event is the deploy's failure.
    pub fn show(&mut self, event: &DeployEvent) -> CliResult {
        if let DeployEvent::Progress(message) = event {
            let is_name = !message.stream.is_empty();
            return if self.is_quiet || is_name && self.is_brief {
                Ok(())
            } else {
                self.progress.show(message, self.stream())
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
            } if self.is_brief => {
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
            notices::notify(warning.clone());
        }
        Ok(())
    }

    pub fn explain(&self, failure: &Failure) -> Exit {
        Exit::failure(printable(&format!(
            "{}{}",
            self.last_lines, failure.message
        )))
    }

    /// Returns true once the operation of a `report` has reached its `goal`, or false if the user stops
    /// waiting.
    pub fn follow(
        &mut self,
        stack: &str,
        report: &StackReport,
        goal: Goal,
        interrupt: Option<&Interrupt>,
    ) -> CliResult<bool> {
        let Some(receipt) = &report.receipt else {
            return Ok(true);
        };
        self.is_brief |= report.is_project;
        let mut follower = follower(stack, receipt, goal);
        let mut silent_since = wait::now();
        let mut wait = Wait::begin().deadline(self.deadline);
        if let Some(interrupt) = interrupt {
            wait = wait.interruptible(interrupt);
        }
        let outcome = wait.until(|wait| {
            if self.look(&mut follower)? {
                silent_since = wait::now();
            }
            let Some(pause) = follower.pause() else {
                return Ok(Some(()));
            };
            if wait::now() - silent_since >= REMINDER_INTERVAL && !self.is_quiet {
                notices::progress(format!("Still waiting: {}", follower.awaited()));
                silent_since = wait::now();
            }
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
                    notices::result("Operation continuing in background.")?;
                }
                Ok(false)
            }
        }
    }

    /// Waits for the leader's verdict on a stack's deploy, and ends a project's with its result.
    pub(crate) fn finish(
        &mut self,
        stack: &str,
        report: &StackReport,
        interrupt: &Interrupt,
    ) -> CliResult {
        if self.follow(stack, report, Goal::Working, Some(interrupt))? && report.is_project {
            self.say_result(stack, report)?;
        }
        Ok(())
    }

    /// Polls the status once, and shows its new events. Returns false if it has none.
    pub(crate) fn look(&mut self, follower: &mut Follower) -> CliResult<bool> {
        let events = match self
            .client
            .operation_status(follower.stack(), follower.query())
        {
            Ok(status) => follower.on_status(status),
            Err(error) => {
                // The next leader may be a board that has yet to be upgraded.
                let may_pass = error
                    .status
                    .is_none_or(|status| status >= 500 || status == 404);
                follower.on_error(&error.to_string(), may_pass)
            }
        };
        for event in &events {
            self.show(event)?;
        }
        self.routine
            .retain(|service, (text, _)| follower.has_status(service, text));
        let lasting = self
            .routine
            .extract_if(.., |_, (_, began)| wait::now() - *began >= ROUTINE_TIME);
        for (service, (text, _)) in lasting.collect::<Vec<_>>() {
            self.say(&format!("{service}: {text}"))?;
        }
        Ok(!events.is_empty())
    }

    /// Prints the last line of a project's deploy.
    pub fn say_result(&self, project: &str, report: &StackReport) -> CliResult {
        let revision = report
            .revision
            .map(|number| format!(", at revision {number}"));
        if report.actions.is_empty() {
            self.say(&format!(
                "Project {project} is up, and nothing has changed."
            ))
        } else {
            self.say(&format!(
                "Project {project} is up{}.",
                revision.unwrap_or_default()
            ))
        }
    }

    fn read_last_lines(&mut self, task: &TaskId) {
        let client = Client::new(self.client.host().clone());
        let id = task.as_str().to_owned();
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || sender.send(last_lines(&client, &id)));
        if let Ok(Some(lines)) = receiver.recv_timeout(LOGS_TIMEOUT) {
            self.last_lines = format!("The last lines of the failed container:\n{lines}");
        }
    }
}

pub(crate) fn follower(stack: &str, receipt: &Receipt, goal: Goal) -> Follower {
    Follower::new(stack, receipt.clone(), goal, wait::now)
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
                mut report,
                has_verdict,
                ..
            } => {
                report.receipt.take_if(|_| has_verdict);
                let accepted = Accepted { stack, report };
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
