//! Creating, changing and removing services.

use super::ports::{FreePorts, OtherPorts};
use super::*;
use crate::allocate::{self, Allocator};
use crate::calendar::is_scheduled;
use crate::state::not_found;

/// Maximum number of nodes named in the warnings about a port that host processes use.
const NAMED_MAX: usize = 3;

/// Node-local networks that a service may use.
const PREDEFINED: [&str; 3] = ["host", "bridge", "none"];

pub(super) fn create(context: &mut Context<'_>, mut spec: ServiceSpec) -> Outcome {
    if spec.name.is_empty() {
        spec.name = names::made_up(context.random);
    }
    let mut spec = prepare(context.state, spec, None)?;
    spec.keep_scale(None);
    if context.state.service_named(&spec.name).is_some() {
        return Err(Refusal::conflict(format!(
            "name conflicts with an existing object: service {} already exists",
            spec.name
        )));
    }
    let id = ServiceId::from(context.random.id());
    let (ports, warnings) = publish(context, &id, &spec, &[])?;
    let service = Service {
        id,
        ports,
        job: spec.mode.is_job().then(|| JobStatus {
            last_execution: match is_scheduled(&spec.labels) {
                true => WallTime::NEVER,
                false => context.wall,
            },
            ..JobStatus::default()
        }),
        spec,
        ..Service::default()
    };
    Ok(revised(context.state, service, warnings))
}

fn revised(state: &State, mut service: Service, mut warnings: Vec<String>) -> Accepted {
    warnings.extend(check::unheeded(&service.spec.labels));
    warnings.extend(ports::unreachable(state, &service));
    let id = service.id.clone();
    // If a pool is exhausted, the planner allocates the VIP later.
    if let Ok(addresses) = Allocator::new(state).virtual_ips(&service) {
        service.virtual_ips = addresses;
    }
    Accepted {
        changes: state.revised(service),
        answer: Answer::Service { id, warnings },
    }
}

pub(super) fn update(
    context: &mut Context<'_>,
    argument: &str,
    version: u64,
    spec: ServiceSpec,
    rollback: bool,
) -> Outcome {
    let current = context.state.find_service(argument)?;
    check_version(version, current.meta.version)?;
    let mut service = current.clone();
    let previous = service.spec.clone();
    if rollback {
        let Some(before) = service.previous_spec.take() else {
            let message = format!("service {} does not have a previous spec", current.id);
            return Err(Refusal::invalid(message));
        };
        service.spec = before;
        service.update_status = Some(UpdateStatus {
            state: UpdateState::RollbackStarted,
            started_at: context.wall,
            completed_at: WallTime::NEVER,
            message: "manually requested rollback".into(),
            born: 0,
        });
    } else {
        let spec = prepare(context.state, spec, Some(&previous))?;
        if spec.name != previous.name {
            let message = "renaming services is not supported";
            return Err(Refusal::not_implemented(message));
        }
        if kind(&spec.mode) != kind(&previous.mode) {
            let message = "service mode change is not allowed";
            return Err(Refusal::not_implemented(message));
        }
        service.spec = spec;
        service.update_status = None;
    }
    service.previous_spec = Some(previous);
    let keeps_scale = service.spec.keep_scale(Some(&current.spec));
    run_again(&mut service, current, context.wall);
    let (ports, mut warnings) = publish(context, &service.id, &service.spec, &current.ports)?;
    service.ports = ports;
    warnings.extend(changed_volumes(&current.spec, &service.spec));
    let outdated = file::outdated(context.state, &service);
    if keeps_scale {
        let (name, replicas) = (&service.spec.name, service.spec.mode.replicas());
        warnings.push(format!(
            "service {name} has {replicas} replicas: it is autoscaled according to its \
             {AUTOSCALE_PREFIX}* labels"
        ));
    }
    let mut accepted = revised(context.state, service, warnings);
    accepted.changes.extend(outdated);
    Ok(accepted)
}

/// Warns of volumes whose driver options change, because nodes cannot always apply the change.
fn changed_volumes(before: &ServiceSpec, after: &ServiceSpec) -> Vec<String> {
    let options = |spec: &ServiceSpec| -> BTreeMap<String, Labels> {
        let mounts = spec.task_template.container_spec.mounts.iter();
        let named = mounts.filter(|of| of.kind == "volume" && !of.source.is_empty());
        let pairs = named.map(|mount| {
            let driver = mount.volume_options.clone().and_then(|of| of.driver_config);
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
            "the driver options of volume {name} changed, but {outcome}: remove the volume there, or give it another name"
        ))
    });
    changed.collect()
}

