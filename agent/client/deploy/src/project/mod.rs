//! Deploys the Compose project of a directory, or some of its services. `skep up`, and the verbs of
//! `skep compose` that create anything, are sets of [`Options`] for this.
//!
//! It makes a bundle of what the swarm lacks, and sends it to the route that takes every bundle.
//!
//! Invariants:
//! - A service keeps its image until the owner builds, pulls or loads another.
//! - A dry run takes the steps of the deploy, changes nothing, and goes on after an obstacle.
//! - A delta never fails a deploy: whatever goes wrong with it, the whole layer is sent.

mod from_docker;
mod kept_files;
mod logins;
mod obstacles;
mod target;
mod up;
mod upload;

pub use from_docker::check_before_start;
pub use target::Target;
pub(crate) use target::node_platforms;

use crate::homes;
use crate::look::if_supported;
use crate::names::{full_name, with_dependencies};
use crate::project_files;
use crate::rollout::{Accepted, Screen};
use crate::sources::{ComputerOptions, ThisComputer};
use from_docker::Move;
use obstacles::Obstacles;
use skep_bundle::{passphrase, stack_file};
use skep_client::Client;
use skep_compose::{BundleSettings, IMAGE_LABEL, Service};
use skep_console::exit::CliResult;
use skep_console::notices;
use skep_images::Digest;
use skep_images::bundle::ProjectImages;
use skep_model::project::{StopOrder, UpOrder};
use skep_model::{DEPENDS_LABEL, ONE_OFF_LABEL, ServiceSpec, needed_services, pre_start_owner};
use skep_project::images::{self, ImagePolicy, Laptop};
use skep_project::{Contents, Project};
use skep_types::bundle::{BundleOrigin, DeployRequest, ProjectDeploy, Step};
use std::collections::{BTreeMap, BTreeSet};
use upload::Cargo;

pub struct Options {
    pub origin: BundleOrigin,
    /// The full names of the services to deploy. Empty for all that are active.
    pub services: BTreeSet<String>,
    pub has_dependencies: bool,
    /// It deploys only services that the swarm lacks.
    pub only_creates: bool,
    /// It removes the stack's services that the project does not have.
    pub removes_orphans: bool,
    /// The leader rolls the release back if it fails.
    pub rolls_back: bool,
    /// The external volumes that need not exist yet.
    pub created_volumes: BTreeSet<String>,
    /// With `None`, the services that the files do not change stay as they are, also if they have exited.
    pub up: Option<Up>,
    pub images: ImagePolicy,
    pub computer: ComputerOptions,
}

/// What `up` does besides applying the files.
#[derive(Clone, Copy, Default)]
pub struct Up {
    pub recreate: Recreate,
    pub stop: StopOrder,
}

/// Which services get new containers although they have not changed.
#[derive(Clone, Copy, Default)]
pub struct Recreate {
    /// The named services, or all if none is named.
    pub named: bool,
    pub dependencies: bool,
}

impl Options {
    /// Returns those of `skep compose up` without flags.
    pub fn new(services: BTreeSet<String>) -> Self {
        Self {
            origin: BundleOrigin::Compose,
            services,
            has_dependencies: true,
            only_creates: false,
            removes_orphans: false,
            rolls_back: true,
            created_volumes: BTreeSet::new(),
            up: Some(Up::default()),
            images: ImagePolicy::default(),
            computer: ComputerOptions::default(),
        }
    }
}

/// Returns the specs of a prepared project's services.
pub fn specs(project: &Project, name: &str) -> CliResult<Vec<ServiceSpec>> {
    let specs = project.loaded.specs(name);
    Ok(specs.map_err(|problem| problem.to_string())?.services)
}

/// The outcome of a deploy that the leader has accepted, or of a dry run.
pub struct Deployed {
    /// `None` after a dry run, or if there was nothing to deploy.
    pub accepted: Option<Accepted>,
    /// The full names of the services that the user named, with their dependencies.
    pub selected: BTreeSet<String>,
}

/// Deploys a prepared project, and returns when the leader has accepted it.
pub fn run(
    project: Project,
    target: &mut Target,
    options: &Options,
    screen: &mut Screen<'_>,
) -> CliResult<Deployed> {
    let client = Client::new(target.client.host().clone());
    let computer = ThisComputer::new(&client, &options.computer);
    let deployed = run_from(&computer, project, target, options, screen)?;
    if deployed.accepted.is_some() {
        computer.drop_downloads_on_board();
    }
    Ok(deployed)
}

