//! Puts a backup's applications and data into a swarm that runs.
//!
//! Invariants:
//! - No service stops and no file is replaced until every check has passed, and every node has all
//!   that it is to get.
//! - From then on the leader owns the restore, and the client only follows it.

mod applications;
mod destinations;
mod external;
pub(crate) mod handover;
pub(crate) mod import;
mod lost_primaries;
mod placement;
mod present;
mod sources;
mod swarm;
#[cfg(test)]
mod tests;
mod transfer;
pub(crate) mod unattended;

pub use swarm::{SwarmRestoreOptions, restore_swarm};

use crate::backup::down_stacks;
use crate::contents::decode;
use crate::nightly::schedule;
use crate::projects::{self, ExistingFiles};
use crate::source::{BackupFile, Source};
use applications::Applications;
use destinations::Destination;
use placement::Placement;
use present::Choice;
use skep_backup::reader::Opened;
use skep_client::filters::Filters;
use skep_client::{Client, fleets, host::Host};
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_console::text::printable;
use skep_control::state::{Application, Backup, State, uses_saved};
use skep_model::backup::SavedVolume;
use skep_model::data_restore::{Handover, RestorePlan};

use skep_types::backup::Replacement;
use skep_types::node::Node;
use skep_types::service::Service;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use transfer::Transfer;

pub struct RestoreOptions {
    pub file: BackupFile,
    /// The only stack to restore.
    pub stack: Option<String>,
    /// Services and data that exist are replaced.
    pub force: bool,
    /// Files that the nodes have stay in use, also with `force`.
    pub keep_files: bool,
    pub with_access_keys: bool,
}

/// What has become of the backup's services, once its data is in place.
#[derive(Debug, Default)]
#[must_use]
pub struct Restored {
    /// The stacks whose services all work.
    pub stacks: Vec<String>,
    /// The services outside any stack that work.
    pub services: Vec<String>,
    /// The services that are restored as stopped ones.
    pub stopped: Vec<String>,
    /// The restore has succeeded only if there are none.
    pub failures: Vec<String>,
}

/// What all steps of one restore need.
struct Restore<'a> {
    client: &'a Client,
    options: &'a RestoreOptions,
    source: &'a Source,
    /// The backup's state.
    state: &'a State,
    nodes: &'a [Node],
}

/// A restore that has passed its checks, and whose data waits on the nodes.
struct Staged<'a> {
    applications: Applications<'a>,
    plan: RestorePlan,
    keeps_data: bool,
    transfer: Transfer<'a>,
}

pub fn run(client: &Client, options: &RestoreOptions) -> CliResult<Restored> {
    reach_new_card(client)?;
    let nodes = skep_deploy::swarm::nodes(client)?;
    notices::note(format!("Restoring to {}", client.host()));
    let (source, backup) = Source::open(&options.file, || Ok(()))?;
    source.warn_of_lost_owners();
    restore_opened(client, options, nodes, &source, backup)
}

fn restore_opened(
    client: &Client,
    options: &RestoreOptions,
    mut nodes: Vec<Node>,
    source: &Source,
    backup: Opened,
) -> CliResult<Restored> {
    let state = decode(&backup)?;
    let (chosen, volumes) = choose(&backup, &state, options.stack.as_ref(), &source.path)?;
    crate::omissions::print(&backup.index, options.stack.as_ref());
    check_data(&backup, &chosen, options.force)?;
    // A wrong file or passphrase must not have founded a swarm.
    if nodes.is_empty() {
        nodes = skep_deploy::swarm::found_swarm(client)?;
    }
    let restore = Restore {
        client,
        options,
        source,
        state: state.state(),
        nodes: &nodes,
    };
    handover::wait_for_earlier_restore(client)?;

    let running = client.services(&Filters::none())?;
    // The owner learns of the keys from a restore, and must get them without a second one.
    if options.with_access_keys && !options.force && has_all_services(&running, &chosen) {
        notices::note(
            "The fleet has the backup's services already, so only the access keys are restored.",
        );
        let settings = handover::of_settings(&state, options, true);
        return handover::run(client, &settings, None).map(|_| Restored::default());
    }
    let staged = restore.stage(backup, chosen, volumes, running)?;
    // The client may be gone once the leader has the restore, so its own requests come first.
    if let Some(offer) = schedule::in_backup(&state).filter(|_| options.stack.is_none()) {
        schedule::bring_back(client, &offer);
    }
    let give_files = |mode| projects::restore(client, state.state(), options.stack.as_ref(), mode);
    // A restore that is undone must leave the fleet its own files. The second call reports failures.
    give_files(ExistingFiles::Stay);
    let settings = handover::of_settings(&state, options, options.stack.is_some());
    let mut restored = restore.hand_over(staged, settings)?;
    restored.failures.extend(give_files(ExistingFiles::GiveWay));
    Ok(restored)
}