/// Starts a new run of an updated job. A scheduled job runs only on a forced update, not on a
/// redeploy.
fn run_again(service: &mut Service, before: &Service, wall: WallTime) {
    let Some(job) = &mut service.job else {
        return;
    };
    service.update_status = None;
    let (now, then) = (&service.spec, &before.spec);
    let is_forced = now.task_template.force_update != then.task_template.force_update;
    if is_forced || !is_scheduled(&now.labels) {
        job.job_iteration.index += 1;
        job.last_execution = wall;
    } else if now != then {
        job.last_execution = WallTime::NEVER;
    }
}

pub(super) fn remove(context: &mut Context<'_>, argument: &str) -> Outcome {
    let service = context.state.find_service(argument)?;
    let gone = [Change::RemoveService(service.id.clone())].into_iter();
    Ok(Accepted {
        changes: gone
            .chain(login::forgotten(context.state, &service.id))
            .collect(),
        answer: Answer::Done,
    })
}

/// Validates a spec, fills in its replica counts and resolves its networks to ids.
fn prepare(
    state: &State,
    mut spec: ServiceSpec,
    before: Option<&ServiceSpec>,
) -> Result<ServiceSpec, Refusal> {
    if kind(&spec.mode) == "replicated" {
        // Store the count, as dockerd does. Docker's client treats a replicated service without one
        // as an unknown mode.
        let mode = &mut spec.mode.replicated;
        let replicated = mode.get_or_insert(ReplicatedService { replicas: None });
        replicated.replicas.get_or_insert(1);
    }
    if let Some(job) = &mut spec.mode.replicated_job {
        job.max_concurrent = Some(job.at_once());
        job.total_completions = Some(job.completions());
    }
    if spec.task_template.networks.is_empty() {
        spec.task_template.networks = std::mem::take(&mut spec.networks);
    }
    check::service(&spec, before)?;
    file::check_named(state, &spec.task_template.container_spec)?;
    for attachment in &mut spec.task_template.networks {
        if PREDEFINED.contains(&attachment.target.as_str()) {
            continue;
        }
        let Ok(network) = state.find_network(&attachment.target) else {
            return Err(not_found("network", &attachment.target));
        };
        if network.spec.ingress {
            let message = "ingress network cannot be used with services directly";
            return Err(Refusal::invalid(message));
        }
        check_addresses(
            state,
            attachment,
            network,
            &spec.mode,
            spec.update_config.as_ref(),
        )?;
        attachment.target = network.id.0.clone();
    }
    let mut ports = spec.endpoint_spec.iter().flat_map(|of| &of.ports);
    let has_ingress = state.networks().any(|network| network.spec.ingress);
    if !has_ingress && ports.any(PortConfig::is_ingress) {
        let message = "service needs ingress network, but no ingress network is present";
        return Err(Refusal::invalid(message));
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
) -> Result<(), Refusal> {
    let Some(text) = attachment.driver_opts.get(ADDRESS_OPTION) else {
        return Ok(());
    };
    if mode.is_global() || mode.replicas() > 1 {
        return Err(Refusal::invalid(format!(
            "{ADDRESS_OPTION}={text}: a fixed address is for a service of one replica, and several tasks cannot share it"
        )));
    }
    if update.is_some_and(|update| update.order == "start-first") {
        return Err(Refusal::invalid(format!(
            "{ADDRESS_OPTION}={text}: with update order start-first two tasks would need the address at once; use stop-first"
        )));
    }
    for text in text.split(',') {
        let Ok(ip) = text.trim().parse() else {
            let message = format!("{ADDRESS_OPTION}={text}: invalid address");
            return Err(Refusal::invalid(message));
        };
        allocate::check_choice(network, ip)?;
        let is_it = |of: &Address| of.network == network.id && of.ip == ip;
        if let Some(owner) = state.services().find(|of| of.virtual_ips.iter().any(is_it)) {
            return Err(Refusal::invalid(format!(
                "{ADDRESS_OPTION}={ip}: that is the virtual address of service {}: choose another, best outside of the network's --ip-range",
                owner.spec.name
            )));
        }
    }
    Ok(())
}

/// Allocates a service's published ports, and returns them with any warnings. `before` are its
/// current ports, which are kept where possible.
fn publish(
    context: &Context<'_>,
    id: &ServiceId,
    spec: &ServiceSpec,
    before: &[PortConfig],
) -> Result<(Vec<PortConfig>, Vec<String>), Refusal> {
    let Some(endpoint) = &spec.endpoint_spec else {
        return Ok((Vec::new(), Vec::new()));
    };
    let wanted: Vec<PortConfig> = endpoint
        .ports
        .iter()
        .map(|port| port.clone().filled_in(&spec.labels))
        .collect();
    let mut others = OtherPorts::new(context.state, id);
    for port in wanted.iter().filter(|port| port.published_port != 0) {
        for (taken, by) in others.at(port.published_port) {
            check_conflict(port, taken, by)?;
        }
    }
    let processes = match wanted.is_empty() {
        true => Vec::new(),
        false => processes(context),
    };
    let mut free = FreePorts::new(others, &wanted, before, &processes);
    let (mut ports, mut warnings) = (Vec::new(), Vec::new());
    for mut port in wanted {
        if port.published_port == 0 && port.is_ingress() {
            port.published_port = free.choose(&port)?;
        }
        warnings.extend(check_processes(&processes, &port, before)?);
        ports.push(port);
    }
    Ok((ports, warnings))
}

fn check_conflict(port: &PortConfig, taken: &PortConfig, by: &Service) -> Result<(), Refusal> {
    let number = taken.published_port;
    if !port.collides(taken) {
        return Ok(());
    }
    let name = &by.spec.name;
    let how = match (port.is_ingress(), taken.is_ingress()) {
        (_, true) => "as an ingress port",
        (true, false) => "as a host-published port",
        // Two host-mode ports conflict only on the same node, which the scheduler prevents.
        (false, false) => return Ok(()),
    };
    Err(Refusal::invalid(format!(
        "port '{number}' is already in use by service '{name}' ({}) {how}",
        by.id
    )))
}

/// Returns the hostname and host process ports of each node that is not down.
fn processes<'a>(context: &Context<'a>) -> Vec<(&'a str, Vec<Listener>)> {
    let (state, reach, own) = (context.state, context.reach, context.node);
    let mut listeners = (context.listeners)();
    let nodes = state.nodes();
    let nodes = nodes.filter(|node| node.id == *own || !reach.is_down(&node.id));
    nodes
        .map(|node| {
            let listeners = listeners.remove(&node.id).unwrap_or_default();
            (node.description.hostname.as_str(), listeners)
        })
        .collect()
}

