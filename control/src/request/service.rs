//! Creating, changing and removing services.

use super::ports::{FreePorts, OtherPorts};
use super::*;
use crate::floating;
use crate::ipam::allocator::{self, Allocator};
use crate::state::not_found;
use skep_model::calendar::is_scheduled;
use skep_model::labels;

/// Maximum number of nodes named in the warnings about a port that host processes use.
const LISTED_NODES_MAX: usize = 3;

pub(super) fn create(context: &mut Context<'_>, mut spec: ServiceSpec) -> Outcome {
    if spec.name.is_empty() {
        let is_taken = |name: &str| context.state.service_named(name).is_some();
        spec.name = super::names::generate(context.random, is_taken);
    }
    let mut spec = prepare(context.state, spec, None)?;
    spec.keep_scale(None);
    if context.state.service_named(&spec.name).is_some() {
        return Err(ApiError::conflict(format!(
            "name conflicts with an existing object: service {} already exists",
            spec.name
        )));
    }
    let id = ServiceId::from(context.random.id());
    let (ports, mut warnings) = allocate_ports(context, &id, &spec, &[])?;
    warnings.extend(super::mount_sources::check_successor(context, &spec)?);
    warnings.extend(volumes_made_anew(context, &spec));
    let service = Service {
        id,
        ports,
        job: spec.mode.is_job().then(|| JobStatus {
            last_execution: if is_scheduled(&spec.labels) {
                WallTime::NEVER
            } else {
                context.wall
            },
            ..JobStatus::default()
        }),
        spec,
        ..Service::default()
    };
    Ok(accept_revision(context.state, service, warnings))
}

/// Names each volume that a board has, and of which a task on another board would get an empty one.
fn volumes_made_anew(context: &Context<'_>, spec: &ServiceSpec) -> Vec<String> {
    // A project's containers go to the board that has their volumes.
    if is_compose(&spec.labels) {
        return Vec::new();
    }
    let rules = constraint::Constraint::from_placement(spec.task_template.placement.as_ref());
    let is_allowed = |node: &&Node| rules.iter().all(|rule| rule.is_met_by(node));
    let is_single = !spec.mode.is_global() && spec.mode.replicas() <= 1;
    let warn = |mount: &Mount| {
        let volume = &mount.source;
        if external_volumes(&spec.labels).any(|name| name == volume)
            || context.state.replicated_volume(volume).is_some()
        {
            return None;
        }
        let backing = |node: &Node| context.storage.get(&node.id)?.backing(volume);
        let holder = context.state.nodes().find(|node| backing(node).is_some())?;
        let allowed = || context.state.nodes().filter(is_allowed);
        // The scheduler takes a single task to a board that has the volume on its own disk.
        if is_single && allowed().any(|node| backing(node) == Some(VolumeBacking::Local)) {
            return None;
        }
        let lacking = allowed().filter(|node| backing(node).is_none());
        let lacking = short_list(lacking.map(|node| node.display_name().to_owned()));
        (!lacking.is_empty()).then(|| format!(
            "volume {volume} is on {holder}, and a task of {} on {lacking} gets a new, empty one: to \
             share its files, add the constraint node.hostname=={holder}",
            spec.name,
            holder = holder.display_name()
        ))
    };
    local_mounts(&spec.task_template).filter_map(warn).collect()
}

/// Only a rollback returns to a container that a project has replaced.
fn mark_new_container(state: &State, changes: &mut [Change]) {
    for change in changes {
        if let Change::PutRevision(next) = change
            && let Some(service) = state.service(&next.service)
            && let Some(current) = state.revision(&service.id, service.revision)
            && service.has_lasting_containers()
            && !next.keeps_containers_of(current)
        {
            let labels = &mut next.service_labels;
            labels.insert(NEW_CONTAINER_LABEL.to_owned(), true.to_string());
        }
    }
}

fn accept_revision(state: &State, mut service: Service, mut warnings: Vec<String>) -> Accepted {
    warnings.extend(replication_warnings(state, &service.spec));
    warnings.extend(crate::volumes::unprotected::warnings(state, &service.spec));
    warnings.extend(labels::service_warnings(&service.spec));
    warnings.extend(floating::validate::warning(state, &service.spec));
    warnings.extend(floating::validate::subnet_warning(state, &service.spec));
    warnings.extend(super::ports::unreachable_warning(state, &service));
    warnings.extend(super::socket_view::warning(state, &service.spec));
    warnings.extend(ignored_order_warning(state, &service));
    if state.is_global_nowhere(&service.spec) {
        let name = &service.spec.name;
        warnings.push(format!("no node meets the constraints of global service {name}, so it runs nowhere: check them against `node inspect`"));
    }
    let id = service.id.clone();
    // If a pool is exhausted, the planner allocates the VIP later.
    if let Ok(addresses) = Allocator::new(state).virtual_ips(&service) {
        service.virtual_ips = addresses;
    }
    Accepted {
        changes: state.revise_service(service),
        reply: RequestReply::Service { id, warnings },
    }
}