/// Like [`run`], with the Docker and the registries of `computer`.
pub(crate) fn run_from(
    computer: &dyn Laptop,
    mut project: Project,
    target: &mut Target,
    options: &Options,
    screen: &mut Screen<'_>,
) -> CliResult<Deployed> {
    let name = target.stack.clone();
    let selected = select(&mut project, target, options)?;
    let mut services = selected.clone();
    services.retain(|service| !options.only_creates || target.service(service).is_none());
    let kept = kept_services(&project, target, &services, options);
    let known = project
        .all_service_keys()
        .into_iter()
        .map(|key| full_name(&name, key));
    let orphans = &kept - &known.collect();
    let up = up::order(&project, target, options, &selected, &services)?;
    if services.is_empty() {
        let started = up.map(|up| up::start(target, up, options.images.is_dry_run, screen));
        let accepted = started.transpose()?.filter(|_| !options.images.is_dry_run);
        return Ok(Deployed { accepted, selected });
    }
    let mut obstacles = Obstacles::default();
    for (key, service) in sent_services(&project, &name, &services) {
        obstacles.add_failure(project.check_env_files(key, service));
        obstacles.add_failure(project.check_file_sources(key, service));
    }
    let from_docker = Move::find(&project, target, &services, options, &mut obstacles)?;
    let mut order = Order {
        services,
        kept,
        orphans,
        up,
        // A dry run has not copied them from Docker.
        expected_volumes: &from_docker.volumes() | &options.created_volumes,
        ..Order::default()
    };
    if options.images.is_dry_run {
        order.assumed_images = from_docker.describe();
        from_docker.assume_done(&mut project, target);
        let planned = send(
            computer,
            project,
            target,
            options,
            order,
            &mut obstacles,
            screen,
        );
        obstacles.add_failure(planned.map(drop));
        obstacles.report()?;
        let accepted = None;
        return Ok(Deployed { accepted, selected });
    }
    obstacles.refuse()?;
    order.digests = from_docker.carry_out(&target.client)?;
    let accepted = send(
        computer,
        project,
        target,
        options,
        order,
        &mut obstacles,
        screen,
    )?;
    Ok(Deployed { accepted, selected })
}

/// What a deploy has decided before it reads the project's files and images.
#[derive(Default)]
struct Order {
    /// These five are as in [`ProjectDeploy`].
    up: Option<UpOrder>,
    expected_volumes: BTreeSet<String>,
    services: BTreeSet<String>,
    kept: BTreeSet<String>,
    orphans: BTreeSet<String>,
    /// The images that the swarm would have by now, if this were no dry run.
    assumed_images: BTreeSet<String>,
    /// As in [`ImagePolicy`].
    digests: BTreeMap<String, Digest>,
}

