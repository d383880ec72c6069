//! Lists what a backup leaves out, and its large volumes and paths.
//!
//! Invariant: whatever a container sees now, and would not see after a restore, has a sentence here.
//! Temporary files, and the paths of a board's own system, are no such thing.

use skep_control::state::mounts_of_saved;
use skep_model::backup::{BoundPath, SavedVolume};
use skep_model::project_files::ProjectFiles;
use skep_model::{OwnFiles, STACK_LABEL, ServiceSpec, is_one_off};
use skep_types::backup::{
    ContainerFiles, Inventory, ListedVolume, Measured, Omission, READ_ONLY_LABEL,
};
use skep_units::human_size;
use std::collections::{BTreeMap, BTreeSet};

/// A backup states the size of a volume or a path from this many bytes on.
const LARGE_BYTES: u64 = 100_000_000;
/// The most names in one sentence.
const NAMES_MAX: usize = 10;

/// A volume or a path that the backup does not take.
pub(super) struct LeftOut {
    /// A volume's name, or a path.
    pub(super) title: String,
    pub(super) hostname: String,
    pub(super) reason: Reason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Excluded,
    OtherFileSystem,
    OtherStorage,
    NightlyBackups,
    OutsideProject,
    NotFound,
    NodeRemoved,
    AllCopiesRemoved,
}

/// One node's report of its containers.
pub(super) struct NodeContainers<'a> {
    pub(super) hostname: &'a str,
    pub(super) containers: &'a [ContainerFiles],
}

/// What the fleet has deployed.
pub(super) struct Deployed<'a> {
    pub(super) specs: &'a [ServiceSpec],
    pub(super) projects: &'a BTreeMap<String, ProjectFiles>,
}

impl LeftOut {
    pub(super) fn new(title: &str, hostname: &str, reason: Reason) -> Self {
        Self {
            title: title.to_owned(),
            hostname: hostname.to_owned(),
            reason,
        }
    }
}

fn stack_of(spec: &ServiceSpec) -> String {
    spec.labels.get(STACK_LABEL).cloned().unwrap_or_default()
}

fn listed<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let names: Vec<&str> = names.into_iter().map(String::as_str).collect();
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => names.join(", "),
    }
}

fn size_text(size: Measured) -> String {
    let start = if size.is_partial { "at least " } else { "" };
    format!("{start}{}", human_size(size.bytes as f64))
}

fn about(stack: &str, text: String) -> Omission {
    Omission {
        stacks: BTreeSet::from([stack.to_owned()]),
        text,
    }
}