/// Names the label for `order: start-first` when a service's data first keeps that key from applying.
fn ignored_order_warning(state: &State, service: &Service) -> Option<String> {
    let is_ignored = |service: &Service| {
        let update = service.spec.update_config.as_ref();
        update.is_some_and(|update| update.order == "start-first")
            && crate::volumes::forbids_overlap(state, service)
    };
    (is_ignored(service) && !state.service(&service.id).is_some_and(is_ignored)).then(|| {
        format!(
            "service {} has data, so its old container stops first despite order: \
             start-first. If two containers may use that data at once, give it the label \
             {DATA_OVERLAP_LABEL}=true",
            service.spec.name
        )
    })
}

fn filled_endpoint(spec: &ServiceSpec) -> Option<EndpointSpec> {
    let mut endpoint = spec.endpoint_spec.clone()?;
    if endpoint.mode.is_empty() {
        endpoint.mode = "vip".into();
    }
    for port in &mut endpoint.ports {
        *port = std::mem::take(port).filled_in(&Labels::new());
    }
    Some(endpoint)
}

pub(super) fn update(
    context: &mut Context<'_>,
    name_or_id: &str,
    version: u64,
    mut spec: ServiceSpec,
    rollback: bool,
) -> Outcome {
    let current = context.state.find_service(name_or_id)?;
    check_version(version, current.meta.version)?;
    let mut service = current.clone();
    service.spec = if rollback {
        rollback_spec(context.state, current)?
    } else {
        spec.start_if_forced(&current.spec);
        prepare(context.state, spec, Some(&current.spec))?
    };
    if service.spec.name != current.spec.name {
        return Err(ApiError::not_implemented(
            "renaming services is not supported",
        ));
    }
    if mode_name(&service.spec.mode) != mode_name(&current.spec.mode) {
        return Err(ApiError::not_implemented(
            "service mode change is not allowed",
        ));
    }
    // Clients send back the defaults that `inspect` has filled in. A stack would take that for a change.
    if filled_endpoint(&service.spec) == filled_endpoint(&current.spec) {
        service
            .spec
            .endpoint_spec
            .clone_from(&current.spec.endpoint_spec);
    }
    let kept_mounts = context.state.keep_replicated_mounts(&mut service);
    let moved_mounts = super::mount_sources::check(
        context,
        current,
        &service.spec,
        rollback || context.is_rollback,
    )?;
    let is_rescaled = service.spec.keep_scale(Some(&current.spec));
    let (ports, mut warnings) =
        allocate_ports(context, &service.id, &service.spec, &current.ports)?;
    service.ports = ports;
    if rollback {
        service_history::record_rollback(context, current, &mut service)
    } else {
        warnings.extend(service_history::record_update(
            context,
            current,
            &mut service,
        ))
    }
    warnings.extend(kept_mounts);
    warnings.extend(moved_mounts);
    warnings.extend(volume_warnings(&current.spec, &service.spec));
    let outdated = super::secret::outdated(context.state, &service);
    if is_rescaled {
        let name = &service.spec.name;
        let replicas = service.spec.mode.replicas();
        warnings.push(format!(
            "service {name} has {replicas} replicas: it is autoscaled according to its \
             {AUTOSCALE_PREFIX}* labels"
        ));
    }
    let is_unchanged = service == *current;
    let is_return =
        context.is_rollback || service.update_state().is_some_and(UpdateState::is_rollback);
    let mut accepted = accept_revision(context.state, service, warnings);
    if !is_return {
        mark_new_container(context.state, &mut accepted.changes);
    }
    if is_unchanged {
        accepted.changes.clear();
    }
    accepted.changes.extend(outdated);
    Ok(accepted)
}

/// Returns the previous spec, if it is still valid.
fn rollback_spec(state: &State, service: &Service) -> Result<ServiceSpec, ApiError> {
    let Some(spec) = &service.previous_spec else {
        let message = format!("service {} does not have a previous spec", service.id);
        return Err(ApiError::invalid(message));
    };
    if let Some(missing) = state.missing_reference(&spec.task_template) {
        return Err(ApiError::invalid(format!(
            "cannot roll back service {}: its previous spec uses {missing}, which was removed: create it again, and use `service update`",
            spec.name
        )));
    }
    prepare(state, spec.clone(), Some(spec))
}

