//! What the dashboard shows of the sites. Its `api.d.ts` describes it for the page.
//!
//! Invariant: it has no value, secret or output of a command, and changes no order.

use crate::directory::Directory;
use crate::reports;
use crate::survey::Site;
use serde_json::{Value, json};
use skep_console::exit::CliResult;
use skep_site_control::{Roster, SiteState};
use std::path::Path;

/// Fails unless `path` is a directory of sites.
pub fn check_directory(path: &Path) -> CliResult {
    Directory::open_offline(path, None).map(drop)
}

/// Reads the reports, and returns the sites with the worst first. Blocks.
pub fn read(path: &Path) -> CliResult<Value> {
    let mut directory = Directory::open_offline(path, None)?;
    let read = reports::read(&mut directory, None);
    let problem = directory
        .server_failure
        .clone()
        .or(read.err().map(|exit| exit.message));
    let sites = Site::all(&directory);
    Ok(json!({
        "name": directory.name(),
        "time": directory.now * 1000,
        "problem": problem,
        "rollout": rollout(&directory.roster, &sites, directory.now),
        "sites": sites.iter().map(describe_site).collect::<Vec<_>>(),
    }))
}

fn describe_site(site: &Site<'_>) -> Value {
    let conditions = site
        .report()
        .into_iter()
        .flat_map(|report| &report.conditions);
    let conditions = conditions.map(|condition| {
        json!({
            "summary": condition.summary,
            "remedy": site.remedy(condition),
        })
    });
    let labels = site.settings().labels;
    let labels = labels.iter().map(|(key, value)| format!("{key}={value}"));
    json!({
        "name": site.name,
        "state": site.standing.state.as_str(),
        "hasTrouble": site.has_trouble(),
        "release": site.release(),
        "isPinned": site.member.is_pinned,
        "reportedAt": site.member.heard.as_ref().map(|heard| heard.at * 1000),
        "message": site.message(),
        "conditions": conditions.collect::<Vec<_>>(),
        "labels": labels.collect::<Vec<_>>(),
    })
}

fn rollout(roster: &Roster, sites: &[Site<'_>], now: i64) -> Option<Value> {
    let rollout = roster.rollout.as_ref()?;
    let waves = (0..rollout.waves).map(|wave| {
        let own = || sites.iter().filter(|site| site.member.wave == Some(wave));
        let is_open = wave < rollout.opened;
        let running = own().filter(|site| is_open && site.standing.state == SiteState::Running);
        json!({"isOpen": is_open, "sites": own().count(), "running": running.count()})
    });
    Some(json!({
        "text": roster.describe_rollout(now),
        "isHalted": rollout.halt.is_some(),
        "isComplete": rollout.is_complete,
        "waves": waves.collect::<Vec<_>>(),
    }))
}
