//! Ends an attached `up` when one of its containers exits, and finds the exit code that a script wants.
//!
//! Invariant: a service that has not run never gives the exit code 0.

use super::Compose;
use super::converge::Started;
use super::deployed::DeployedProject;
use super::exits::{ContainerExit, ExitLog, ReportExit, have_exited};
use super::wait::Reasons;
use crate::names::full_name;
use crate::rollout::{Screen, follower};
use skep_bundle::follower::Follower;
use skep_console::exit::{CliResult, Exit};
use skep_model::project::Goal;
use skep_project::Project;
use std::collections::BTreeSet;

/// When an attached `up` stops its services.
#[derive(Clone, Default)]
pub struct AbortOptions {
    /// A container that exits with 0 stops nothing.
    pub only_at_failure: bool,
    /// The key of the service whose exit code counts, in place of that of the first to exit.
    pub exit_code_from: Option<String>,
}

/// Keeps a failed container from pausing its service's update, or from undoing it. The next run of the
/// same files would otherwise fail before its containers have started.
pub(super) fn continue_updates_at_failure(files: &mut Project) {
    for service in files.loaded.stack.services.values_mut() {
        // A job has no updates.
        if !service.deploy.mode.ends_with("-job") {
            let update = service.deploy.update_config.get_or_insert_default();
            "continue".clone_into(&mut update.failure_action);
        }
    }
}

/// Watches the containers of a deploy from their start on.
pub(super) struct AbortWatch<'a> {
    compose: &'a Compose<'a>,
    started: &'a Started,
    options: &'a AbortOptions,
    /// The full names of the services whose exits count.
    watched: BTreeSet<String>,
    exits: &'a mut ExitLog,
    /// `None` once all containers have started.
    start: Option<Follower>,
    screen: Screen<'a>,
    reasons: Reasons<'a>,
}

/// Why an [`AbortWatch`] is over.
pub(super) enum Ending {
    Abort(ContainerExit),
    /// The watched containers have all exited, and none of them in a way that aborts.
    AllExited,
}

impl<'a> AbortWatch<'a> {
    pub(super) fn new(
        compose: &'a Compose<'a>,
        started: &'a Started,
        options: &'a AbortOptions,
        awaited: &BTreeSet<String>,
        exits: &'a mut ExitLog,
    ) -> Self {
        let mut watched = awaited.clone();
        let chosen = options.exit_code_from.iter();
        watched.extend(chosen.map(|key| full_name(&started.project, key)));
        Self {
            compose,
            started,
            options,
            watched,
            exits,
            start: started
                .report
                .receipt
                .as_ref()
                .map(|receipt| follower(&started.project, receipt, Goal::Started)),
            screen: Screen::for_compose(compose.client, compose.is_quiet),
            reasons: Reasons::new(compose),
        }
    }

    /// Looks at the project once, and reports the exits that end nothing. Fails if a service cannot start.
    pub(super) fn poll(&mut self, report: ReportExit<'_>) -> CliResult<Option<Ending>> {
        // The leader counts a failed container as a failed start. That is asked first, so that the
        // tasks which are read next have the exit that explains it.
        let start = self.check_start();
        let Some(deployed) = self.reasons.look(&self.started.project)? else {
            return Ok(None);
        };
        let exits = self.exits.all(self.started, &deployed, &self.watched);
        let mut exits = exits.into_iter().map(|(_, exit)| exit);
        if let Some(exit) = exits.find(|exit| exit.code != 0 || !self.options.only_at_failure) {
            return Ok(Some(Ending::Abort(exit)));
        }
        start?;
        if self.start.is_none() && have_exited(&deployed, &self.watched) {
            return Ok(Some(Ending::AllExited));
        }
        let exits = self.exits.take_new(self.started, &deployed, &self.watched);
        exits.iter().try_for_each(report)?;
        Ok(None)
    }

    fn check_start(&mut self) -> CliResult {
        if let Some(follower) = &mut self.start {
            self.screen.look(follower)?;
        }
        self.start.take_if(|follower| follower.pause().is_none());
        Ok(())
    }

    /// Returns the verb's exit code, once the services have stopped.
    pub(super) fn exit_code(&mut self, ending: &Ending) -> CliResult<u8> {
        let first_code = match ending {
            Ending::Abort(exit) => exit.code,
            Ending::AllExited => 0,
        };
        let Some(key) = &self.options.exit_code_from else {
            return Ok(first_code);
        };
        let project = &self.started.project;
        let deployed = DeployedProject::read(self.compose.client, project)?;
        let chosen = BTreeSet::from([full_name(project, key)]);
        match self.exits.all(self.started, &deployed, &chosen).first() {
            Some((_, exit)) => Ok(exit.code),
            None => Err(Exit::with_code(
                first_code.max(1),
                format!(
                    "service {key} has not run, or was stopped as it started, so it has no exit code"
                ),
            )),
        }
    }
}
