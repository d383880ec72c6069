//! Attaches this node's standalone containers to swarm networks. The leader allocates their
//! addresses, which are released when the container is removed.
//!
//! Invariant: a container is created before its address is requested. Addresses of containers that
//! do not exist on this node are eventually released.

use super::lookup::{all_networks, find_network};
use crate::http::query::percent_encode;
use crate::http::request::Call;
use crate::http::response::{Reply, created, no_content};
use crate::http::router::{RouteTarget, Router};
use crate::proxy;
use hyper::Method;
use skep_backend::{ContainerLifecycle, Containers, Networks, Peers, RemoveOptions, SwarmRequests};
use skep_base::error::{Error, Kind, Result};
use skep_control::engine::{Request, RequestReply};
use skep_control::request::AttachRequest;
use skep_model::{
    Address, ContainerCreate, ContainerId, EndpointSettings, Network, NetworkId, NodeId,
};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Route for node-to-node requests.
const ATTACHMENTS_PATH: &str = "/skep/v1/attachments";
/// How long to wait for a network just created on another node to become known here.
const NETWORK_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Poll interval while waiting for that network.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A swarm network and the endpoint settings requested for it.
pub(super) type EndpointRequest = (Network, EndpointSettings);

pub(crate) fn routes<B: SwarmRequests>(router: &mut Router<B>) {
    // For other nodes, on behalf of their containers.
    router.with_target(RouteTarget::Leader, |router| {
        router.post(ATTACHMENTS_PATH, |mut call: Call<B>| async move {
            let attach: AttachRequest = call.json().await?;
            check_owner(call.peer.as_ref(), &attach.node)?;
            Ok(created(&attach_local(&call.node, attach).await?))
        });
        router.delete("/skep/v1/attachments/{id}", detach);
    });
}

async fn detach<B: SwarmRequests>(call: Call<B>) -> Result<Reply> {
    let network = call.query.text("network").to_owned();
    let network = Some(network).filter(|network| !network.is_empty());
    let container = ContainerId::from(call.param("id"));
    let id = container.clone();
    let owner = call.node.view(move |view| {
        let mut attached = view.state().attachments();
        let attachment = attached.find(|attachment| attachment.container == id);
        attachment.map(|attachment| attachment.node.clone())
    });
    if let Some(owner) = owner.await {
        check_owner(call.peer.as_ref(), &owner)?;
    }
    detach_local(&call.node, container, network).await?;
    Ok(no_content())
}

/// Rejects a peer's request for another node's container. Otherwise a compromised node could
/// allocate or release any container's addresses.
fn check_owner(peer: Option<&NodeId>, owner: &NodeId) -> Result<()> {
    match peer {
        Some(peer) if peer != owner => Err(Error::forbidden(format!(
            "node {peer} sent a request for a container of node {owner}: only that node may send it"
        ))),
        _ => Ok(()),
    }
}

async fn attach_local<B: SwarmRequests>(node: &B, attach: AttachRequest) -> Result<Vec<Address>> {
    match node.request(Request::Attach(Box::new(attach))).await? {
        RequestReply::Attached(addresses) => Ok(addresses),
        other => Err(Error::internal(format!(
            "unexpected response to a network attach request: {other:?}"
        ))),
    }
}

async fn detach_local<B: SwarmRequests>(
    node: &B,
    container: ContainerId,
    network: Option<String>,
) -> Result<()> {
    node.request(Request::Detach { container, network }).await?;
    Ok(())
}