impl Deployed<'_> {
    /// Gives the inventory its omissions, and the sentences about its large volumes and paths.
    pub(super) fn describe(
        &self,
        inventory: &mut Inventory,
        left_out: &[LeftOut],
        nodes: &[NodeContainers<'_>],
    ) {
        let mut all: Vec<Omission> = left_out.iter().map(|left| self.left_out(left)).collect();
        all.extend(nodes.iter().flat_map(containers));
        all.extend(self.projects(&inventory.volumes));
        all.sort();
        all.dedup();
        inventory.omissions = all;
        let large = inventory
            .volumes
            .iter()
            .filter_map(|listed| self.large(listed));
        inventory.sizes = large.collect();
    }

    /// Returns each service that mounts the volume or the path, with the target.
    fn users(&self, saved: &SavedVolume) -> Vec<(&ServiceSpec, String)> {
        let mut users = Vec::new();
        for spec in self.specs {
            users.extend(mounts_of_saved(spec, saved).map(|mount| (spec, mount.target.clone())));
        }
        users
    }

    fn left_out(&self, left: &LeftOut) -> Omission {
        let LeftOut {
            title, hostname, ..
        } = left;
        let is_path = title.starts_with('/');
        let users = self.users(&SavedVolume {
            name: title.clone(),
            bound: is_path.then(|| BoundPath {
                path: title.clone(),
                ..BoundPath::default()
            }),
            ..SavedVolume::default()
        });
        let mut subject = if is_path { "" } else { "volume " }.to_owned() + title;
        if !hostname.is_empty() {
            subject += &format!(" of {hostname}");
        }
        let mounts: Vec<String> = users
            .iter()
            .map(|(spec, target)| format!("{} mounts at {target}", spec.name))
            .collect();
        if !mounts.is_empty() {
            subject += &format!(", which {}", listed(&mounts));
        }
        let reason = match left.reason {
            Reason::Excluded => "the label skep.no-backup excludes it",
            Reason::OtherFileSystem => {
                "another file system is mounted there. To back it up, give it a mount of its own in the service"
            }
            Reason::OtherStorage => "it mounts other storage. Back that up by other means",
            Reason::NightlyBackups => "it holds the nightly backups",
            Reason::OutsideProject => {
                "it is read-only, and in no project's directory. Back it up by other means"
            }
            Reason::NotFound => "it is missing, or its board is down",
            Reason::NodeRemoved => {
                "its service and its board have been removed, so only an earlier backup has it"
            }
            Reason::AllCopiesRemoved => &format!(
                "each of its boards has been removed, so only an earlier backup has it. `skep volume rm {title}` ends this warning"
            ),
        };
        Omission {
            stacks: users.iter().map(|(spec, _)| stack_of(spec)).collect(),
            text: format!("The backup lacks {subject}: {reason}."),
        }
    }

    /// Names what the projects need besides their data.
    fn projects(&self, volumes: &[ListedVolume]) -> Vec<Omission> {
        let lasting = self.specs.iter().filter(|spec| !is_one_off(&spec.labels));
        let running: BTreeSet<&String> = lasting
            .filter_map(|spec| spec.labels.get(STACK_LABEL))
            .collect();
        let saved = volumes.iter().map(|listed| &listed.volume);
        let saved = saved.filter_map(|volume| volume.labels.get(STACK_LABEL));
        let mut all = Vec::new();
        for stack in &saved.collect::<BTreeSet<_>>() | &running {
            let files = self.projects.get(stack);
            if !running.contains(stack) {
                let mut text = format!(
                    "Project {stack} is not deployed, so the backup has its data, but neither its services nor its images"
                );
                // A board's own directories are taken from its disk, but packed ones are images.
                let packed = files.filter(|files| files.board.is_none());
                let packed = packed.iter().flat_map(|files| &files.mounted);
                let packed: Vec<String> = packed.map(|path| format!("./{path}")).collect();
                if !packed.is_empty() {
                    text += &format!(" nor {}", listed(&packed));
                }
                all.push(about(stack, text + "."));
            }
            let Some(files) = files else {
                all.push(about(stack, format!(
                    "The backup lacks the Compose files and the .env of project {stack}: the fleet gets those only from `skep compose up` and `skep up`, since 0.5.0."
                )));
                continue;
            };
            let lacking = &files.unread | &files.left_out;
            if !lacking.is_empty() {
                all.push(about(stack, format!(
                    "The backup lacks these sources of project {stack}: {}. Keep them by other means.",
                    listed(&lacking)
                )));
            }
        }
        all
    }

    fn large(&self, found: &ListedVolume) -> Option<String> {
        let is_large = |size: &Measured| size.bytes >= LARGE_BYTES || size.is_partial;
        let size = size_text(found.size.filter(is_large)?);
        let volume = &found.volume;
        let users = self.users(volume);
        // The label of a service that only reads does not exclude what another one writes.
        let is_read_only = volume.labels.contains_key(READ_ONLY_LABEL);
        let writer = users.iter().find(|(spec, target)| {
            let mut mounts = mounts_of_saved(spec, volume);
            mounts.any(|mount| mount.target == *target && mount.read_only == is_read_only)
        });
        let advice = match writer.or(users.first()) {
            Some((spec, target)) => format!(
                "give service {} the label skep.no-backup={target}",
                spec.name
            ),
            None if let Some(own) = OwnFiles::of(&volume.name) => {
                format!("give service {} the label skep.no-backup=PATH", own.service)
            }
            None => "give its service the label skep.no-backup=TARGET".to_owned(),
        };
        Some(format!(
            "{} of {} has {size}, which the backup copies. To leave it out, {advice} in deploy.labels.",
            volume.title(),
            volume.hostname
        ))
    }
}

