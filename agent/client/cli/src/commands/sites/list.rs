//! `sites ls`: the sites with the worst first, or one in full.
//!
//! Invariant: a site's text is printed as text. A stolen card can write any report of its own.

use super::directory::Directory;
use super::reports;
use crate::args::command::Invocation;
use crate::output::exit::{self, CliResult, Exit};
use crate::output::format::{Listing, Row, ellipsis};
use crate::output::table;
use crate::output::text::printable;
use skep_control::format::json::Value;
use skep_control::model::clean_name;
use skep_control::model::site::Report;
use skep_control::sites::{Kind, Member, Standing};
use std::collections::BTreeSet;

/// The most characters of a message in the table. `sites ls DIR SITE` has all of it.
const SUMMARY_WIDTH: usize = 160;

const LISTING: Listing = Listing {
    row_type: "formatter.siteContext",
    columns: "{{.Name}}\\t{{.State}}\\t{{.Release}}\\t{{.Version}}\\t{{.Boards}}\\t{{.Conditions}}\\t\
              {{.LastReport}}\\t{{.Summary}}",
    quiet: "{{.Name}}",
    headers: &[
        ("Name", "SITE"),
        ("State", "STATE"),
        ("Release", "RELEASE"),
        ("Wanted", "WANTED"),
        ("Version", "SKEP"),
        ("Boards", "BOARDS"),
        ("Conditions", "CONDITIONS"),
        ("LastReport", "LAST REPORT"),
        ("ReportedAt", "REPORTED AT"),
        ("Summary", "MESSAGE"),
        ("Message", "MESSAGE"),
        ("Labels", "LABELS"),
        ("Pinned", "PINNED"),
        ("Wave", "WAVE"),
    ],
};

struct Line<'a> {
    name: &'a str,
    member: &'a Member,
    standing: Standing,
}

pub(super) fn run(inv: &Invocation) -> CliResult {
    let mut directory = Directory::open(inv)?;
    let only = inv.operands.get(1).map(String::as_str);
    only.map(|name| directory.member(name)).transpose()?;
    if inv.flags.bool("doctor") {
        let name = only.ok_or_else(|| Exit::failure("--doctor is for one site: name it"))?;
        return request_diagnosis(&mut directory, name);
    }
    let read = reports::read(&mut directory, only.as_ref().map(std::slice::from_ref));
    directory.save_roster()?;
    let roster = &directory.roster;
    let sites = roster
        .sites
        .iter()
        .filter(|(name, _)| only.is_none_or(|only| only == *name));
    let mut lines: Vec<_> = sites
        .map(|(name, member)| Line {
            name,
            member,
            standing: roster.standing(member, directory.now),
        })
        .collect();
    lines.sort_by_key(|line| (!line.has_trouble(), line.standing.state));
    let format = inv.flags.str("format");
    if let Some(line) = lines
        .first()
        .filter(|_| only.is_some() && format.is_empty())
    {
        exit::print(&printable(&line.in_full(&directory)))?;
    } else {
        let rows: Vec<_> = lines.iter().map(|line| line.row(&directory)).collect();
        LISTING.print(&LISTING.resolve_format(format, false), &rows)?;
    }
    if let Some(rollout) = roster
        .describe_rollout(directory.now)
        .filter(|_| only.is_none())
    {
        match format {
            "" => exit::print_line(&format!("\n{rollout}"))?,
            _ => exit::warn(&rollout),
        }
    }
    read?;
    if lines.iter().any(Line::has_trouble) || only.is_none() && roster.is_halted() {
        Err(Exit::quiet(1))
    } else {
        Ok(())
    }
}

fn request_diagnosis(directory: &mut Directory, name: &str) -> CliResult {
    directory.roster.request_diagnosis(name, directory.now);
    directory.publish()?;
    exit::print_line(&format!(
        "After the site's next poll, \"skep sites ls {} {name}\" shows its answer.",
        directory.path.display()
    ))
}

fn joined(parts: impl Iterator<Item = String>) -> String {
    clean_name(&Vec::from_iter(parts.collect::<BTreeSet<_>>()).join(","))
}