/// Removes the swarm networks from a create request and returns them. Addresses are allocated by
/// container ID, so the container joins these networks after creation.
///
/// # Errors
/// One of the networks is not attachable.
pub(crate) async fn take_swarm_networks<B: Networks + Peers>(
    node: &B,
    create: &mut ContainerCreate,
) -> Result<Vec<EndpointRequest>> {
    let endpoints = &mut create.networking.endpoints_config;
    let mode = create.host.network_mode.as_str();
    let names: BTreeSet<String> = endpoints
        .keys()
        .map(String::as_str)
        .chain([mode])
        .filter(|name| !matches!(*name, "" | "default" | "bridge" | "host" | "none"))
        .filter(|name| !name.starts_with("container:"))
        .map(str::to_owned)
        .collect();
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let networks = all_networks(node).await;
    let mut requests: Vec<EndpointRequest> = Vec::new();
    for name in names {
        // Container creation reports unknown networks.
        let Ok(found) = find_network(networks.clone(), &name, "") else {
            continue;
        };
        if found.network.spec.scope == "swarm" {
            check_attachable(&found.network)?;
        }
        if !found.network.is_overlay() {
            continue;
        }
        let settings = endpoints.remove(&name).unwrap_or_default();
        match requests
            .iter_mut()
            .find(|(network, _)| network.id == found.network.id)
        {
            // The network was given both by name and by ID.
            Some((_, request)) if *request == EndpointSettings::default() => *request = settings,
            Some(_) => {}
            None => requests.push((found.network, settings)),
        }
    }
    Ok(requests)
}

fn check_attachable(network: &Network) -> Result<()> {
    let name = &network.spec.name;
    if network.spec.attachable {
        Ok(())
    } else {
        Err(Error::forbidden(format!(
            "Could not attach to network {name}: rpc error: code = PermissionDenied desc = network {name} not manually attachable"
        )))
    }
}

/// Connects a new container to the withheld networks. Removes the container on failure.
///
/// # Errors
/// The leader has no free address or is unreachable.
pub(crate) async fn connect_all<B: ContainerLifecycle + Networks + Peers + SwarmRequests>(
    node: &B,
    container: &ContainerId,
    requests: Vec<EndpointRequest>,
) -> Result<()> {
    for request in requests {
        if let Err(error) = connect(node, container, request).await {
            let options = RemoveOptions {
                force: true,
                volumes: true,
            };
            if let Err(e) = node.container_remove(container.as_str(), options).await {
                log::warn!("failed to remove container {container}, which joined no network: {e}");
            }
            release_addresses(node, container, None).await;
            return Err(error);
        }
    }
    Ok(())
}

/// Connects a container to a swarm network.
///
/// # Errors
/// The network is not attachable, the leader has no free address or is unreachable, or the local
/// connect fails.
pub(super) async fn connect<B: Networks + Peers + SwarmRequests>(
    node: &B,
    container: &ContainerId,
    (network, mut settings): EndpointRequest,
) -> Result<()> {
    check_attachable(&network)?;
    let ipam = settings.ipam_config.clone().unwrap_or_default();
    let requested = [&ipam.ipv4_address, &ipam.ipv6_address];
    let requested = requested.into_iter().filter(|ip| !ip.is_empty());
    let requested = requested.map(|ip| {
        let invalid = |_| Error::invalid(format!("invalid IP address: {ip}"));
        ip.parse().map_err(invalid)
    });
    let attach = AttachRequest {
        network: network.id.0.clone(),
        node: node
            .view(|view| view.node_id().cloned())
            .await
            .unwrap_or_default(),
        container: container.clone(),
        addresses: requested.collect::<Result<_>>()?,
    };
    let body = serde_json::to_value(&attach).unwrap_or_default();
    let addresses =
        match proxy::request_leader(node, Method::POST, ATTACHMENTS_PATH, Some(&body)).await? {
            Some(addresses) => serde_json::from_slice(&addresses)
                .map_err(|e| Error::internal(format!("invalid response from the leader: {e}")))?,
            None => attach_local(node, attach).await?,
        };
    set_addresses(&mut settings, &addresses);
    let id = network.id.as_str();
    let deadline = Instant::now() + NETWORK_SYNC_TIMEOUT;
    loop {
        let joined = node.network_connect(id, container.as_str(), settings.clone());
        match joined.await {
            Err(error) if error.kind == Kind::NotFound && Instant::now() < deadline => {
                smol::Timer::after(POLL_INTERVAL).await;
            }
            // The container is already connected with this address, so do not release it.
            Err(error) if matches!(error.kind, Kind::Conflict | Kind::Forbidden) => {
                return Err(error);
            }
            Err(error) => {
                release_addresses(node, container, Some(&network.id)).await;
                return Err(error);
            }
            Ok(()) => return Ok(()),
        }
    }
}