/// Warns of replicated volumes that would not do what the spec suggests.
fn replication_warnings(state: &State, spec: &ServiceSpec) -> Vec<String> {
    let warnings = spec
        .task_template
        .container_spec
        .mounts
        .iter()
        .filter_map(|mount| {
            let warning = replication::Options::of(mount)?
                .ok()?
                .failover_warning(state.nodes_managing().count())?;
            Some(format!("volume {}: {warning}", mount.source))
        });
    warnings.collect()
}

/// Warns of volumes whose driver options change, because nodes cannot always apply the change.
fn volume_warnings(before: &ServiceSpec, after: &ServiceSpec) -> Vec<String> {
    let options = |spec: &ServiceSpec| -> BTreeMap<String, Labels> {
        let mounts = spec.task_template.container_spec.mounts.iter();
        let named = mounts.filter(|it| {
            it.kind == "volume" && !it.source.is_empty() && replication::Options::of(it).is_none()
        });
        let pairs = named.map(|mount| {
            let driver = mount.volume_options.clone().and_then(|it| it.driver_config);
            (mount.source.clone(), driver.unwrap_or_default().options)
        });
        pairs.collect()
    };
    let before = options(before);
    let changed = options(after).into_iter().filter_map(|(name, new)| {
        let old = before.get(&name).filter(|old| **old != new)?;
        let outcome = match (old.is_empty(), new.is_empty()) {
            (true, _) => "a node on which it already holds files keeps using those",
            (_, true) => "a node that has it keeps the old options",
            _ => return None,
        };
        Some(format!(
            "the driver options of volume {name} changed, but {outcome}: save its files with `skep volume export` and remove it with `skep --node NODE volume rm {name}`, or give it another name"
        ))
    });
    changed.collect()
}

pub(super) fn remove(context: &mut Context<'_>, name_or_id: &str) -> Outcome {
    let service = context.state.find_service(name_or_id)?;
    let removal = [Change::RemoveService(service.id.clone())].into_iter();
    Ok(Accepted {
        changes: removal
            .chain(super::registry_auth::removal(context.state, &service.id))
            .collect(),
        reply: RequestReply::Done,
    })
}

