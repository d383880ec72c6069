//! Guards a stack's data when it gains or loses a mount of the whole project directory.
//!
//! With such a mount all paths are in one volume, and without it each name at the top has its own.

use super::moved_data::data_path;
use crate::request::mount_sources::mounts;
use skep_model::{PROJECT_DRIVER, STACK_LABEL, ServiceSpec};
use skep_units::shell_word;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the name of the volume for the project's own directory. Those for its parts begin with it.
pub(super) fn whole_project_volume(stack: &str) -> String {
    format!("{stack}_{PROJECT_DRIVER}")
}

/// Refuses `specs` that would start on a new volume while the data is in those of the other kind. The
/// refusal has the command that copies the data. `deployed` has the latest services first.
pub(super) fn check(
    stack: &str,
    deployed: &[&ServiceSpec],
    specs: &[ServiceSpec],
    existing: &BTreeSet<&str>,
    hostname: &dyn Fn(&str) -> Option<String>,
) -> Result<(), String> {
    let whole = whole_project_volume(stack);
    let mut missing: BTreeMap<&str, &str> = specs.iter().flat_map(volumes_with_tops).collect();
    missing.retain(|volume, _| !existing.contains(volume));
    let wants_whole = missing.contains_key(whole.as_str());
    let is_other_kind =
        |volume: &str| volume.starts_with(&whole) && (volume == whole) != wants_whole;
    let mut sources: Vec<&str> = existing.iter().copied().collect();
    sources.retain(|volume| is_other_kind(volume));
    if missing.is_empty() || sources.is_empty() || has_left(deployed, &is_other_kind) {
        return Ok(());
    }
    let node = hostname(sources[0]).map(|host| format!(" --node {}", shell_word(&host)));
    let node = node.unwrap_or_default();
    let (change, copy) = if wants_whole {
        ("adds", merge_command(&sources, &whole, &node))
    } else {
        ("removes", split_command(&whole, &missing, &node))
    };
    let note = match (wants_whole, sources.len()) {
        (true, 1) => String::new(),
        (true, _) => " The command needs GNU tar.".to_owned(),
        (false, _) => format!(" For a path without data, run `skep{node} volume create VOLUME`."),
    };
    Err(format!(
        "it {change} a mount of the whole project directory, so it would start on the empty volume \
         {} and not on its data in {}: undo that, or copy the data with `skep compose -p {stack} stop \
         && {copy}`, and deploy all services again.{note} Later releases do not overwrite the copied files",
        missing.into_keys().collect::<Vec<_>>().join(", "),
        sources.join(", ")
    ))
}

/// Returns the service's project volumes, each with the name at the top of the mounted path.
fn volumes_with_tops(spec: &ServiceSpec) -> impl Iterator<Item = (&str, &str)> {
    mounts(spec).iter().filter_map(|mount| {
        let top = data_path(mount)?.split('/').next()?;
        Some((mount.source.as_str(), top))
    })
}

/// Returns true if the stack has moved out of the `former` volumes, which then hold only older data.
fn has_left(deployed: &[&ServiceSpec], is_former: &dyn Fn(&str) -> bool) -> bool {
    let uses_former =
        |spec: &&ServiceSpec| volumes_with_tops(spec).any(|(name, _)| is_former(name));
    let all = deployed.iter().copied();
    let mut with_volumes = all.filter(|spec| volumes_with_tops(spec).next().is_some());
    let latest = with_volumes.next();
    // The record of a removed service has no labels.
    let mut running = with_volumes.filter(|spec| spec.labels.contains_key(STACK_LABEL));
    latest.is_some_and(|spec| !uses_former(&spec)) && !running.any(|spec| uses_former(&spec))
}

fn merge_command(parts: &[&str], whole: &str, node: &str) -> String {
    if let [only] = parts {
        return format!("skep volume export {only}{node} | skep volume import {whole} -{node}");
    }
    // An import takes one archive.
    let all = format!("{whole}.tar");
    let next = format!("{whole}.next.tar");
    let mut steps = vec![format!("skep volume export {} -o {all}{node}", parts[0])];
    for part in &parts[1..] {
        steps.push(format!("skep volume export {part} -o {next}{node}"));
        steps.push(format!("tar -Af {all} {next}"));
    }
    steps.push(format!("skep volume import {whole} {all}{node}"));
    steps.push(format!("rm {all} {next}"));
    steps.join(" && ")
}

fn split_command(whole: &str, parts: &BTreeMap<&str, &str>, node: &str) -> String {
    let steps = parts.iter().map(|(part, top)| {
        let moved = shell_word(&format!("{top}:{top}"));
        format!(
            "skep volume export {whole}{node} | skep volume import {part} - --move {moved}{node}"
        )
    });
    steps.collect::<Vec<_>>().join(" && ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn volume(top: &str) -> String {
        format!("shop_skep-project.{top}")
            .trim_end_matches('.')
            .to_owned()
    }

    fn service(paths: &str) -> ServiceSpec {
        let is_whole = paths.starts_with('.');
        let mounts = paths.split_whitespace().map(|path| {
            let options = json!({"path": path.trim_matches('.')});
            json!({"Type": "volume", "Source": volume(if is_whole { "" } else { path }),
                "VolumeOptions": {"DriverConfig": {"Name": PROJECT_DRIVER, "Options": options}}})
        });
        let task = json!({"ContainerSpec": {"Mounts": mounts.collect::<Vec<_>>()}});
        serde_json::from_value(json!({"Labels": {STACK_LABEL: "shop"}, "TaskTemplate": task}))
            .unwrap()
    }

    #[test]
    fn a_change_between_one_volume_and_several_is_refused_until_the_data_is_copied() {
        for (old, new, existing, command) in [
            (
                "pg",
                ". pg",
                "pg",
                Some("project.pg --node pi | skep volume import shop_skep-project - --node pi`"),
            ),
            ("pg", ". pg", "pg .", None),
            ("a b", ". a b", "a b", Some("tar -Af")),
            (
                ". pg",
                "pg",
                ".",
                Some("import shop_skep-project.pg - --move pg:pg --node pi`"),
            ),
            (". a b", "a b", ". a", Some("--move b:b")),
            (". pg", "pg", ". pg", None),
            ("", "pg", ".", Some("--move pg:pg")),
            ("pg", "pg logs", ". pg", None),
            ("pg", "pg logs", "pg", None),
        ] {
            let volumes: Vec<String> = existing.split(' ').map(volume).collect();
            let volumes = volumes.iter().map(String::as_str).collect();
            let hostname = |_: &str| Some("pi".to_owned());
            let checked = check(
                "shop",
                &[&service(old)],
                &[service(new)],
                &volumes,
                &hostname,
            );
            let refusal = checked.err();
            let case = format!("{old} to {new} with {existing}: {refusal:?}");
            assert_eq!(refusal.is_some(), command.is_some(), "{case}");
            assert!(case.contains(command.unwrap_or_default()), "{case}");
        }
    }
}
