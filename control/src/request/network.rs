//! Creates and removes cluster networks. Subnets and gateways are allocated at creation.

use super::*;
use crate::ipam::allocator;
use skep_model::subnet::Subnet;
use std::net::SocketAddr;

const MACVLAN: &str = "macvlan";

/// Creates the ingress network, with a subnet outside the nodes' `lans`.
pub(super) fn ingress(
    cluster: &Cluster,
    lans: &[Subnet],
    random: &mut Random,
) -> Result<Network, ApiError> {
    let mut spec = NetworkSpec {
        name: "ingress".into(),
        ingress: true,
        ..NetworkSpec::default()
    };
    let empty = State::default();
    complete(&empty, cluster, lans, &mut spec, random)?;
    let vni = allocator::next_vni(&empty);
    Ok(Network {
        id: random.id().into(),
        meta: Meta::default(),
        spec,
        vni,
    })
}

pub(super) fn create(context: &mut Context<'_>, mut spec: NetworkSpec) -> Outcome {
    let Some(cluster) = context.state.cluster() else {
        return Err(ApiError::unavailable(skep_model::error::NOT_A_MANAGER));
    };
    super::validate::free_name(&spec.name)?;
    if context.state.network_named(&spec.name).is_some() {
        let message = format!("network with name {} already exists", spec.name);
        return Err(ApiError::conflict(message));
    }
    if spec.ingress && context.state.networks().any(|other| other.spec.ingress) {
        let message = "ingress network is already present";
        return Err(ApiError::conflict(message));
    }
    check_driver(&spec)?;
    check_mtu(&spec.options)?;
    let lans = lans(context);
    complete(context.state, cluster, &lans, &mut spec, context.random)?;
    let vni = match spec.driver.as_str() {
        "overlay" => choose_vni(context.state, &spec)?,
        _ => 0,
    };
    let id = NetworkId::from(context.random.id());
    let network = Network {
        id: id.clone(),
        meta: Meta::default(),
        spec,
        vni,
    };
    Ok(Accepted {
        changes: vec![Change::PutNetwork(Box::new(network))],
        reply: RequestReply::Network(id),
    })
}

/// Validates what in a new network's spec does not depend on the swarm.
pub(crate) fn check_network(spec: &NetworkSpec) -> Result<(), ApiError> {
    super::validate::free_name(&spec.name)?;
    if ["bridge", "host", "none"].contains(&spec.name.as_str()) {
        let message = "every node has a network of that name: declare it as external";
        return Err(ApiError::invalid(message));
    }
    check_driver(spec)?;
    check_mtu(&spec.options)
}

/// Runs Docker's checks on a network's MTU option. Also used for node-local networks.
///
/// # Errors
/// The value is not a number, or is outside the range that IP allows.
pub fn check_mtu(options: &Labels) -> Result<(), ApiError> {
    let Some(mtu) = options.get(MTU_OPTION) else {
        return Ok(());
    };
    match mtu.parse::<i64>() {
        // RFC 791: the minimum is a header with all options plus eight bytes.
        Ok(0 | 68..=65535) => Ok(()),
        Ok(_) => Err(ApiError::invalid(format!("invalid MTU number: {mtu}"))),
        Err(_) => Err(ApiError::invalid(format!(
            "failed to parse {MTU_OPTION} value: {mtu} (strconv.Atoi: parsing \"{mtu}\": invalid syntax)"
        ))),
    }
}

/// Returns the assumed LANs of all node and data path addresses.
fn lans(context: &Context<'_>) -> Vec<Subnet> {
    let addrs = context.state.nodes().map(|node| &node.addr);
    let addrs = addrs.filter_map(|addr| addr.parse::<SocketAddr>().ok());
    let data_paths = (context.data_paths)();
    super::ipam::lans(addrs.map(|addr| addr.ip()).chain(data_paths))
}

/// Accepts only overlay without `--config-from`, or macvlan with it or with settings of its own.
fn check_driver(spec: &NetworkSpec) -> Result<(), ApiError> {
    let message = match (spec.driver.as_str(), spec.settings_of()) {
        ("" | "overlay", None) | (MACVLAN, Some(_)) => return Ok(()),
        ("" | "overlay", Some(_)) => {
            "an overlay network is the same on every node: give it its settings, and no --config-from".to_owned()
        }
        (MACVLAN, None) => match super::macvlan::check_settings(spec) {
            Ok(()) => return Ok(()),
            Err((key, problem)) => format!(
                "{key} {problem}. For settings that differ between nodes, use \"network create --config-only\" on each, and --config-from"
            ),
        },
        (driver, _) => format!(
            "network driver {driver} is not supported for a network of the swarm: use overlay or macvlan"
        ),
    };
    Err(ApiError::invalid(message))
}