/// Validates a spec, fills in its replica counts and resolves its networks to ids.
fn prepare(
    state: &State,
    mut spec: ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<ServiceSpec, ApiError> {
    if mode_name(&spec.mode) == "replicated" {
        // Store the count, as dockerd does. Docker's client treats a replicated service without one
        // as an unknown mode.
        let mode = &mut spec.mode.replicated;
        let replicated = mode.get_or_insert(ReplicatedService { replicas: None });
        replicated.replicas.get_or_insert(1);
    }
    // A service that was scaled up is no longer stopped, and a later scale to 0 is no stop.
    if !spec.is_stopped() {
        spec.labels.remove(STOPPED_LABEL);
        spec.labels.remove(RESTORING_LABEL);
        spec.labels.remove(NODE_REMOVED_LABEL);
    }
    if spec.is_stopped() && spec.mode.replicated.is_none() {
        let managers = state.nodes_managing().map(|node| &node.id);
        state.require_upgrade("the stop of a global service or a job", managers)?;
    }
    if let Some(job) = &mut spec.mode.replicated_job {
        job.max_concurrent = Some(job.at_once());
        job.total_completions = Some(job.completions());
    }
    if spec.task_template.networks.is_empty() {
        spec.task_template.networks = std::mem::take(&mut spec.networks);
    }
    super::validate::service(&spec, before)?;
    floating::validate::check_in(state, &spec, before).map_err(ApiError::invalid)?;
    super::secret::check_references(state, &spec.task_template.container_spec)?;
    for attachment in &mut spec.task_template.networks {
        if PREDEFINED_NETWORKS.contains(&attachment.target.as_str()) {
            continue;
        }
        let Ok(network) = state.find_network(&attachment.target) else {
            return Err(not_found("network", &attachment.target));
        };
        if network.spec.ingress {
            let message = "ingress network cannot be used with services directly";
            return Err(ApiError::invalid(message));
        }
        check_addresses(
            state,
            attachment,
            network,
            &spec.mode,
            spec.update_config.as_ref(),
        )?;
        super::macvlan::check_attachment(&network.spec, attachment)?;
        let update = spec.update_config.as_ref();
        super::macvlan::check_mac_address(&network.spec, attachment, &spec.mode, update)?;
        attachment.target = network.id.0.clone();
    }
    let mut ports = spec.endpoint_spec.iter().flat_map(|it| &it.ports);
    let has_ingress = state.networks().any(|network| network.spec.ingress);
    if !has_ingress && ports.any(PortConfig::is_ingress) {
        let message = "service needs ingress network, but no ingress network is present";
        return Err(ApiError::invalid(message));
    }
    Ok(spec)
}

/// Validates a fixed address, which only one task can hold at a time.
fn check_addresses(
    state: &State,
    attachment: &NetworkAttachmentConfig,
    network: &Network,
    mode: &ServiceMode,
    update: Option<&UpdateConfig>,
) -> Result<(), ApiError> {
    let Some(text) = attachment.driver_opts.get(ADDRESS_OPTION) else {
        return Ok(());
    };
    if mode.is_global() || mode.replicas() > 1 {
        return Err(ApiError::invalid(format!(
            "{ADDRESS_OPTION}={text}: a fixed address is for a service of one replica, and several tasks cannot share it"
        )));
    }
    if update.is_some_and(|update| update.order == "start-first") {
        return Err(ApiError::invalid(format!(
            "{ADDRESS_OPTION}={text}: with update order start-first two tasks would need the address at once; use stop-first"
        )));
    }
    for text in text.split(',') {
        let Ok(ip) = text.trim().parse() else {
            let message = format!("{ADDRESS_OPTION}={text}: invalid address");
            return Err(ApiError::invalid(message));
        };
        allocator::check_requested_ip(network, ip)?;
        let is_match = |it: &Address| it.network == network.id && it.ip == ip;
        if let Some(owner) = state
            .services()
            .find(|it| it.virtual_ips.iter().any(is_match))
        {
            return Err(ApiError::invalid(format!(
                "{ADDRESS_OPTION}={ip}: that is the virtual address of service {}: choose another, best outside of the network's --ip-range",
                owner.spec.name
            )));
        }
    }
    Ok(())
}

/// Allocates a service's published ports, and returns them with any warnings. `before` are its
/// current ports, which are kept where possible.
fn allocate_ports(
    context: &Context<'_>,
    id: &ServiceId,
    spec: &ServiceSpec,
    before: &[PortConfig],
) -> Result<(Vec<PortConfig>, Vec<String>), ApiError> {
    let Some(endpoint) = &spec.endpoint_spec else {
        return Ok((Vec::new(), Vec::new()));
    };
    let requested: Vec<PortConfig> = endpoint
        .ports
        .iter()
        .map(|port| port.clone().filled_in(&spec.labels))
        .collect();
    let mut others = OtherPorts::new(context.state, id);
    for port in requested.iter().filter(|port| port.published_port != 0) {
        for (taken, owner) in others.by_number(port.published_port) {
            if spec.holds_its_ports() && owner.spec.holds_its_ports() {
                check_conflict(port, taken, owner)?;
            }
        }
    }
    let listeners = if requested.is_empty() {
        Vec::new()
    } else {
        host_listeners(context)
    };
    let mut free = FreePorts::new(others, &requested, before, &listeners);
    let mut ports = Vec::new();
    let mut warnings = Vec::new();
    for mut port in requested {
        if port.published_port == 0 && port.is_ingress() {
            port.published_port = free.choose(&port)?;
        }
        warnings.extend(check_listeners(&listeners, &port, before)?);
        ports.push(port);
    }
    Ok((ports, warnings))
}

fn check_conflict(port: &PortConfig, taken: &PortConfig, owner: &Service) -> Result<(), ApiError> {
    let number = taken.published_port;
    if !port.collides(taken) {
        return Ok(());
    }
    let name = &owner.spec.name;
    let how = match (port.is_ingress(), taken.is_ingress()) {
        (_, true) => "as an ingress port",
        (true, false) => "as a host-published port",
        // Two host-mode ports conflict only on the same node, which the scheduler prevents.
        (false, false) => return Ok(()),
    };
    Err(ApiError::invalid(format!(
        "port '{number}' is already in use by service '{name}' ({}) {how}",
        owner.id
    )))
}

/// Returns the hostname and host process ports of each node that is not down.
fn host_listeners<'a>(context: &Context<'a>) -> Vec<(&'a str, Vec<Listener>)> {
    let state = context.state;
    let liveness = context.liveness;
    let own_id = context.node;
    let mut listeners = (context.listeners)();
    let nodes = state.nodes();
    let nodes = nodes.filter(|node| node.id == *own_id || !liveness.is_down(&node.id));
    nodes
        .map(|node| {
            let listeners = listeners.remove(&node.id).unwrap_or_default();
            (node.description.hostname.as_str(), listeners)
        })
        .collect()
}

