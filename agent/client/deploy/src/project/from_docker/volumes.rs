//! Chooses which of Docker's volumes become the swarm's, and has their nodes copy them.

use super::survey::Source;
use crate::project::obstacles::Obstacles;
use crate::swarm::{self, all_volumes};
use skep_client::Client;
use skep_client::host::Host;
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_types::local_docker::{DockerVolume, EarlierCopy, UnmatchedVolume};
use skep_units::human_size;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

/// How long the leader may take to learn of a new volume.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct VolumeCopy {
    pub(super) source: Rc<Source>,
    pub(super) volume: DockerVolume,
}

impl fmt::Display for VolumeCopy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "volume {} ({}) from Docker on {}, which keeps its own",
            self.volume.name,
            human_size(self.volume.bytes as f64),
            self.source.hostname
        )
    }
}

impl VolumeCopy {
    pub(super) fn carry_out(&self, client: &Client) -> CliResult {
        let source = &self.source;
        let name = &self.volume.name;
        let copied = source
            .client
            .copy_docker_volume(&source.socket, &self.volume.source, name);
        copied.map_err(|error| {
            format!(
                "failed to copy volume {name} from Docker on {}, so nothing was deployed: {}",
                source.hostname, error.message
            )
        })?;
        let outcome =
            swarm::wait_for_volume(client, REPORT_TIMEOUT, |location| location.name == *name)?;
        outcome.or_fail(|| {
            format!(
                "volume {name} is copied, but the leader has not learnt of it: check `skep status`, \
                 and deploy again"
            )
        })
    }
}

pub(super) fn choose(
    client: &Client,
    sources: &[Rc<Source>],
    obstacles: &mut Obstacles,
) -> CliResult<Vec<VolumeCopy>> {
    let mut found: BTreeMap<&String, Vec<VolumeCopy>> = BTreeMap::new();
    for source in sources {
        for volume in &source.survey.volumes {
            found.entry(&volume.name).or_default().push(VolumeCopy {
                source: source.clone(),
                volume: volume.clone(),
            });
        }
    }
    if found.is_empty()
        && sources
            .iter()
            .all(|source| source.survey.unused_volumes.is_empty())
    {
        return Ok(Vec::new());
    }
    let held = all_volumes(client)?;
    let is_known = |name: &String| {
        found.contains_key(name) || held.iter().any(|location| location.name == *name)
    };
    for source in sources {
        check_unmatched(source, &is_known, obstacles);
    }
    let mut copies = Vec::new();
    for (name, candidates) in found {
        if held.iter().any(|location| location.name == *name) {
            for candidate in &candidates {
                check_unchanged(&candidate.source, &candidate.volume, obstacles);
            }
        } else {
            copies.extend(choose_one(name, candidates, obstacles));
        }
    }
    for source in sources {
        check_room(source, &copies, obstacles);
    }
    Ok(copies)
}

/// Refuses to start a service on an empty anonymous volume while Docker may have its files in one that no
/// container links to it any more.
fn check_unmatched(source: &Source, is_known: &dyn Fn(&String) -> bool, obstacles: &mut Obstacles) {
    let survey = &source.survey;
    let unmatched = survey.unmatched_volumes.iter();
    let unknown: Vec<_> = unmatched.filter(|volume| !is_known(&volume.name)).collect();
    if unknown.is_empty() || survey.unused_volumes.is_empty() {
        return;
    }
    for UnmatchedVolume {
        name,
        service,
        target,
    } in unknown
    {
        obstacles.add(&format!(
            "service {service} would start with an empty {target}, and Docker on {} may have its files: \
             copy them with `sudo tar -C DIRECTORY -cS . | skep volume import {name} -`, or start empty \
             with `skep volume create {name}`",
            source.hostname
        ));
    }
    obstacles.add("these anonymous volumes of Docker's belong to no container:");
    for volume in &survey.unused_volumes {
        obstacles.add(&format!(
            "  {} ({})",
            volume.path,
            human_size(volume.bytes as f64)
        ));
    }
}

/// Checks Docker's version of a volume that the swarm has too.
pub(super) fn check_unchanged(source: &Source, volume: &DockerVolume, obstacles: &mut Obstacles) {
    // The owner has gone back to Docker for a while, so the swarm's copy lacks what it wrote.
    if volume.copy == EarlierCopy::Outdated {
        let name = &volume.name;
        obstacles.add(&format!(
            "Docker's volume {name} on {} has changed since skep copied it, so skep starts nothing on it. \
             To continue on Docker's files, run `skep compose down && skep volume rm {name}`. To continue on skep's, run \
             `docker volume rm {}` there. Then deploy again", source.hostname, volume.source
        ));
    }
}

/// Returns the one of Docker's volumes that is to become the swarm's volume `name`, if there is one.
fn choose_one(
    name: &str,
    mut candidates: Vec<VolumeCopy>,
    obstacles: &mut Obstacles,
) -> Option<VolumeCopy> {
    let is_named = |copy: &VolumeCopy| {
        copy.source.is_reached && !matches!(copy.source.client.host(), Host::Fleet(_))
    };
    // Only the owner knows which of two boards has the data that counts.
    if candidates.len() > 1 && !candidates.iter().any(is_named) {
        let hosts = candidates.iter().map(|copy| copy.source.hostname.as_str());
        obstacles.add(&format!(
            "Docker has a volume {name} on {}: deploy on the board whose data is to be used",
            hosts.collect::<Vec<_>>().join(" and on ")
        ));
        return None;
    }
    candidates.sort_by_key(|copy| copy.source.is_reached);
    let copy = candidates.pop()?;
    let hostname = &copy.source.hostname;
    // The owner has removed skep's copy, as `down -v` does, and expects an empty volume.
    if copy.volume.copy == EarlierCopy::Current {
        notices::warn(format!(
            "volume {name} starts empty, because its copy from Docker was removed. Docker \
             on {hostname} still has the files from before the move, in {}",
            copy.volume.path
        ));
        return None;
    }
    // Only a container of that Docker sees the files with the owners that the service expects.
    if copy.source.survey.shifts_owners {
        obstacles.add(&format!(
            "Docker on {hostname} is rootless or remaps users, so skep cannot copy its volume {name} with \
             the right owners. After `docker compose stop`, run `docker run --rm -v {}:/data:ro busybox \
             tar -C /data -c . | skep volume import {name} -`", copy.volume.source
        ));
        return None;
    }
    Some(copy)
}

fn check_room(source: &Rc<Source>, copies: &[VolumeCopy], obstacles: &mut Obstacles) {
    let own = copies
        .iter()
        .filter(|copy| Rc::ptr_eq(&copy.source, source));
    let bytes: u64 = own.map(|copy| copy.volume.bytes).sum();
    if let Some(room) = source.survey.room_bytes.filter(|room| *room < bytes) {
        obstacles.add(&format!(
            "the copies of Docker's volumes need {}, and {} has room for {}: free space, for example \
             with `docker image prune`",
            human_size(bytes as f64),
            source.hostname,
            human_size(room as f64)
        ));
    }
}