fn has_all_services(running: &[Service], chosen: &[Application]) -> bool {
    let mut specs = chosen.iter().flat_map(|application| &application.services);
    !chosen.is_empty()
        && specs.all(|spec| running.iter().any(|service| service.spec.name == spec.name))
}

fn saved_in(destinations: &[Destination]) -> Vec<&SavedVolume> {
    destinations
        .iter()
        .flat_map(|destination| destination.volumes.values())
        .collect()
}

impl<'a> Restore<'a> {
    /// Makes every check, and sends the data. It changes no service and no file in use.
    fn stage(
        &self,
        backup: Opened,
        chosen: Vec<Application>,
        mut volumes: BTreeMap<usize, SavedVolume>,
        running: Vec<Service>,
    ) -> CliResult<Staged<'a>> {
        let Self { client, nodes, .. } = *self;
        let is_forced = self.options.force;
        let index = &backup.index;
        let places = client.data_places()?;
        name_down_stacks(&chosen, &volumes, self.options.stack.as_ref());
        let has_only_data = chosen.is_empty() && self.options.stack.is_none();
        let mut applications = Applications::new(client, chosen, running, &self.source.path);
        if !is_forced {
            applications.refuse_existing()?;
        }
        applications.leave_others_data(&mut volumes);

        let placement = Placement {
            specs: applications.specs().cloned().collect(),
            backup: self.state,
            nodes,
        };
        let specs = &placement.specs;
        let saved: Vec<&SavedVolume> = volumes.values().collect();
        let mut missing = sources::missing_paths(client, nodes, specs, &saved)?;
        if !index.has_images {
            missing.extend(sources::missing_packed_files(client, nodes, specs)?);
        }
        let lacks_images = !applications.has_images()?;
        let choice = Choice::of(self.options);
        let replaces_files = choice == Choice::Replace;
        let heirs = lost_primaries::heirs(client, nodes, &saved, replaces_files)?;
        let mut destinations = destinations::choose(client, &placement, &places, &heirs, volumes)?;
        sources::keep_present(client, &mut destinations, specs, replaces_files)?;
        let has_other_image = |saved: &SavedVolume| {
            let mut users = specs.iter().filter(|spec| uses_saved(spec, saved));
            users.any(|spec| {
                places
                    .images
                    .get(&spec.name)
                    .is_some_and(|image| *image != spec.task_template.container_spec.image)
            })
        };
        let present::Sorted { sent, kept } =
            present::sort(client, &destinations, choice, &has_other_image)?;
        applications.warn_of_two_instants(&saved_in(&kept), &saved_in(&sent));
        applications.hold_back(placement.stranded(&destinations));
        for missing in &missing {
            applications.hold_back_without(missing);
        }
        let replacements = sent.iter().map(|destination| {
            let replacement = Replacement {
                volumes: destination.volumes.clone(),
                replaces_files,
                keeps_files: true,
                without_primary: heirs.keys().cloned().collect(),
                ..Replacement::default()
            };
            (destination.holder.clone(), replacement)
        });
        let transfer = Transfer::begin(client, replacements.collect());
        let mut transfer =
            transfer.map_err(|error| format!("nothing was restored: {}", error.message))?;
        applications.rehearse(is_forced)?;
        let plan = applications.plan()?;
        if lacks_images && (!index.has_images || index.has_only_project_files) {
            notices::warn(
                "the backup has no images, so the boards must have them or reach their registries",
            );
        }
        // A backup from just after `down` has images that no service names, and the next deploy needs.
        let loads_images = lacks_images || has_only_data && index.has_images;
        transfer.send(self.source, backup, loads_images)?;
        destinations::wait_for_reports(client, &kept)?;
        destinations::pass_on_labels(client, nodes, self.state, &destinations)?;
        Ok(Staged {
            applications,
            plan,
            keeps_data: !saved_in(&kept).is_empty(),
            transfer,
        })
    }

    /// Has the leader stop the services, exchange the files, and start the backup's services on them.
    fn hand_over(&self, mut staged: Staged<'_>, settings: Handover) -> CliResult<Restored> {
        let client = self.client;
        let whole = Handover {
            parts: staged.transfer.parts(),
            keeps_data: staged.keeps_data,
            plan: staged.plan,
            ..settings
        };
        staged.applications.keep_external();
        staged.transfer.hold();
        let restore = handover::run(client, &whole, Some(staged.transfer))?;
        staged.applications.follow(&restore.reports)
    }
}

