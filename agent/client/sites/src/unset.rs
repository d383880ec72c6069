//! Refuses a release that takes a value from the sites only because a variable is not set here, as in
//! a checkout without `.env`. A variable that is set to be empty is meant.

use crate::plan::{Group, Orders, Plan, ServiceChange, ServicePlan};
use crate::some_sites;
use skep_compose::{UsePlace, VariableState, VariableUse, VariableUses};
use skep_console::exit::{CliResult, Exit};
use skep_control::stack::Detail;
use std::collections::{BTreeMap, BTreeSet};

/// The keys of a Compose file that a plan names in the same way.
const PLANNED_KEYS: [&str; 13] = [
    "command",
    "configs",
    "entrypoint",
    "environment",
    "healthcheck",
    "hostname",
    "image",
    "labels",
    "ports",
    "secrets",
    "user",
    "volumes",
    "working_dir",
];

/// Returns whether each variable has a value, for the comparison with a later release.
pub(crate) fn had_values(uses: &VariableUses) -> BTreeMap<String, bool> {
    let mut had = BTreeMap::new();
    for used in uses.iter() {
        *had.entry(used.name.clone()).or_default() |= used.state == VariableState::Set;
    }
    had
}

fn is_at(place: &UsePlace, detail: &Detail) -> bool {
    if PLANNED_KEYS.contains(&place.key.as_str()) {
        return place.key == detail.key && (place.entry.is_none() || place.entry == detail.entry);
    }
    // The other keys become settings with other names, or labels of skep's own.
    let is_own_label = |entry: &String| entry.starts_with("skep.");
    !PLANNED_KEYS.contains(&detail.key) && detail.key != "files"
        || detail.entry.as_ref().is_some_and(is_own_label)
}

/// Returns whether the sites' release may have had a value where this one has none. `had` is `None` if
/// that release has no record of its variables.
fn may_have_been_set(used: &VariableUse, had: Option<&BTreeMap<String, bool>>) -> bool {
    match had {
        // A new variable without a default may be an old one under another name.
        Some(had) => had
            .get(&used.name)
            .copied()
            .unwrap_or(used.state == VariableState::Unset),
        // An image is new in most releases, whatever the arguments of its build are.
        None => used.place.key != "build",
    }
}

/// Returns the words for what a service would lose, because the variable of `used` is not set.
fn loss(
    used: &VariableUse,
    service: &ServicePlan,
    had: Option<&BTreeMap<String, bool>>,
) -> Option<String> {
    let was_set = may_have_been_set(used, had);
    // A value that the sites are known to have is lost too if its service or its entry is renamed.
    let is_known = had.is_some_and(|had| had.get(&used.name) == Some(&true));
    let place = &used.place;
    if place
        .service
        .as_ref()
        .is_some_and(|own| *own != service.name)
    {
        return None;
    }
    if place.key == "build" {
        let is_lost = was_set && service.change == ServiceChange::NewImage;
        return is_lost.then(|| "new image".to_owned());
    }
    let mut details = service.details.iter();
    let lost = details.find(|detail| {
        is_at(place, detail)
            && (is_known || !detail.is_added)
            && (was_set || detail.is_lost && place.entry.is_some())
    });
    lost.map(|detail| detail.phrase.clone())
}

fn losses(group: &Group, before: &Orders, used: &VariableUse) -> Vec<String> {
    let change = &group.change;
    let Some(earlier) = change
        .earlier_digest
        .as_ref()
        .and_then(|digest| before.release(digest))
    else {
        return Vec::new();
    };
    let had = earlier.had_values.as_ref();
    if change.unread.is_some() {
        let of_service = used
            .place
            .service
            .iter()
            .map(|service| format!("service {service}: "));
        let of_service: String = of_service.collect();
        let words = format!(
            "{of_service}it may have a value in {}, which cannot be read",
            earlier.name
        );
        return may_have_been_set(used, had)
            .then_some(words)
            .into_iter()
            .collect();
    }
    let services = change.services.iter();
    let losses = services.filter_map(|service| {
        let phrase = loss(used, service, had)?;
        Some(format!("service {}: {phrase}", service.name))
    });
    losses.collect()
}

pub(crate) fn refuse(plan: &Plan, before: &Orders, uses: &VariableUses) -> CliResult {
    let mut lines = BTreeMap::<String, BTreeSet<&str>>::new();
    let mut example = None;
    for used in uses.iter() {
        let cause = match used.state {
            VariableState::Set | VariableState::Empty => continue,
            VariableState::Defaulted | VariableState::Unset => format!("{} is not set", used.name),
            VariableState::MissingFile => format!("the env file {} is missing", used.name),
        };
        for group in &plan.groups {
            for loss in losses(group, before, used) {
                let sites = lines.entry(format!("{cause}: {loss}")).or_default();
                sites.extend(group.sites.iter().map(String::as_str));
                if used.state != VariableState::MissingFile {
                    // A part of a password has a description in place of its name.
                    example.get_or_insert(if used.name.contains(' ') {
                        "NAME"
                    } else {
                        &used.name
                    });
                }
            }
        }
    }
    if lines.is_empty() {
        return Ok(());
    }
    let lines = lines.into_iter().map(|(line, sites)| {
        let sites: Vec<_> = sites.into_iter().collect();
        format!("  {line}, at {}\n", some_sites(&sites))
    });
    let advice = match example {
        Some(name) => format!(
            "Set each variable where the project is read: in the environment or in .env. If the sites \
             are to do without a value, set it to be empty, as in {name}="
        ),
        None => {
            "Provide that file. If the sites are to do without its values, make it an empty one"
                .to_owned()
        }
    };
    Err(Exit::failure(format!(
        "the sites would lose values that they have, so nothing was changed:\n{}{advice}",
        lines.collect::<String>()
    )))
}
