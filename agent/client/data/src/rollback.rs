//! Reads a project's timeline, and returns a stack to a release or a point, with or without its data.

use crate::points;
use skep_client::Client;
use skep_console::Interrupt;
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_console::text::printable;
use skep_deploy::rollout::Screen;
use skep_deploy::swarm::check_operable;
use skep_model::project::Goal;
use skep_model::replication::WaysBack;
use skep_model::stack::StackReport;
use skep_types::replication::Restore;
use skep_types::timeline::{EntryKind, Timeline};

/// What a rollback does to the replicated volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Data {
    Stays,
    /// They return to this point, or without a name to the one before the release that is undone.
    Returns {
        point: String,
    },
    /// They return to this point, and the leader finds the revision that ran then.
    Instant {
        point: String,
    },
}

pub struct Rollback<'a> {
    /// The stack, and whether the user has named it as a Compose project.
    pub ways_back: WaysBack<'a>,
    /// The default is the one before the current.
    pub revision: Option<u64>,
    pub data: Data,
    pub is_forced: bool,
    pub detaches: bool,
    pub is_quiet: bool,
}

pub fn timeline(client: &Client, project: &str) -> CliResult<Timeline> {
    Ok(client.stack_timeline(project)?)
}

impl Rollback<'_> {
    /// Makes an entry of the timeline the target. A point brings its data, unless `keeps_data` is set.
    ///
    /// # Errors
    /// No rollback returns to this entry. The text has the command that gets at its data.
    pub fn aim_at(&mut self, client: &Client, name: &str, keeps_data: bool) -> CliResult {
        // A fleet that has no timelines yet can still return to a release.
        if let Ok(revision) = name.parse::<u32>() {
            self.revision = Some(revision.into());
            return Ok(());
        }
        let project = self.ways_back.stack;
        let Timeline {
            mut entries,
            warnings,
        } = timeline(client, project)?;
        entries.retain(|entry| entry.name == name);
        let Some(entry) = entries.first() else {
            let warnings: String = warnings
                .iter()
                .map(|warning| format!("; {warning}"))
                .collect();
            let history = self.ways_back.history();
            let text =
                format!("project {project} has no entry {name:?}: see `{history}`{warnings}");
            return Err(printable(&text).into());
        };
        if entry.kind != EntryKind::Point {
            let mut text =
                format!("nothing was changed, because {name} is neither a release nor a point");
            for entry in &entries {
                text += &format!("\n{}\n  {}", entry.description, entry.advice);
            }
            return Err(printable(text.trim_end()).into());
        }
        if matches!(&self.data, Data::Returns { point } if !point.is_empty()) {
            return Err(format!("{name} is a point already: leave out --point").into());
        }
        if keeps_data {
            let unknown = || {
                format!(
                    "the fleet no longer knows the release that ran at point {name}: name a release"
                )
            };
            self.revision = Some(entry.revision.ok_or_else(unknown)?);
        } else {
            self.data = Data::Instant {
                point: name.to_owned(),
            };
        }
        Ok(())
    }

    pub fn run(&self, client: &Client) -> CliResult {
        let name = self.ways_back.stack;
        check_operable(client)?;
        let report = match &self.data {
            Data::Stays => self.without_data(client)?,
            Data::Returns { point } | Data::Instant { point } => self.with_data(client, point)?,
        };
        let mut screen = Screen::new(client, self.is_quiet);
        screen.show_report(&report)?;
        let Some(revision) = report.revision else {
            return notices::result(&format!(
                "The data of {name} has returned. Deploy the files of that time with `skep compose up -d`."
            ));
        };
        let interrupt = Interrupt::install(self.detaches)?;
        if !self.detaches && screen.follow(name, &report, Goal::Working, Some(&interrupt))? {
            let noun = if self.ways_back.is_project {
                "Project"
            } else {
                "Stack"
            };
            notices::result(&format!("{noun} {name} is at revision {revision}"))?;
        }
        Ok(())
    }

    fn without_data(&self, client: &Client) -> CliResult<StackReport> {
        let name = self.ways_back.stack;
        let before = client.inspect_stack(name)?;
        if before.services.is_empty() && self.ways_back.is_project {
            return Err(format!(
                "project {name} has no services, and so no release to return to: for its data, {}",
                self.ways_back.other_points("VOLUME")
            )
            .into());
        }
        let report = client.roll_back_stack(name, self.revision)?;
        if before.has_restore_points {
            let ways_back = WaysBack {
                stack: name,
                is_project: self.ways_back.is_project || before.is_project,
            };
            notices::note(format!(
                "The data stays as it is. To return it too, without the later writes, run `{}`.",
                ways_back.rollback_with_data(report.revision)
            ));
        } else if before.has_data && self.ways_back.is_project {
            notices::note("The data stays as it is.");
        }
        Ok(report)
    }

    /// Waits for the volumes even with `detaches`, because no service's state shows a failed restore.
    fn with_data(&self, client: &Client, point: &str) -> CliResult<StackReport> {
        let name = self.ways_back.stack;
        let request = Restore {
            stack: name.to_owned(),
            revision: self.revision,
            point: point.to_owned(),
            is_instant: matches!(self.data, Data::Instant { .. }),
            ..Restore::default()
        };
        let restoring = points::begin(client, request, self.is_forced)?;
        let mut restore =
            points::follow(client, &restoring).map_err(|Exit { message, .. }| {
                Exit::failure(format!("stack {name} was not rolled back: {message}"))
            })?;
        Ok(restore.reports.remove(name).unwrap_or_default())
    }
}
