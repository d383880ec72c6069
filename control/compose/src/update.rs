//! `x-skep-update`, with which the fleet looks for newer images. Together with a service's
//! `pull_policy` it becomes labels of that service, and the leader does the rest.

use super::builds::BuildRequest;
use super::client_keys::ClientKeys;
use super::error::{ComposeError, Position, closest_match};
use super::model::{Service, Stack};
use super::section::merge_values;
use super::yaml::node::{Node, Value};
use skep_model::Labels;
use skep_model::calendar::{UpdatePolicy, parse_interval_ms};
use skep_model::labels::{
    UPDATE_EVERY_LABEL, UPDATE_LABEL, UPDATE_WINDOW_LABEL, UPDATE_WINDOW_LENGTH_LABEL,
    UPDATE_ZONE_LABEL,
};
use std::collections::BTreeMap;

pub(super) const UPDATE_KEY: &str = "x-skep-update";

/// The keys of its mapping, and their labels.
const KEYS: [(&str, &str); 4] = [
    ("mode", UPDATE_LABEL),
    ("window", UPDATE_WINDOW_LABEL),
    ("window-length", UPDATE_WINDOW_LENGTH_LABEL),
    ("zone", UPDATE_ZONE_LABEL),
];
const NEEDS_INTERVAL: &str = "pull_policy: daily, weekly or every_DURATION";

/// Gives the services their labels, and removes the key. Returns the warnings.
pub(super) fn set_labels(
    stack: &mut Stack,
    client_keys: &BTreeMap<String, ClientKeys>,
    builds: &BTreeMap<String, BuildRequest>,
) -> Result<Vec<String>, ComposeError> {
    let key = [UPDATE_KEY.to_owned()];
    let default = stack.extensions.get(UPDATE_KEY);
    let default_labels = default.as_ref().map(read).transpose()?.flatten();
    stack.extensions.reset(&key);
    let mut warnings = Vec::new();
    // For each image, the first service that has stated a policy, and the labels of that.
    let mut stated: BTreeMap<String, (&String, Option<Labels>)> = BTreeMap::new();
    for (name, service) in &mut stack.services {
        let within = |problem: ComposeError| problem.within(name).within("services");
        let refuse = |message: String| {
            within(ComposeError::new(Position::default(), message).within(UPDATE_KEY))
        };
        let own = service.extensions.get(UPDATE_KEY);
        service.extensions.reset(&key);
        let mut labels = match &own {
            Some(own) => read(&combined(default.as_ref(), own)).map_err(within)?,
            None => default_labels.clone(),
        };
        if let Some(labels) = &mut labels {
            let pull_policy = client_keys.get(name).map_or("", ClientKeys::pull_policy);
            let interval = interval_of(pull_policy).map_err(within)?;
            match (interval, obstacle(service, builds.contains_key(name))) {
                (None, _) if own.is_some() => {
                    return Err(refuse(format!("needs {NEEDS_INTERVAL} in the service")));
                }
                (None, _) => continue,
                (Some(_), Some(obstacle)) if own.is_some() => return Err(refuse(obstacle.into())),
                (Some(_), Some(obstacle)) => {
                    warnings.push(format!("service {name}: {UPDATE_KEY} {obstacle}"));
                    continue;
                }
                (Some(interval), None) => labels.insert(UPDATE_EVERY_LABEL.into(), interval),
            };
        } else if own.is_none() {
            continue;
        }
        // A name means one image in a project, so its services are updated together or not at all.
        let first = stated.entry(service.image.clone());
        let (other, others_labels) = first.or_insert_with(|| (name, labels.clone()));
        if *others_labels != labels {
            return Err(refuse(format!(
                "differs from that of service {other}, which has the same image: give both the same \
                 {UPDATE_KEY} and pull_policy"
            )));
        }
        service.deploy.labels.0.extend(labels.unwrap_or_default());
    }
    if default_labels.is_some() && stated.is_empty() && warnings.is_empty() {
        warnings.push(format!(
            "{UPDATE_KEY} has no effect, because no service has {NEEDS_INTERVAL}"
        ));
    }
    Ok(warnings)
}

/// Returns a service's own value with the file's window, unless it sets another.
fn combined(default: Option<&Node>, own: &Node) -> Node {
    let Some(default) = default.filter(|default| matches!(default.value, Value::Map(_))) else {
        return own.clone();
    };
    let own = match own.text() {
        _ if own.boolean() == Ok(false) => return own.clone(),
        Ok(mode) => Value::map([("mode".to_owned(), Value::text(mode))]),
        Err(_) => own.value.clone(),
    };
    let mut value = default.value.clone();
    merge_values(&mut value, own);
    value.into()
}

/// Returns the labels that a value of the key stands for, or `None` if it is `false`.
fn read(node: &Node) -> Result<Option<Labels>, ComposeError> {
    let within = |problem: ComposeError| problem.within(UPDATE_KEY);
    let mut labels = Labels::from([(UPDATE_LABEL.to_owned(), "apply".to_owned())]);
    match &node.value {
        Value::Map(entries) => {
            for entry in entries {
                let Some((_, label)) = KEYS.iter().find(|(key, _)| *key == entry.key) else {
                    let hint = closest_match(&entry.key, KEYS.iter().map(|(key, _)| *key));
                    let hint = hint.map_or(String::new(), |key| format!(": did you mean {key}?"));
                    let message = format!("Additional property {} is not allowed{hint}", entry.key);
                    return Err(within(ComposeError::new(entry.position, message)));
                };
                let text = entry.node.text();
                let text = text.map_err(|problem| within(problem.within(&entry.key)))?;
                labels.insert((*label).to_owned(), text.to_owned());
            }
        }
        _ if node.boolean() == Ok(false) => return Ok(None),
        _ => match node.text() {
            Ok(mode @ ("notify" | "apply")) => {
                labels.insert(UPDATE_LABEL.to_owned(), mode.to_owned());
            }
            _ => return Err(within(node.type_error("notify, apply, false or a mapping"))),
        },
    }
    UpdatePolicy::from_labels(&labels).map_err(|mut reason| {
        // The owner has written keys, and no labels.
        for (key, label) in KEYS.iter().rev() {
            reason = reason.replace(&format!("label {label}"), key);
            reason = reason.replace(label, key);
        }
        within(node.error(reason))
    })?;
    Ok(Some(labels))
}

