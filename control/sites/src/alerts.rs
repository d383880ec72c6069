//! Decides which changes of the sites' states go to the owner's webhook.
//!
//! Invariant: the roster records a change together with its message, and drops the message only when
//! the webhook has taken it. So any copy of the roster sends each change once.

use super::*;
use serde::{Deserialize, Serialize};
use skep_model::health::{Condition, Kind as ConditionKind, Severity};
use std::collections::BTreeMap;

/// More sites than these with the same change are only named.
const DETAILED_MAX: usize = 3;
/// The most messages that wait for a webhook that is down. The oldest are dropped.
const OUTBOX_MAX: usize = 50;
/// For how long only the command that has claimed the messages sends them, in seconds.
const CLAIM_SECONDS: i64 = 300;
/// A site that has missed this many polls is named together with one that is silent. Otherwise an
/// outage would be two messages, because the sites poll at different times.
const FADING_POLLS: u64 = 2;
/// Every site of one board has these for ever, or its state shows them.
const UNREPORTED: [ConditionKind; 3] = [
    ConditionKind::ChannelUnreachable,
    ConditionKind::LastImageCopy,
    ConditionKind::UpdateFailed,
];
const SILENT: &str = "silent";
/// Stands for the state of a site whose only trouble is a condition.
const IN_TROUBLE: &str = "in trouble";

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Alerts {
    /// Empty if there is none.
    pub webhook: String,
    /// What the messages call the sites: the name of the directory in which the webhook was set.
    pub fleet: String,
    /// The halt that was sent, until its end is.
    halt: Option<Condition>,
    outbox: Vec<Notice>,
    /// When a command began to send the outbox, in Unix seconds.
    claimed_at: Option<i64>,
}

/// One message.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Notice {
    pub conditions: Vec<Condition>,
    pub is_firing: bool,
    /// Unix seconds.
    pub at: i64,
}

/// The trouble of a site that the webhook knows of.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Alerted {
    /// Empty for a site without trouble.
    state: String,
    conditions: Vec<ConditionKind>,
    has_lost_data: bool,
}

/// Sites with the same change get one message.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    is_firing: bool,
    state: String,
}

impl Alerted {
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }
}

impl Alerts {
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the messages that this command is to send, once the roster is stored.
    pub fn claim(&mut self, now: i64) -> Vec<Notice> {
        let is_claimed = |at: i64| (at..at + CLAIM_SECONDS).contains(&now);
        if self.outbox.is_empty() || self.claimed_at.is_some_and(is_claimed) {
            return Vec::new();
        }
        self.claimed_at = Some(now);
        self.outbox.clone()
    }

    pub fn has_unsent(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// Ends a claim. The next command sends the messages that are not `done`.
    pub fn conclude(&mut self, done: &[Notice]) {
        self.outbox.retain(|notice| !done.contains(notice));
        self.claimed_at = None;
    }

    fn add(&mut self, conditions: Vec<Condition>, is_firing: bool, at: i64) {
        if self.outbox.len() == OUTBOX_MAX {
            self.outbox.remove(0);
        }
        self.outbox.push(Notice {
            conditions,
            is_firing,
            at,
        });
    }
}

fn condition(kind: ConditionKind, object: &str, summary: String, remedy: String) -> Condition {
    Condition {
        kind,
        severity: Severity::Critical,
        object_id: object.to_owned(),
        object_name: object.to_owned(),
        summary: skep_model::clean_name(&summary.replace('\n', " ")),
        remedy,
        ..Condition::default()
    }
}

impl Roster {
    /// Adds a message for each change since the last call. `dir` names the sites in commands.
    pub fn note_alerts(&mut self, dir: &str, now: i64) {
        if self.alerts.webhook.is_empty() {
            return;
        }
        let is_newly_silent =
            |member: &Member| member.alerted.state != SILENT && self.is_silent(member, now);
        let has_outage = self.sites.values().any(is_newly_silent);
        let mut changes = BTreeMap::<Subject, Vec<(String, String)>>::new();
        let mut troubles = Vec::new();
        for (name, member) in &self.sites {
            let (trouble, detail) = self.trouble_of(member, has_outage, now);
            let known = &member.alerted;
            let mut note = |is_firing, state: &str, detail: &str| {
                let state = state.to_owned();
                let sites = changes.entry(Subject { is_firing, state }).or_default();
                sites.push((name.clone(), detail.to_owned()));
            };
            let mut conditions = trouble.conditions.iter();
            if trouble.state.is_empty() && !known.state.is_empty() {
                note(false, &known.state, "");
            } else if trouble.state != known.state
                || conditions.any(|kind| !known.conditions.contains(kind))
            {
                note(true, &trouble.state, &detail);
            }
            if trouble.has_lost_data && !known.has_lost_data {
                note(
                    true,
                    SiteState::Replaced.as_str(),
                    member.cards.describe_loss(),
                );
            }
            troubles.push(trouble);
        }
        for (member, trouble) in self.sites.values_mut().zip(troubles) {
            member.alerted = trouble;
        }
        let claimed = self.take_new_claims(now);
        if !claimed.is_empty() {
            let state = SiteState::Claimed.as_str().to_owned();
            let is_firing = true;
            changes.insert(Subject { is_firing, state }, claimed);
        }
        for (subject, sites) in changes {
            let conditions = describe(&subject.state, &sites, dir);
            self.alerts.add(conditions, subject.is_firing, now);
        }
        self.note_halt(dir, now);
    }