/// Makes the bundle, and has the leader deploy it. A dry run shows the leader's plan, and returns `None`.
fn send(
    computer: &dyn Laptop,
    mut project: Project,
    target: &mut Target,
    options: &Options,
    order: Order,
    obstacles: &mut Obstacles,
    screen: &mut Screen<'_>,
) -> CliResult<Option<Accepted>> {
    let Order {
        up,
        expected_volumes,
        services,
        kept,
        orphans,
        assumed_images,
        digests,
    } = order;
    // A one-off may come from other files than its project does.
    let mut definitions = project.loaded.stack.services.values();
    let is_one_off = definitions.any(|service| service.deploy.labels.0.contains_key(ONE_OFF_LABEL));
    let is_compose = options.origin == BundleOrigin::Compose;
    let own_files = (!is_one_off).then(|| project.files_to_keep(&target.stack, is_compose));
    let packed = pack(&mut project, target, options)?;
    let settings = BundleSettings {
        stack: Some(target.stack.clone()),
        prune: options.removes_orphans,
        rollback_on_failure: options.rolls_back,
        ..BundleSettings::default()
    };
    let contents = Contents::read(&project, &settings, true)?;

    let mut specs = contents.specs.services.iter().collect::<Vec<_>>();
    specs.retain(|spec| services.contains(&spec.name));
    target.warn_of_memory_limits(&specs)?;
    let names = specs.iter().filter_map(|spec| spec.labels.get(IMAGE_LABEL));
    let names = &names.cloned().collect() - &assumed_images;
    let sent = sent_services(&project, &target.stack, &services);
    let policy = ImagePolicy {
        services: sent.into_iter().map(|(key, _)| key.clone()).collect(),
        digests,
        ..options.images.clone()
    };
    let mut chosen = images::choose(computer, &project, target, &names, &policy)?;
    for failure in &chosen.failures {
        obstacles.add(failure);
    }
    let mounted = specs
        .iter()
        .flat_map(|spec| spec.task_template.container_spec.images());
    let mounted: BTreeSet<&str> = mounted.collect();
    let files = packed.names().into_iter();
    chosen
        .sent
        .extend(files.filter(|image| mounted.contains(image.as_str())));
    chosen.sources.insert(0, Box::new(packed));

    let registry_auth = logins::for_updates(&specs, options.images.is_dry_run)?;
    let mut request = DeployRequest {
        origin: options.origin,
        until: Step::Accepted,
        project: Some(ProjectDeploy {
            services,
            kept,
            orphans,
            pins: std::mem::take(&mut chosen.pins),
            registry_auth,
            expected_volumes,
            up,
        }),
        ..DeployRequest::default()
    };
    let mut secrets = None;
    if !contents.secrets.is_empty() {
        let (encrypted, passphrase) = passphrase::encrypt_once(&contents.secrets)?;
        secrets = Some(encrypted);
        request.passphrases = vec![passphrase];
    }
    let stack_file = stack_file::with_uses(contents.stack_file.clone(), &project.variable_uses());
    let cargo = Cargo {
        stack_file: &stack_file,
        secrets: secrets.as_deref(),
        images: &chosen,
    };
    if options.images.is_dry_run {
        screen.show_report(&upload::plan(target, &cargo, &request, screen)?)?;
        return Ok(None);
    }
    let accepted = upload::deploy(target, &cargo, &request, screen)?;
    if let Some(files) = own_files {
        kept_files::send(target, files);
    }
    Ok(Some(accepted))
}

/// Builds or pulls the images of some services, and makes them the swarm's images of those names.
/// No service changes.
pub fn load_images(
    project: &Project,
    target: &mut Target,
    names: &BTreeSet<String>,
    policy: &ImagePolicy,
    computer: &ComputerOptions,
) -> CliResult {
    let client = Client::new(target.client.host().clone());
    let laptop = ThisComputer::new(&client, computer);
    let chosen = images::choose(&laptop, project, target, names, policy)?;
    if chosen.sent.is_empty() {
        return Ok(());
    }
    upload::load(target, &chosen, computer.is_quiet)?;
    laptop.drop_downloads_on_board();
    Ok(())
}

/// Sends the `names` among the `packed` files of a stack. No service changes.
pub(crate) fn load_files(
    client: &Client,
    stack: &str,
    packed: ProjectImages,
    names: &[&String],
) -> CliResult {
    let mut target = Target::survey(client, stack, false)?;
    let mut sent = packed.names();
    sent.retain(|name| names.contains(&name));
    let chosen = images::Chosen {
        sent,
        sources: vec![Box::new(packed)],
        ..images::Chosen::default()
    };
    upload::load(&mut target, &chosen, true)
}

fn select(
    project: &mut Project,
    target: &Target,
    options: &Options,
) -> CliResult<BTreeSet<String>> {
    let specs = specs(project, &target.stack)?;
    if options.services.is_empty() {
        return Ok(specs.into_iter().map(|spec| spec.name).collect());
    }
    if options.has_dependencies {
        return Ok(with_dependencies(&specs, &options.services));
    }
    // A hook belongs to its service.
    let mut services = options.services.clone();
    let hooks = specs.iter().filter(|spec| {
        pre_start_owner(&spec.labels).is_some_and(|owner| options.services.contains(&owner))
    });
    services.extend(hooks.map(|spec| spec.name.clone()));
    check_namespace_owners(&specs, target, &services)?;
    // The leader would let the service wait for ever for a dependency that is not deployed.
    let will_exist = |key: &str| {
        let name = full_name(&target.stack, key);
        services.contains(&name) || target.service(&name).is_some()
    };
    for service in project.loaded.stack.services.values_mut() {
        let labels = &mut service.deploy.labels.0;
        if let Some(list) = labels.remove(DEPENDS_LABEL) {
            let mut entries: Vec<&str> = list.split(',').collect();
            entries.retain(|entry| will_exist(entry.split(':').next().unwrap_or_default().trim()));
            if entries.is_empty() {
                // The node would make the label of them again.
                service.links.clear();
            } else {
                labels.insert(DEPENDS_LABEL.to_owned(), entries.join(","));
            }
        }
    }
    Ok(services)
}