fn uses_port(port: &PortConfig, listener: &Listener) -> bool {
    port.published_port == u32::from(listener.port) && port.protocol() == listener.protocol
}

/// Returns warnings for the nodes that cannot publish `port` because a host process uses it.
/// Rejects the port if that is every node, unless the service already publishes it.
fn check_listeners(
    nodes: &[(&str, Vec<Listener>)],
    port: &PortConfig,
    before: &[PortConfig],
) -> Result<Vec<String>, ApiError> {
    if !port.host_ip.is_empty() {
        // The processes may be bound to other addresses.
        return Ok(Vec::new());
    }
    let taken = nodes.iter().filter_map(|(hostname, listeners)| {
        let mut listeners = listeners.iter();
        let holder = listeners.find(|listener| uses_port(port, listener))?;
        Some((*hostname, holder))
    });
    let taken: Vec<(&str, &Listener)> = taken.collect();
    let Some((hostname, holder)) = taken.first() else {
        return Ok(Vec::new());
    };
    let name = format!("port {}/{}", holder.port, holder.protocol);
    if taken.len() == nodes.len() && !before.iter().any(|port| uses_port(port, holder)) {
        let by_process = match holder.process.as_str() {
            "" => String::new(),
            process => format!(" by {process}"),
        };
        let others = match nodes.len() {
            1 => "",
            _ => ", and so on every other node that is up",
        };
        return Err(ApiError::invalid(format!(
            "{name} is already in use on node {hostname}{by_process}{others}: choose another port, \
             or publish at one interface or address with the label {PUBLISH_LABEL}{}=eth0",
            holder.port
        )));
    }
    let named = taken
        .iter()
        .take(LISTED_NODES_MAX)
        .map(|(hostname, holder)| {
            let process = match holder.process.as_str() {
                "" => "the node itself",
                process => process,
            };
            format!("{name} is not published on node {hostname}: {process} has it")
        });
    let more = taken.len().saturating_sub(LISTED_NODES_MAX);
    let more = (more > 0).then(|| {
        let all = nodes.len();
        format!("{name} is not published on {more} more of {all} nodes")
    });
    Ok(named.chain(more).collect())
}

fn mode_name(mode: &ServiceMode) -> &'static str {
    match mode {
        mode if mode.global.is_some() => "global",
        mode if mode.replicated_job.is_some() => "replicated-job",
        mode if mode.global_job.is_some() => "global-job",
        _ => "replicated",
    }
}

/// Returns the spec with Docker's defaults filled in, for `insertDefaults=true`.
pub fn insert_defaults(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    let container = &mut spec.task_template.container_spec;
    container.stop_grace_period.get_or_insert(10 * SECOND);
    container.dns_config.get_or_insert_default();
    let resources = spec.task_template.resources.get_or_insert_default();
    resources.limits.get_or_insert_default();
    resources.reservations.get_or_insert_default();
    let policy = spec.task_template.restart_policy.get_or_insert_default();
    policy.condition.get_or_insert(RestartCondition::Any);
    policy.delay.get_or_insert(5 * SECOND);
    policy.max_attempts.get_or_insert(0);
    spec.task_template.placement.get_or_insert_default();
    let default = UpdateConfig {
        parallelism: 1,
        ..UpdateConfig::default()
    };
    for config in [&mut spec.update_config, &mut spec.rollback_config] {
        let config = config.get_or_insert_with(|| default.clone());
        for (field, value) in [
            (&mut config.failure_action, "pause"),
            (&mut config.order, "stop-first"),
        ] {
            if field.is_empty() {
                *field = value.into();
            }
        }
        if config.monitor == 0 {
            config.monitor = 5 * SECOND;
        }
    }
    if spec.mode == ServiceMode::default() {
        spec.mode.replicated = Some(ReplicatedService::default());
    }
    if let Some(replicated) = &mut spec.mode.replicated {
        replicated.replicas.get_or_insert(1);
    }
    let endpoint = spec.endpoint_spec.get_or_insert_default();
    if endpoint.mode.is_empty() {
        endpoint.mode = "vip".into();
    }
    spec
}