fn is_at(port: &PortConfig, listener: &Listener) -> bool {
    port.published_port == u32::from(listener.port) && port.protocol() == listener.protocol
}

/// Returns warnings for the nodes that cannot publish `port` because a host process uses it.
/// Rejects the port if that is every node, unless the service already publishes it.
fn check_processes(
    nodes: &[(&str, Vec<Listener>)],
    port: &PortConfig,
    before: &[PortConfig],
) -> Result<Vec<String>, Refusal> {
    if !port.host_ip.is_empty() {
        // The processes may be bound to other addresses.
        return Ok(Vec::new());
    }
    let taken = nodes.iter().filter_map(|(hostname, listeners)| {
        let mut listeners = listeners.iter();
        let by = listeners.find(|listener| is_at(port, listener))?;
        Some((*hostname, by))
    });
    let taken: Vec<(&str, &Listener)> = taken.collect();
    let Some((hostname, by)) = taken.first() else {
        return Ok(Vec::new());
    };
    let name = format!("port {}/{}", by.port, by.protocol);
    if taken.len() == nodes.len() && !before.iter().any(|port| is_at(port, by)) {
        let whose = match by.process.as_str() {
            "" => String::new(),
            process => format!(" by {process}"),
        };
        let others = match nodes.len() {
            1 => "",
            _ => ", and so on every other node that is up",
        };
        return Err(Refusal::invalid(format!(
            "{name} is already in use on node {hostname}{whose}{others}: choose another port, \
             or publish at one interface or address with the label {PUBLISH_LABEL}{}=eth0",
            by.port
        )));
    }
    let named = taken.iter().take(NAMED_MAX).map(|(hostname, by)| {
        let process = match by.process.as_str() {
            "" => "the node itself",
            process => process,
        };
        format!("{name} is not published on node {hostname}: {process} has it")
    });
    let more = taken.len().saturating_sub(NAMED_MAX);
    let more = (more > 0).then(|| {
        let all = nodes.len();
        format!("{name} is not published on {more} more of {all} nodes")
    });
    Ok(named.chain(more).collect())
}

fn kind(mode: &ServiceMode) -> &'static str {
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
    spec.task_template.resources.get_or_insert_default();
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
        for (field, word) in [
            (&mut config.failure_action, "pause"),
            (&mut config.order, "stop-first"),
        ] {
            if field.is_empty() {
                *field = word.into();
            }
        }
        if config.monitor == 0 {
            config.monitor = 5 * SECOND;
        }
    }
    let endpoint = spec.endpoint_spec.get_or_insert_default();
    if endpoint.mode.is_empty() {
        endpoint.mode = "vip".into();
    }
    spec
}