/// Returns the value of [`UPDATE_EVERY_LABEL`], if a `pull_policy` names an interval.
fn interval_of(pull_policy: &str) -> Result<Option<String>, ComposeError> {
    let interval = match pull_policy {
        "daily" => "1d",
        "weekly" => "1w",
        _ => match pull_policy.strip_prefix("every_") {
            Some(interval) => interval,
            None => return Ok(None),
        },
    };
    if parse_interval_ms(interval).is_none() {
        let message = "must have a duration such as every_12h, with the units w, d, h, m or s";
        return Err(ComposeError::new(Position::default(), message).within("pull_policy"));
    }
    Ok(Some(interval.to_owned()))
}

/// Returns why no registry may choose the service's image.
fn obstacle(service: &Service, is_built: bool) -> Option<&'static str> {
    if is_built {
        // A registry may have a stranger's image under the name of one that the owner builds.
        Some("does not apply to an image that you build: remove build, or pull_policy")
    } else if service.image.contains('@') {
        Some("does not apply to an image with a digest: remove the digest, or pull_policy")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use crate::{Dialect, File, Surroundings, read_as};
    use std::collections::BTreeMap;

    /// Returns the update labels of the service `web` without their common start, and the warnings.
    fn labels_of(texts: &[&str]) -> Result<(String, String), String> {
        let file = |text: &&str| File {
            text: (*text).to_owned(),
            ..File::default()
        };
        let files: Vec<File> = texts.iter().map(file).collect();
        let loaded = read_as(&files, Surroundings::default(), Some(Dialect::Compose))
            .and_then(|draft| draft.finish(&BTreeMap::new()))
            .map_err(|problem| problem.to_string())?;
        let labels = loaded.stack.services["web"].deploy.labels.0.iter();
        let labels = labels.filter_map(|(name, value)| {
            Some(format!("{}={value}", name.strip_prefix("skep.update")?))
        });
        Ok((
            labels.collect::<Vec<_>>().join(" "),
            loaded.remarks.warnings.join("\n"),
        ))
    }

    fn project(top: &str, web: &str) -> String {
        format!("{top}\nservices: {{web: {{image: web, {web}}}}}")
    }

    #[test]
    fn the_key_and_the_pull_policy_become_labels() {
        let window = "x-skep-update: {window: '0 3 * * *', zone: UTC}";
        for (top, web, expected) in [
            ("", "pull_policy: daily", ""),
            (
                "x-skep-update: notify",
                "pull_policy: daily",
                "=notify .every=1d",
            ),
            (
                "",
                "pull_policy: weekly, x-skep-update: apply",
                "=apply .every=1w",
            ),
            (
                "x-skep-update: apply",
                "pull_policy: every_6h, x-skep-update: false",
                "",
            ),
            (
                window,
                "pull_policy: daily",
                "=apply .every=1d .window=0 3 * * * .zone=UTC",
            ),
            (
                window,
                "pull_policy: daily, x-skep-update: {window: '@daily'}",
                "=apply .every=1d .window=@daily .zone=UTC",
            ),
        ] {
            let found = labels_of(&[&project(top, web)]);
            assert_eq!(
                found,
                Ok((expected.to_owned(), String::new())),
                "{top} {web}"
            );
        }
        let first = project("x-skep-update: notify", "pull_policy: daily");
        for (later, expected) in [("apply", "=apply .every=1d"), ("false", "")] {
            let (labels, _) = labels_of(&[&first, &format!("x-skep-update: {later}")]).unwrap();
            assert_eq!(labels, expected);
        }
    }

    #[test]
    fn a_key_without_effect_is_refused_in_a_service_and_warned_of_at_the_top() {
        for (web, part) in [
            ("pull_policy: always", "pull_policy: daily"),
            ("pull_policy: daily, build: .", "that you build"),
        ] {
            let (labels, warnings) = labels_of(&[&project("x-skep-update: apply", web)]).unwrap();
            assert!(labels.is_empty() && warnings.contains(part), "{warnings}");
            let own = project("", &format!("{web}, x-skep-update: apply"));
            let refusal = labels_of(&[&own]).unwrap_err();
            assert!(refusal.contains(part), "{refusal}");
        }
    }

    #[test]
    fn a_mistake_is_named_in_the_words_of_the_file() {
        let twins = "x-skep-update: apply\nservices: {web: {image: web, pull_policy: daily}, \
                     worker: {image: web, x-skep-update: false}}";
        for (text, part) in [
            (project("x-skep-update: true", ""), "notify, apply"),
            (
                project("x-skep-update: {windw: a}", ""),
                "did you mean window?",
            ),
            (
                project("x-skep-update: {mode: auto}", ""),
                "mode is notify or apply",
            ),
            (
                project("x-skep-update: {zone: UTC}", ""),
                "zone has no effect without window",
            ),
            (
                project("x-skep-update: apply", "pull_policy: every_day"),
                "every_12h",
            ),
            (twins.to_owned(), "service web, which has the same image"),
        ] {
            let refusal = labels_of(&[&text]).unwrap_err();
            assert!(refusal.contains(part), "{refusal}");
        }
    }
}
