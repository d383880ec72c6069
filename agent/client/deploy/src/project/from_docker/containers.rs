//! Finds the containers of Docker's that are in a project's way, and what the move leaves in them.

use super::survey::Source;
use super::volumes::VolumeCopy;
use crate::project::obstacles::Obstacles;
use skep_console::notices;
use skep_model::{Mount, PortConfig, is_ordinary_path};
use skep_types::container::Port;
use skep_types::local_docker::DockerContainer;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// What the services that are about to start must have to themselves.
#[derive(Default)]
pub(super) struct Needs<'a> {
    pub(super) mounts: &'a [&'a Mount],
    pub(super) copies: &'a [VolumeCopy],
    pub(super) ports: &'a [PortConfig],
    /// No other board can answer a port.
    pub(super) is_only_board: bool,
}

/// Adds an obstacle for each container that is in the way. Returns the ports that containers have.
pub(super) fn check(
    source: &Source,
    needs: &Needs<'_>,
    obstacles: &mut Obstacles,
) -> BTreeSet<u32> {
    let mut taken = BTreeSet::new();
    let all = source.survey.containers.iter();
    for container in all.filter(|container| container.is_running) {
        let data = written_data(source, container, needs);
        let is_held =
            |ours: &&PortConfig| container.ports.iter().any(|theirs| collides(ours, theirs));
        let ports: Vec<&PortConfig> = needs.ports.iter().filter(is_held).collect();
        taken.extend(ports.iter().map(|port| port.published_port));
        let mut deeds = Vec::new();
        if !data.is_empty() {
            deeds.push(format!("writes to {}", data.join(" and ")));
        }
        for port in ports {
            deeds.push(format!(
                "has port {}/{}",
                port.published_port,
                port.protocol()
            ));
        }
        if deeds.is_empty() {
            continue;
        }
        let finding = format!(
            "Docker's container {} on {} still {}",
            container.name,
            source.hostname,
            deeds.join(", and ")
        );
        if data.is_empty() && !needs.is_only_board {
            notices::warn(format!(
                "{finding}, so only other boards can answer there for the project"
            ));
        } else if container.is_of_project {
            obstacles.add_until_stop(&format!("{finding}: run `docker compose stop` there"));
        } else {
            obstacles.add(&format!("{finding}: stop that container"));
        }
    }
    taken
}

/// Returns the volumes and paths on which a container would spoil a copy, or be a second writer.
fn written_data(source: &Source, container: &DockerContainer, needs: &Needs<'_>) -> Vec<String> {
    let mut data = Vec::new();
    for theirs in &container.mounts {
        let is_copied = needs.copies.iter().any(|copy| {
            std::ptr::eq(&*copy.source, source)
                && !theirs.volume.is_empty()
                && copy.volume.source == theirs.volume
        });
        let is_bound = needs.mounts.iter().any(|ours| {
            !ours.read_only && ours.source == theirs.path && is_ordinary_path(&ours.source)
        });
        if is_copied {
            data.push(format!("volume {}", theirs.volume));
        // Other projects may well share a directory with this one, as they did under Docker.
        } else if is_bound && container.is_of_project {
            data.push(theirs.path.clone());
        }
    }
    data
}

fn collides(ours: &PortConfig, theirs: &Port) -> bool {
    let address = theirs.ip.clone().unwrap_or_default();
    // What listens only on loopback keeps that address, and the service gets the others.
    let is_loopback = address
        .parse()
        .is_ok_and(|address: IpAddr| address.is_loopback());
    !(is_loopback && ours.host_ip.is_empty())
        && ours.collides(&PortConfig {
            protocol: theirs.protocol.clone(),
            published_port: theirs.public_port.unwrap_or(0).into(),
            host_ip: address,
            ..PortConfig::default()
        })
}

/// Warns of the containers that Docker still has of the project, and of their files' owners.
pub(super) fn warn_of_leftovers(source: &Source, obstacles: &Obstacles) {
    let host = &source.hostname;
    let own = source.survey.containers.iter();
    let own: Vec<&DockerContainer> = own.filter(|container| container.is_of_project).collect();
    for container in &own {
        for mount in &container.mounts {
            if mount.volume.is_empty()
                && source.survey.shifts_owners
                && is_ordinary_path(&mount.path)
            {
                notices::warn(format!(
                    "Docker on {host} is rootless or remaps users, so under skep the files in {} \
                     have other owners than in its container: correct them with `chown`",
                    mount.path
                ));
            }
        }
    }
    if !own.is_empty() && !obstacles.awaits_stop() {
        notices::warn(format!(
            "Docker on {host} still has containers of this project, and may start them at a \
             boot: once the project runs under skep, run `docker compose down` there"
        ));
    }
}
