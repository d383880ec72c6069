//! Refuses a release that takes a value from the sites only because a variable is not set here, as in
//! a checkout without `.env`. A variable that is set to be empty is meant.

use crate::plan::{Group, Orders, Plan, ServiceChange, ServicePlan};
use crate::some_sites;
use skep_compose::VariableUses;
use skep_console::exit::{CliResult, Exit};
use skep_control::stack::variables::{lost_detail, may_have_been_set};
use skep_model::variables::{VariableState, VariableUse};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the words for what a service would lose, because the variable of `used` is not set.
fn loss(
    used: &VariableUse,
    service: &ServicePlan,
    had: Option<&BTreeMap<String, bool>>,
) -> Option<String> {
    let place = &used.place;
    if place
        .service
        .as_ref()
        .is_some_and(|own| *own != service.name)
    {
        return None;
    }
    if place.key == "build" {
        let is_lost = may_have_been_set(used, had) && service.change == ServiceChange::NewImage;
        return is_lost.then(|| "new image".to_owned());
    }
    lost_detail(used, &service.details, had).map(|detail| detail.phrase.clone())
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