/// Lets the laptop follow a founder's card that was flashed again, which no other command does.
fn reach_new_card(client: &Client) -> CliResult {
    let host = client.host();
    let Host::Fleet(name) = host else {
        return Ok(());
    };
    let found = fleets::session(name)
        .and_then(|session| smol::block_on(session.connect_or_find_successor()));
    if let Some(manager) = found.map_err(|error| format!("{host}: {error}"))? {
        notices::note(format!(
            "The former fleet of {host} does not answer. The new one, of {}, takes its place.",
            manager
        ));
    }
    Ok(())
}

/// Returns the applications to restore, and their volumes and paths by their numbers.
fn choose(
    backup: &Opened,
    state: &Backup,
    stack: Option<&String>,
    file: &str,
) -> CliResult<(Vec<Application>, BTreeMap<usize, SavedVolume>)> {
    let mut all = state.applications();
    let mut volumes: BTreeMap<usize, SavedVolume> = backup
        .index
        .identified_volumes()
        .into_iter()
        .enumerate()
        .collect();
    let Some(stack) = stack else {
        if all.is_empty() && volumes.is_empty() {
            return Err(format!("{file} has no service and no volume").into());
        }
        return Ok((all.into_values().collect(), volumes));
    };
    let application = all.remove(stack).filter(|_| !stack.is_empty());
    // A stack that was down has only its data in the backup.
    let is_own = |saved: &SavedVolume| match &application {
        Some(application) => application.owns(saved),
        None => state.state().project_of(saved) == Some(stack),
    };
    let paths = state.state().unmounted_paths_of(stack);
    volumes.retain(|_, saved| is_own(saved) || is_shared_with(saved, stack, &paths));
    if application.is_none() && volumes.is_empty() {
        return Err(format!("{file} has no project {stack}: see `skep backup ls {file}`").into());
    }
    Ok((application.into_iter().collect(), volumes))
}

/// Returns whether `saved` is one of these paths of a project. A path has the label of only one
/// project, although several may share it, as the two names of a renamed project do.
fn is_shared_with(saved: &SavedVolume, project: &str, paths: &BTreeSet<String>) -> bool {
    let Some(bound) = &saved.bound else {
        return false;
    };
    if paths.contains(&bound.path) {
        return true;
    }
    // The restore of one project must not replace a larger directory of another.
    for path in paths.iter().filter(|path| bound.covers(Path::new(path))) {
        notices::warn(format!(
            "{path} of project {project} is not restored, because the backup has it as a part \
             of {}: restore all projects, or get it with `skep backup extract`",
            bound.path
        ));
    }
    false
}

/// Names the stacks of which the backup has only data.
fn name_down_stacks(
    chosen: &[Application],
    volumes: &BTreeMap<usize, SavedVolume>,
    only: Option<&String>,
) {
    let unowned = volumes
        .values()
        .filter(|saved| !chosen.iter().any(|application| application.owns(saved)));
    let deployed = chosen.iter().flat_map(|application| &application.services);
    let stacks = match only {
        Some(stack) if chosen.is_empty() => BTreeSet::from([stack]),
        Some(_) => BTreeSet::new(),
        None => down_stacks(unowned, deployed),
    };
    for stack in stacks {
        notices::note(format!(
            "Project {} was not deployed when the backup was made, so only its data is restored: deploy it afterwards.",
            stack
        ));
    }
}

/// Refuses to start services whose data the backup was never meant to have, unless that is forced.
fn check_data(backup: &Opened, chosen: &[Application], is_forced: bool) -> CliResult {
    for gap in &backup.index.gaps {
        notices::warn(format!("the backup lacks {gap}"));
    }
    // A backup that has omissions has named these among them.
    let excluded = chosen.iter().flat_map(Application::excluded_mounts);
    for (service, target) in excluded.filter(|_| backup.index.omissions.is_empty()) {
        notices::note(format!(
            "The label skep.no-backup has kept {target} of service {service} out of the backup, so that is not restored."
        ));
    }
    let unsaved = chosen
        .iter()
        .flat_map(|application| application.unsaved(&backup.index.volumes));
    // A backup with paths names what it lacks. Any other mount had no data when it was made.
    let unsaved: Vec<&str> = unsaved.filter(|_| !backup.index.has_paths).collect();
    if unsaved.is_empty() {
        return Ok(());
    }
    let lack = format!(
        "the backup lacks the data in {}",
        printable(&unsaved.join(", "))
    );
    if !is_forced {
        return Err(format!("{lack}, so nothing was restored: --force starts the services on what the boards have there").into());
    }
    notices::warn(format!(
        "{lack}: the services start on what the boards have there"
    ));
    Ok(())
}
