//! `sites run`: the owner puts a client's command into an order, and the site's leader runs it.
//!
//! Invariant: a command runs at most once. The swarm records its beginning before it runs, which
//! outlasts a power cut and a leader. It names that swarm, so a new card leaves it alone.

use super::*;
use serde::{Deserialize, Serialize};
use skep_model::stack::ServicePhase;

/// For how long the list of the sites shows that a command has failed, in seconds.
const FAILURE_SHOWN_SECONDS: i64 = 86_400;
/// For how long a new leader holds commands back for services that start, in ms. A command may be
/// the remedy for a service that never does.
const START_WAIT_MS_MAX: u64 = 60_000;

/// A command as its owner knows it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RequestedCommand {
    pub command: Command,
    pub is_withdrawn: bool,
    /// What the site has reported of it, without the output.
    pub result: Option<CommandResult>,
}

impl RequestedCommand {
    fn has_ended(&self) -> bool {
        let result = self.result.as_ref();
        result.is_some_and(|result| result.state != CommandState::Running)
    }
}

impl Member {
    fn swarm(&self) -> &str {
        self.heard.as_ref().map_or("", |heard| &heard.report.swarm)
    }

    /// Returns whether the site's order has this command.
    fn is_open(&self, requested: &RequestedCommand) -> bool {
        !requested.is_withdrawn && !requested.has_ended() && requested.command.swarm == self.swarm()
    }

    pub(super) fn open_commands(&self) -> Vec<Command> {
        let open = self.commands.iter().filter(|own| self.is_open(own));
        open.map(|own| own.command.clone()).collect()
    }

    /// Returns whether the last command is recent, and has ended with an error.
    pub(super) fn has_failed_command(&self, now: i64) -> bool {
        self.commands.last().is_some_and(|last| {
            // An ID is the time of the request in ms.
            let age = now.saturating_sub_unsigned(last.command.id / 1000);
            let result = last.result.as_ref().filter(|_| last.has_ended());
            age < FAILURE_SHOWN_SECONDS
                && result.is_some_and(|own| own.state != CommandState::Ended || own.exit_code != 0)
        })
    }

    pub(super) fn note_results(&mut self, report: &Report) {
        for requested in &mut self.commands {
            // The owner may boot a replaced card to recover its data, and its swarm must not run old commands.
            if requested.command.swarm != report.swarm {
                requested.is_withdrawn = true;
                continue;
            }
            let mut results = report.commands.iter();
            if let Some(result) = results.find(|result| result.id == requested.command.id) {
                requested.result = Some(result.without_output());
            }
        }
    }

    /// Takes the commands that the site has not reported out of its order, and returns them.
    pub fn withdraw_commands(&mut self) -> Vec<Command> {
        let mut withdrawn = self.open_commands();
        for requested in &mut self.commands {
            if requested.result.is_some() {
                withdrawn.retain(|command| command.id != requested.command.id);
            } else if withdrawn.contains(&requested.command) {
                requested.is_withdrawn = true;
            }
        }
        withdrawn
    }

    /// Returns what has become of a command, as the end of a sentence that begins with "it".
    pub fn describe_command(&self, requested: &RequestedCommand) -> String {
        let has_newest_order =
            self.heard.as_ref().map(|heard| heard.report.serial) == Some(self.serial);
        let state = requested
            .result
            .as_ref()
            .map(|result| (result.state, result.exit_code));
        match state {
            Some((CommandState::Ended, 0)) => "has succeeded",
            Some((CommandState::Ended, code)) => {
                return format!("has failed with exit code {code}");
            }
            Some((CommandState::TimedOut, _)) => "was stopped, because it took too long",
            Some((CommandState::Interrupted, _)) => {
                "began, and then the leader restarted or changed. It is not run again"
            }
            _ if requested.command.swarm != self.swarm() => {
                "was for the site's earlier card, which may have run it. The new card does not"
            }
            Some((CommandState::Running, _)) => "is running",
            None if requested.is_withdrawn && has_newest_order => "was withdrawn, and has not run",
            None if requested.is_withdrawn => "is withdrawn, unless the site has it already",
            None => "waits for the site's next poll",
        }
        .to_owned()
    }
}

impl Roster {
    /// Has a site run a client's command. `now` is in Unix seconds.
    ///
    /// # Errors
    /// The site's swarm is not known, or too many commands wait.
    pub fn request_command(
        &mut self,
        name: &str,
        args: Vec<String>,
        now: i64,
    ) -> Result<(), String> {
        let id = self.next_id(now);
        let member = self.sites.get_mut(name);
        let member = member.ok_or_else(|| format!("there is no site {name}"))?;
        if member.heard.is_none() {
            return Err(format!(
                "site {name} has never reported, and a command is only for a card that has: switch it on"
            ));
        }
        if member.swarm().is_empty() {
            return Err(format!(
                "the leader of site {name} is too old to run commands: upgrade it with \"skep sites upgrade\""
            ));
        }
        if member.commands.len() >= COMMANDS_MAX {
            let mut commands = member.commands.iter();
            let closed = commands.position(|own| !member.is_open(own));
            member.commands.remove(closed.ok_or_else(|| {
                format!(
                    "site {name} has {COMMANDS_MAX} commands to run: wait for its report, or \
                     withdraw them with \"skep sites run --withdraw\""
                )
            })?);
        }
        let swarm = member.swarm().to_owned();
        member.commands.push(RequestedCommand {
            command: Command { id, args, swarm },
            ..RequestedCommand::default()
        });
        self.last_id = id;
        Ok(())
    }
}

impl Poller {
    /// Returns what the order's commands need now. They run one after the other.
    pub(super) fn follow_commands(&mut self, site: &Site, facts: &Facts) -> Option<Action> {
        if self.is_running_command {
            return None;
        }
        let last = site.commands.last();
        if let Some(last) = last.filter(|last| last.state == CommandState::Running) {
            return Some(Action::Abandon(last.id));
        }
        let command = site.next_command(&facts.swarm)?;
        // Only a recent order shows that the command is not withdrawn.
        if self.has_current_order(site, facts.now) && !self.awaits_services(facts) {
            self.is_running_command = true;
            return Some(Action::Run(command.clone()));
        }
        None
    }

    /// Returns whether the stack is still starting, as after a boot. A command has only one try, and
    /// `exec` would spend it on a container that is not there yet.
    pub(super) fn awaits_services(&self, facts: &Facts) -> bool {
        let led_ms = facts.now.since(self.leading_since.unwrap_or(facts.now));
        let starting = ServicePhase::Blocked..=ServicePhase::Restarting;
        let mut services = facts.services.values();
        led_ms < START_WAIT_MS_MAX && services.any(|progress| starting.contains(&progress.phase))
    }

    /// Notes that the command of [`Action::Run`] has ended, or could not begin.
    pub fn command_ended(&mut self) {
        self.is_running_command = false;
    }

    pub(super) fn has_commands(&self, site: &Site, facts: &Facts) -> bool {
        self.is_running_command || site.next_command(&facts.swarm).is_some()
    }
}