fn set_addresses(settings: &mut EndpointSettings, addresses: &[Address]) {
    let ipam = settings.ipam_config.get_or_insert_default();
    for address in addresses {
        let ip = address.ip.to_string();
        if address.ip.is_ipv4() {
            ipam.ipv4_address = ip;
        } else {
            ipam.ipv6_address = ip;
        }
    }
}

/// Releases a container's addresses on one network or on all. If the leader is unreachable,
/// [`release_orphaned_addresses`] retries later.
pub(super) async fn release_addresses<B: Peers + SwarmRequests>(
    node: &B,
    container: &ContainerId,
    network: Option<&NetworkId>,
) {
    let query = network.map(|id| format!("?network={}", percent_encode(id.as_str())));
    let query = query.unwrap_or_default();
    let uri = format!(
        "{ATTACHMENTS_PATH}/{}{query}",
        percent_encode(container.as_str())
    );
    let result = match proxy::request_leader(node, Method::DELETE, &uri, None).await {
        Ok(Some(_)) => Ok(()),
        Ok(None) => detach_local(node, container.clone(), network.map(|id| id.0.clone())).await,
        Err(error) => Err(error),
    };
    if let Err(error) = result {
        log::debug!(
            "failed to release the addresses of container {container}; they remain allocated \
             for now: {error}"
        );
    }
}

/// Releases the addresses of containers that no longer exist on this node.
pub async fn release_orphaned_addresses<B: Containers + Peers + SwarmRequests>(node: &B) {
    let attached = node.view(|view| {
        let attached = view.attachments().into_iter();
        attached
            .map(|attachment| attachment.container.clone())
            .collect::<BTreeSet<_>>()
    });
    let attached = attached.await;
    if attached.is_empty() {
        return;
    }
    // List containers after attachments, because a container exists before it is attached.
    let existing = node.containers(false).await.into_iter();
    let existing: BTreeSet<ContainerId> = existing.map(|container| container.id).collect();
    for orphan in attached.difference(&existing) {
        release_addresses(node, orphan, None).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_addresses_are_copied_to_the_endpoint_settings() {
        let mut settings = EndpointSettings::default();
        let address = |ip: &str| Address {
            network: "n".into(),
            ip: ip.parse().expect("an address"),
            prefix_len: 24,
        };
        set_addresses(&mut settings, &[address("10.0.1.5"), address("fd00::5")]);
        let ipam = settings.ipam_config.expect("addresses");
        assert_eq!(
            (ipam.ipv4_address, ipam.ipv6_address),
            ("10.0.1.5".into(), "fd00::5".into())
        );
    }

    #[test]
    fn a_node_may_attach_only_its_own_containers() {
        let one = NodeId::from("n1");
        let two = NodeId::from("n2");
        assert!(check_owner(None, &one).is_ok(), "this node's own client");
        assert!(check_owner(Some(&one), &one).is_ok());
        assert!(check_owner(Some(&two), &one).is_err());
    }

    #[test]
    fn rejects_a_non_attachable_network_with_dockers_message() {
        let mut network = Network::default();
        network.spec.name = "net".into();
        let error = check_attachable(&network).expect_err("not attachable");
        assert_eq!(error.kind, Kind::Forbidden);
        assert!(
            error
                .message
                .ends_with("network net not manually attachable")
        );
        network.spec.attachable = true;
        assert!(check_attachable(&network).is_ok());
    }
}
