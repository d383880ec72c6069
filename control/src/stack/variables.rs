//! Refuses a deploy that would empty a deployed value only because a variable is not set, as in a
//! checkout without `.env`. A variable that is set to be empty is meant.

use super::history::History;
use super::*;
use skep_model::variables::{HadValues, UsePlace, VariableState, VariableUse};

/// The keys of a Compose file that a [`Detail`] names in the same way.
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
pub fn had_values<'a>(uses: impl Iterator<Item = &'a VariableUse>) -> HadValues {
    let mut had = BTreeMap::new();
    for used in uses {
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

/// Returns whether the earlier release may have had a value where this one has none. `had` is `None` if
/// that release has no record of its variables.
pub fn may_have_been_set(used: &VariableUse, had: Option<&HadValues>) -> bool {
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

/// Returns the one of a service's `details` that comes from the missing value of `used`.
pub fn lost_detail<'a>(
    used: &VariableUse,
    details: &'a [Detail],
    had: Option<&HadValues>,
) -> Option<&'a Detail> {
    let was_set = may_have_been_set(used, had);
    // A value that is known to be deployed is lost too if its service or its entry is renamed.
    let is_known = had.is_some_and(|had| had.get(&used.name) == Some(&true));
    details.iter().find(|detail| {
        is_at(&used.place, detail)
            && (is_known || !detail.is_added)
            && (was_set || detail.is_lost && used.place.entry.is_some())
    })
}

/// Refuses a deploy of the `named` services that has led from `before` to `after`. Otherwise returns
/// what its revision records of the variables.
pub(super) fn check(
    before: &State,
    after: &State,
    stack: &str,
    named: &BTreeSet<String>,
    options: &DeployOptions,
) -> Result<Option<HadValues>, ApiError> {
    let history = History::read(before, stack);
    let had = history
        .current_content()
        .and_then(|content| content.had_values.as_ref());
    let reaches = |used: &VariableUse, name: &str| {
        let key = used.place.service.as_ref();
        key.is_none_or(|key| format!("{stack}_{}", key.replace('.', "-")) == name)
    };
    let uses = || {
        options
            .variables
            .iter()
            .filter(|used| used.place.key != "build")
    };
    let mut unset = BTreeSet::new();
    let mut losses = BTreeSet::new();
    for name in named {
        let mut candidates = uses()
            .filter(|used| used.state == VariableState::Unset && reaches(used, name))
            .peekable();
        if candidates.peek().is_none() {
            continue;
        }
        let details = details_of(before, after, stack, name);
        for used in candidates {
            if lost_detail(used, &details, had).is_some() {
                unset.insert(used.name.clone());
                losses.insert(name.clone());
            }
        }
    }
    if !unset.is_empty() {
        return Err(ApiError::invalid(format!(
            "{} would lose a value, because this is not set: {}. Set it in .env or in the \
             environment. To deploy without a value, set it to be empty",
            short_list(losses.into_iter()),
            short_list(unset.into_iter())
        )));
    }
    let mut has = had_values(uses().filter(|used| named.iter().any(|name| reaches(used, name))));
    // The services that stay, and those of an automatic update, keep the values that they have got.
    if !options.kept.is_empty() || options.variables.is_empty() {
        let Some(had) = had else {
            return Ok(None);
        };
        for (name, had_value) in had {
            *has.entry(name.clone()).or_default() |= had_value;
        }
    }
    Ok(Some(has))
}

/// Returns how a service changes. A config has the name that it has in the files.
fn details_of(before: &State, after: &State, stack: &str, name: &str) -> Vec<Detail> {
    let Some((old, new)) = before.service_named(name).zip(after.service_named(name)) else {
        return Vec::new();
    };
    let mut details = service_details(&before.recorded_spec(old), &after.recorded_spec(new));
    let configs = details.iter_mut().filter(|detail| detail.key == "configs");
    for entry in configs.flat_map(|detail| &mut detail.entry) {
        if let Some(key) = entry.strip_prefix(&format!("{stack}_")) {
            *entry = key.to_owned();
        }
    }
    details
}

#[cfg(test)]
mod tests {
    use super::*;
    use VariableState::{Defaulted, Empty, Set, Unset};

    /// Returns the deploy of a database whose variable `URL` is made of `PASSWORD`.
    fn deploy(url: &str, state: Option<VariableState>) -> StackDeploy {
        let spec = serde_json::json!({
            "Name": "shop_db",
            "Labels": {STACK_LABEL: "shop"},
            "TaskTemplate": {"ContainerSpec": {"Image": "db", "Env": [format!("URL={url}")]}},
        });
        let mut deploy = StackDeploy {
            stack: "shop".into(),
            services: vec![serde_json::from_value(spec).unwrap()],
            ..StackDeploy::default()
        };
        deploy
            .options
            .variables
            .extend(state.map(|state| VariableUse {
                name: "PASSWORD".into(),
                state,
                place: UsePlace::in_environment("db", Some("URL")),
            }));
        deploy
    }

    #[test]
    fn only_an_unset_variable_that_had_a_value_refuses_a_deploy() {
        let with_password = ("db://me:hush@host", Some(Set));
        let without = "db://me:@host";
        for (first, second, is_refused) in [
            (with_password, (without, Unset), true),
            (("hush", Some(Set)), ("", Unset), true),
            // As after a deploy by 0.5.0, which has recorded no variables.
            ((with_password.0, None), (without, Unset), true),
            (with_password, (without, Empty), false),
            (with_password, ("db://me:default@host", Defaulted), false),
            ((without, None), (without, Unset), false),
            ((without, Some(Unset)), ("db://me:@other", Unset), false),
        ] {
            let mut swarm = Rehearsal::new("10.0.0.0/8").unwrap();
            swarm.deploy(deploy(first.0, first.1)).unwrap();
            let refusal = swarm.deploy(deploy(second.0, Some(second.1))).err();
            assert_eq!(refusal.is_some(), is_refused, "{first:?}, {second:?}");
            if let Some(ApiError { message, .. }) = refusal {
                assert!(message.contains("not set: PASSWORD") && !message.contains("hush"));
            }
        }
    }
}