impl Line<'_> {
    fn has_trouble(&self) -> bool {
        self.standing.state.is_trouble() || self.member.has_critical_condition()
    }

    fn report(&self) -> Option<&Report> {
        Some(&self.member.heard.as_ref()?.report)
    }

    fn release(&self) -> String {
        let running = self.report().and_then(|report| report.running.as_ref());
        running.map_or_else(String::new, |release| clean_name(&release.name))
    }

    fn wanted<'a>(&self, directory: &'a Directory) -> &'a str {
        let wanted = self.member.release.as_ref();
        wanted.map_or("", |job| {
            directory.roster.name_of(Kind::Release, &job.target)
        })
    }

    fn last_report(&self, now: i64) -> String {
        match &self.member.heard {
            Some(heard) => skep_units::human_duration(now.saturating_sub(heard.at).max(0)) + " ago",
            None => "never".to_owned(),
        }
    }

    fn row(&self, directory: &Directory) -> Value {
        let boards = self.report().map_or(&[][..], |report| &report.boards);
        let conditions = self.report().map_or(&[][..], |report| &report.conditions);
        let up = boards.iter().filter(|board| board.is_up).count();
        let at = self
            .member
            .heard
            .as_ref()
            .and_then(|heard| chrono::DateTime::from_timestamp(heard.at, 0));
        let message = printable(&self.standing.message);
        let pin = if self.member.is_pinned { "pinned " } else { "" };
        let summary = format!("{pin}{}", message.lines().next().unwrap_or_default());
        let wave = self.member.wave.map(|wave| (wave + 1).to_string());
        Row::new()
            .with("Name", self.name)
            .with("State", self.standing.state.as_str())
            .with("Release", self.release())
            .with("Wanted", self.wanted(directory))
            .with(
                "Version",
                joined(boards.iter().map(|board| board.version.clone())),
            )
            .with("Boards", format!("{up}/{}", boards.len()))
            .with(
                "Conditions",
                joined(
                    conditions
                        .iter()
                        .map(|condition| condition.kind.to_string()),
                ),
            )
            .with("LastReport", self.last_report(directory.now))
            .with(
                "ReportedAt",
                at.map(|at| at.to_rfc3339()).unwrap_or_default(),
            )
            .with(
                "Summary",
                ellipsis(&clean_name(summary.trim_end()), SUMMARY_WIDTH),
            )
            .with("Message", message)
            .with("Pinned", self.member.is_pinned)
            .with("Wave", wave.unwrap_or_default())
            .with_labels(&directory.roster.settings_of(self.member).labels)
            .build()
    }

    fn in_full(&self, directory: &Directory) -> String {
        let settings = directory.roster.settings_of(self.member);
        let pin = if self.member.is_pinned {
            " (pinned)"
        } else {
            ""
        };
        let mut fields = vec![
            ("Site", self.name.to_owned()),
            ("State", self.standing.state.as_str().to_owned()),
            ("Release", self.release()),
            ("Wanted", format!("{}{pin}", self.wanted(directory))),
            ("Last report", self.last_report(directory.now)),
            (
                "Poll",
                format!("every {} s", directory.roster.poll_seconds(self.member)),
            ),
        ];
        let windows = settings
            .window
            .iter()
            .filter(|window| !window.cron.is_empty());
        fields.extend(windows.map(|window| {
            (
                "Window",
                format!(
                    "{} in {}, for {} s",
                    window.cron, window.zone, window.seconds
                ),
            )
        }));
        fields.extend(
            settings
                .labels
                .iter()
                .map(|(key, value)| ("Label", format!("{key}={value}"))),
        );
        fields.extend(
            settings
                .values
                .iter()
                .map(|(name, value)| ("Value", format!("{name}={value:?}"))),
        );
        fields.extend(settings.secrets.keys().map(|key| ("Secret", key.clone())));
        for board in self.report().iter().flat_map(|report| &report.boards) {
            let state = if board.is_up { "up" } else { "down" };
            fields.push((
                "Board",
                format!("{}, {state}, skep {}", board.name, board.version),
            ));
        }
        for condition in self.report().iter().flat_map(|report| &report.conditions) {
            let severity = condition.severity.as_str();
            fields.push((
                "Condition",
                format!("{severity}: {}; {}", condition.summary, condition.remedy),
            ));
        }
        let lines = fields
            .iter()
            .map(|(title, text)| format!("{title}:\t{}\n", clean_name(text)));
        let mut text = table::align(&lines.collect::<String>(), 0, 2);
        if !self.standing.message.is_empty() {
            text += &format!("\n{}\n", self.standing.message);
        }
        let file = directory.diagnosis_file(self.name);
        if self.member.awaits_diagnosis() {
            text += "\nThe site has not yet answered --doctor.\n";
        } else if let Ok(diagnosis) = std::fs::read_to_string(&file) {
            let requested = i64::try_from(self.member.diagnosed / 1000).unwrap_or(0);
            let age = skep_units::human_duration((directory.now - requested).max(0)).to_lowercase();
            text += &format!("\nIts answer to --doctor of {age} ago:\n\n{diagnosis}");
        }
        text
    }
}