    fn note_halt(&mut self, dir: &str, now: i64) {
        let has_ended = !self.is_halted();
        if let Some(halt) = self.alerts.halt.take_if(|_| has_ended) {
            self.alerts.add(vec![halt], false, now);
        }
        let line = self.describe_rollout(now).unwrap_or_default();
        let rollout = self.rollout.as_mut();
        if let Some(rollout) = rollout.filter(|own| own.halt.is_some() && !own.is_halt_alerted) {
            rollout.is_halt_alerted = true;
            let remedy = format!(
                "see `skep sites ls {dir}`, which also shows if `skep sites rollback {dir}` would first undo a later change"
            );
            let halt = condition(ConditionKind::RolloutHalted, "rollout", line, remedy);
            self.alerts.halt = Some(halt.clone());
            self.alerts.add(vec![halt], true, now);
        }
    }

    /// Returns a site's trouble, and words about it.
    fn trouble_of(&self, member: &Member, has_outage: bool, now: i64) -> (Alerted, String) {
        // A site that is not installed yet is no news.
        let Some(heard) = &member.heard else {
            return Default::default();
        };
        let known = &member.alerted;
        let is_fading = self.has_missed_polls(member, FADING_POLLS, heard.at, now);
        if self.is_silent(member, now) || is_fading && (has_outage || known.state == SILENT) {
            let silent = Alerted {
                state: SILENT.to_owned(),
                ..known.clone()
            };
            return (
                silent,
                format!("no report for {}", in_words(now.abs_diff(heard.at))),
            );
        }
        let standing = self.standing_of_work(member, now);
        let conditions = heard.report.conditions.iter();
        let conditions: Vec<_> = conditions
            .filter(|own| !UNREPORTED.contains(&own.kind))
            .collect();
        let mut details: Vec<_> = conditions.iter().map(|own| own.summary.as_str()).collect();
        // A failure is resolved when a job works, and not when the site tries again.
        let is_retrying = known.state == SiteState::Failed.as_str()
            && matches!(standing.state, SiteState::Waiting | SiteState::Deploying);
        let state = if standing.state.is_trouble() {
            // The further lines are a task's log, which may have a secret, and the webhook is a third party.
            details.insert(0, standing.message.lines().next().unwrap_or_default());
            standing.state.as_str()
        } else if is_retrying {
            &known.state
        } else if conditions.is_empty() {
            ""
        } else {
            IN_TROUBLE
        };
        let trouble = Alerted {
            state: state.to_owned(),
            conditions: conditions.iter().map(|own| own.kind).collect(),
            has_lost_data: member.cards.has_lost_data() && standing.state != SiteState::Duplicated,
        };
        (trouble, details.join("; "))
    }
}

/// `sites` has the name of each site, and words about it.
fn describe(state: &str, sites: &[(String, String)], dir: &str) -> Vec<Condition> {
    let kind = match state {
        SILENT => ConditionKind::SiteSilent,
        _ if state == SiteState::Replaced.as_str() => ConditionKind::SiteReplaced,
        _ if state == SiteState::Claimed.as_str() => ConditionKind::SiteReplaced,
        _ => ConditionKind::SiteInTrouble,
    };
    if sites.len() > DETAILED_MAX {
        let names: Vec<_> = sites.iter().map(|(name, _)| name.as_str()).collect();
        let summary = format!("{} sites are {state}: {}", sites.len(), some_of(&names));
        return vec![condition(
            kind,
            "sites",
            summary,
            format!("see `skep sites ls {dir}`"),
        )];
    }
    let of_site = |(name, detail): &(String, String)| {
        let separator = if detail.is_empty() { "" } else { ": " };
        let summary = format!("site {name} is {state}{separator}{detail}");
        condition(
            kind,
            name,
            summary,
            format!("see `skep sites ls {dir} {name}`"),
        )
    };
    sites.iter().map(of_site).collect()
}