/// Fails if one of the `services` joins a namespace of a service that will not exist.
fn check_namespace_owners(
    specs: &[ServiceSpec],
    target: &Target,
    services: &BTreeSet<String>,
) -> CliResult {
    for spec in specs.iter().filter(|spec| services.contains(&spec.name)) {
        let mut labels = spec.labels.clone();
        labels.remove(DEPENDS_LABEL);
        let is_absent = |name: &String| !services.contains(name) && target.service(name).is_none();
        if let Some(owner) = needed_services(&labels).into_iter().find(is_absent) {
            return Err(format!(
                "service {} shares a namespace or the volumes of {owner}, which is not deployed: leave out --no-deps",
                spec.name
            )
            .into());
        }
    }
    Ok(())
}

/// Returns the definitions of the `services`, each with its key. That of a one-off is the key of the
/// service that it copies.
fn sent_services<'a>(
    project: &'a Project,
    stack: &str,
    services: &BTreeSet<String>,
) -> Vec<(&'a String, &'a Service)> {
    let all = project.loaded.stack.services.iter();
    all.filter(|(key, _)| services.contains(&full_name(stack, key)))
        .map(|(key, service)| {
            let copied = service.deploy.labels.0.get(ONE_OFF_LABEL);
            (copied.unwrap_or(key), service)
        })
        .collect()
}

/// Returns the services that a deploy of `services` must leave alone, and warns of orphans: the
/// stack's services that the project does not have in any profile.
fn kept_services(
    project: &Project,
    target: &Target,
    services: &BTreeSet<String>,
    options: &Options,
) -> BTreeSet<String> {
    if options.origin == BundleOrigin::Project {
        return BTreeSet::new();
    }
    let keys = project.all_service_keys().into_iter();
    let mut kept: BTreeSet<String> = keys.map(|key| full_name(&target.stack, key)).collect();
    let orphans = target.others(&kept);
    if !options.removes_orphans && !orphans.is_empty() {
        if !project.environment.is_on("COMPOSE_IGNORE_ORPHANS") {
            notices::warn(format!(
                "the project's files no longer have {}: --remove-orphans removes that",
                orphans.join(", ")
            ));
        }
        kept.extend(orphans);
    }
    &kept - services
}

/// Returns the project's files that travel, and rewrites their mounts.
fn pack(project: &mut Project, target: &Target, options: &Options) -> CliResult<ProjectImages> {
    let client = &target.client;
    // `skep up` sends the files also from the node itself, unless their data is already in use there.
    let sends_files =
        options.origin == BundleOrigin::Project && !is_bound_in_place(project, target)?;
    if sends_files && target.services.is_empty() {
        project_files::warn_of_copies_on_the_node(client, project)?;
    }
    if sends_files {
        let homes = homes::keep(client, project, &target.stack)?;
        return skep_project::files::carry_except(project, &homes);
    }
    Ok(project_files::prepare_deploy(client, project, &target.stack, None)?.unwrap_or_default())
}

fn is_bound_in_place(project: &Project, target: &Target) -> CliResult<bool> {
    let is_inside = |path: &str| std::path::Path::new(path).starts_with(&project.dir);
    if target.services.is_empty() {
        // After `down`, only the swarm's record shows where the data is.
        let places = if_supported(target.client.data_places())?.unwrap_or_default();
        let mut own = places
            .paths
            .iter()
            .filter(|place| place.stack == target.stack);
        return Ok(own.any(|place| is_inside(&place.path)));
    }
    let containers = target
        .services
        .iter()
        .map(|service| &service.spec.task_template.container_spec);
    let mut mounts = containers.flat_map(|container| &container.mounts);
    Ok(mounts.any(|mount| mount.kind == "bind" && is_inside(&mount.source)))
}