fn containers(node: &NodeContainers<'_>) -> Vec<Omission> {
    let hostname = node.hostname;
    let mut all = Vec::new();
    let mut without_data = Vec::new();
    for container in node.containers {
        let ContainerFiles { name, stack, .. } = container;
        if container.is_standalone {
            let data = [
                &container.written[..],
                &container.anonymous,
                &container.bound,
            ]
            .concat();
            if data.is_empty() {
                without_data.push(name);
                continue;
            }
            all.push(about("", format!(
                "The backup lacks the standalone container {name} of {hostname}, and its files in {}. To keep them, run it in a Compose project.",
                listed(&data)
            )));
            continue;
        }
        if !container.written.is_empty() {
            all.push(about(stack, format!(
                "The backup lacks {} that container {name} has written outside its volumes: {}. To keep such files, copy them out with `skep cp`, and mount a volume there.",
                size_text(container.size),
                listed(&container.written)
            )));
        } else if container.size.is_partial && !container.is_lasting {
            all.push(about(stack, format!(
                "The backup lacks what container {name} has written outside its volumes, which could not be listed: `skep diff {name}` shows it."
            )));
        }
        if !container.anonymous.is_empty() {
            all.push(about(stack, format!(
                "The backup lacks the anonymous volumes of container {name} at {}. To keep such files, mount a named volume there.",
                listed(&container.anonymous)
            )));
        }
    }
    if !without_data.is_empty() {
        all.push(about(
            "",
            format!(
                "The backup lacks the standalone containers of {hostname}: {}.",
                listed(without_data)
            ),
        ));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_sentence_names_its_subject_and_concerns_its_project() {
        let mounts = json!([
            {"Type": "bind", "Source": "/mnt/films", "Target": "/films"},
            {"Type": "volume", "Source": "nas", "Target": "/share"},
        ]);
        let spec = json!({
            "Name": "tv_web",
            "Labels": {STACK_LABEL: "tv"},
            "TaskTemplate": {"ContainerSpec": {"Mounts": mounts}},
        });
        let volumes = json!([
            {"Volume": {"Name": "nas", "Hostname": "pi"}, "Size": {"Bytes": 2_000_000_000}},
            {"Volume": {"Name": "old_db", "Labels": {STACK_LABEL: "old"}}, "Size": {"Bytes": 5}},
        ]);
        let mut inventory: Inventory = serde_json::from_value(json!({"Volumes": volumes})).unwrap();
        let old = json!({"old": {"Mounted": ["site"], "Unread": ["key"]}});
        let containers: Vec<ContainerFiles> = serde_json::from_value(json!([
            {"Name": "tv-web-1", "Stack": "tv", "Written": ["/db"], "Anonymous": ["/wal"]},
            {"Name": "tv-idle-1", "Stack": "tv"},
            {"Name": "mqtt", "IsStandalone": true, "Bound": ["/srv/mqtt"]},
            {"Name": "shell", "IsStandalone": true},
        ]))
        .unwrap();
        let node = |hostname, containers| NodeContainers {
            hostname,
            containers,
        };
        let deployed = Deployed {
            specs: &[serde_json::from_value(spec).unwrap()],
            projects: &serde_json::from_value(old).unwrap(),
        };
        deployed.describe(
            &mut inventory,
            &[
                LeftOut::new("/mnt/films", "pi", Reason::Excluded),
                LeftOut::new("nas", "pi", Reason::OtherStorage),
            ],
            &[node("pi", &containers[..])],
        );
        let expected: [(&str, &[&str]); 9] = [
            ("/mnt/films of pi, which tv_web mounts at /films", &["tv"]),
            ("volume nas of pi, which tv_web mounts at /share", &["tv"]),
            ("outside its volumes: /db", &["tv"]),
            ("of container tv-web-1 at /wal", &["tv"]),
            (".env of project tv", &["tv"]),
            ("nor its images nor ./site", &["old"]),
            ("sources of project old: key", &["old"]),
            ("mqtt of pi, and its files in /srv/mqtt", &[""]),
            ("containers of pi: shell", &[""]),
        ];
        let omissions = inventory.omissions;
        assert_eq!(omissions.len(), expected.len(), "{omissions:#?}");
        for (part, stacks) in expected {
            let found = omissions.iter().find(|found| found.text.contains(part));
            assert!(
                found.is_some_and(|found| found.stacks.iter().eq(stacks)),
                "{part}: {omissions:#?}"
            );
        }
        assert_eq!(inventory.sizes.len(), 1);
        for part in ["has 2GB", "tv_web the label skep.no-backup=/share"] {
            assert!(inventory.sizes[0].contains(part), "{:?}", inventory.sizes);
        }
    }
}