pub(super) fn remove(context: &mut Context<'_>, name_or_id: &str) -> Outcome {
    let network = context.state.find_network(name_or_id)?;
    let id = network.id.as_str();
    // Tasks that are shutting down do not count, so that a stack can be removed in one pass.
    let users: Vec<&str> = context
        .state
        .services()
        .filter(|service| uses(&service.spec, id))
        .map(|service| service.spec.name.as_str())
        .collect();
    if !users.is_empty() {
        let noun = service_noun(users.len());
        let users = users.join(", ");
        let message = format!("network {id} is in use by {noun} {users}");
        return Err(ApiError::invalid(message));
    }
    let mut services = context.state.services();
    if network.spec.ingress
        && let Some(service) = services.find(|service| publishes_by_ingress(service))
    {
        let id = &service.id;
        let message =
            format!("ingress network cannot be removed because service {id} depends on it");
        return Err(ApiError::invalid(message));
    }
    let mut attached = context.state.attachments();
    if let Some(attachment) = attached.find(|it| it.network == network.id) {
        let container = &attachment.container;
        let node = &attachment.node;
        let message = format!("network {id} is in use by container {container} of node {node}");
        return Err(ApiError::invalid(message));
    }
    let is_ingress = network.spec.ingress;
    let mut changes = vec![Change::RemoveNetwork(network.id.clone())];
    if is_ingress {
        changes.extend(replace_tasks_on_ingress(context)?);
    }
    Ok(Accepted {
        changes,
        reply: RequestReply::Done,
    })
}

/// A task stays on the ingress network when its service gives up its last port. It would keep that
/// network's bridge and subnet from the next one, and never join that.
fn replace_tasks_on_ingress(context: &mut Context<'_>) -> Result<Vec<Change>, ApiError> {
    let state = context.state;
    let mut changes = Vec::new();
    for service in state.services().filter(|service| service.job.is_none()) {
        let tasks = state.assignments_of(&service.id);
        let numbers = tasks
            .filter(|task| task.is_live())
            .map(|task| task.revision);
        let mut ports = numbers
            .chain([service.revision])
            .filter_map(|number| state.revision(&service.id, number))
            .flat_map(|revision| &revision.ports);
        if !ports.any(PortConfig::is_ingress) {
            continue;
        }
        let mut spec = Box::new(service.spec.clone());
        spec.task_template.force_update = spec.task_template.force_update.wrapping_add(1);
        let update = Request::ServiceUpdate {
            service: service.id.to_string(),
            version: service.meta.version.index,
            spec,
            rollback: false,
        };
        changes.extend(dispatch(context, update)?.changes);
    }
    Ok(changes)
}

fn service_noun(count: usize) -> &'static str {
    if count == 1 { "service" } else { "services" }
}

fn uses(spec: &ServiceSpec, network: &str) -> bool {
    let task_networks = spec.task_template.networks.iter();
    task_networks
        .chain(&spec.networks)
        .any(|attachment| attachment.target == network)
}

fn publishes_by_ingress(service: &Service) -> bool {
    service.ports.iter().any(PortConfig::is_ingress)
}

/// Fills in defaults and allocates subnets.
fn complete(
    state: &State,
    cluster: &Cluster,
    lans: &[Subnet],
    spec: &mut NetworkSpec,
    random: &mut Random,
) -> Result<(), ApiError> {
    spec.scope = "swarm".into();
    if spec.driver.is_empty() {
        spec.driver = "overlay".into();
    }
    if spec.enable_ipv4 == Some(false) {
        return Err(ApiError::invalid(
            "IPv4 cannot be disabled in a Swarm scoped network",
        ));
    }
    spec.enable_ipv4 = Some(true);
    spec.enable_ipv6.get_or_insert(false);
    if spec.settings_of().is_some() {
        // Each node configures its own addresses for it.
        return Ok(());
    }
    super::ipam::allocate(state, cluster, lans, spec, random)
}

/// Returns the VNI of a new overlay: the requested one, or the next free one.
fn choose_vni(state: &State, spec: &NetworkSpec) -> Result<u32, ApiError> {
    let Some(requested) = spec.options.get(VNI_OPTION) else {
        return Ok(allocator::next_vni(state));
    };
    let Some(vni) = requested
        .trim()
        .parse()
        .ok()
        .filter(|vni| allocator::is_valid_vni(*vni))
    else {
        let message =
            format!("invalid vxlan id value {requested:?} passed: one number from 1 to 16777215");
        return Err(ApiError::invalid(message));
    };
    match state.network_with_vni(vni) {
        None => Ok(vni),
        Some(other) => {
            let name = &other.spec.name;
            let message = format!("vxlan id {vni} is already used by network {name}");
            Err(ApiError::invalid(message))
        }
    }
}
