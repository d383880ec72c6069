//! Attaches this node's standalone containers to swarm networks. The leader allocates their
//! addresses, which are released when the container is removed.
//!
//! Invariant: a container is created before its address is requested. Addresses of containers that
//! do not exist on this node are eventually released.

use super::call::Call;
use super::networks::{all, find};
use super::proxy;
use super::query::escape;
use super::reply::{Reply, created, no_content};
use super::router::{Place, Router};
use crate::backend::{Backend, RemoveOptions};
use crate::error::{Error, Kind, Result};
use hyper::Method;
use skep_control::engine::{Answer, Request};
use skep_control::model::{
    Address, ContainerCreate, ContainerId, EndpointSettings, Network, NetworkId, NodeId,
};
use skep_control::request::Attach;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Route for node-to-node requests.
const ATTACHMENTS: &str = "/skep/v1/attachments";
/// How long to wait for a network just created on another node to become known here.
const NEWS_PATIENCE: Duration = Duration::from_secs(2);
/// Poll interval while waiting for that network.
const LOOK_PAUSE: Duration = Duration::from_millis(50);

/// A swarm network and the endpoint settings requested for it.
pub(super) type Wish = (Network, EndpointSettings);

pub(super) fn routes<B: Backend>(router: &mut Router<B>) {
    // For other nodes, on behalf of their containers.
    router.at(Place::Leader, |router| {
        router.post(ATTACHMENTS, |mut call: Call<B>| async move {
            let attach: Attach = call.json().await?;
            its_own(call.peer.as_ref(), &attach.node)?;
            Ok(created(&ask_here(&call.node, attach).await?))
        });
        router.delete("/skep/v1/attachments/{id}", leave);
    });
}

async fn leave<B: Backend>(call: Call<B>) -> Result<Reply> {
    let network = call.query.text("network").to_owned();
    let network = Some(network).filter(|network| !network.is_empty());
    let container = ContainerId::from(call.param("id"));
    let id = container.clone();
    let owner = call.node.view(move |view| {
        let mut attached = view.state().attachments();
        let of = attached.find(|of| of.container == id);
        of.map(|of| of.node.clone())
    });
    if let Some(owner) = owner.await {
        its_own(call.peer.as_ref(), &owner)?;
    }
    leave_here(&call.node, container, network).await?;
    Ok(no_content())
}

/// Rejects a peer's request for another node's container. Otherwise a compromised node could
/// allocate or release any container's addresses.
fn its_own(peer: Option<&NodeId>, owner: &NodeId) -> Result<()> {
    match peer {
        Some(peer) if peer != owner => Err(Error::forbidden(format!(
            "node {peer} asks for a container of node {owner}: that one asks for its own"
        ))),
        _ => Ok(()),
    }
}

async fn ask_here<B: Backend>(node: &B, attach: Attach) -> Result<Vec<Address>> {
    match node.request(Request::Attach(Box::new(attach))).await? {
        Answer::Attached(addresses) => Ok(addresses),
        other => Err(Error::internal(format!(
            "unexpected response to a network attach request: {other:?}"
        ))),
    }
}

async fn leave_here<B: Backend>(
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
pub(super) async fn withhold<B: Backend>(
    node: &B,
    create: &mut ContainerCreate,
) -> Result<Vec<Wish>> {
    let endpoints = &mut create.networking.endpoints_config;
    let mode = create.host.network_mode.as_str();
    let named: BTreeSet<String> = endpoints
        .keys()
        .map(String::as_str)
        .chain([mode])
        .filter(|name| !matches!(*name, "" | "default" | "bridge" | "host" | "none"))
        .filter(|name| !name.starts_with("container:"))
        .map(str::to_owned)
        .collect();
    if named.is_empty() {
        return Ok(Vec::new());
    }
    let networks = all(node).await;
    let mut wishes: Vec<Wish> = Vec::new();
    for name in named {
        // Container creation reports unknown networks.
        let Ok(found) = find(networks.clone(), &name, "") else {
            continue;
        };
        if found.network.spec.scope == "swarm" {
            check(&found.network)?;
        }
        if !found.network.is_overlay() {
            continue;
        }
        let settings = endpoints.remove(&name).unwrap_or_default();
        match wishes.iter_mut().find(|(of, _)| of.id == found.network.id) {
            // The network was given both by name and by ID.
            Some((_, wish)) if *wish == EndpointSettings::default() => *wish = settings,
            Some(_) => {}
            None => wishes.push((found.network, settings)),
        }
    }
    Ok(wishes)
}

fn check(network: &Network) -> Result<()> {
    let name = &network.spec.name;
    match network.spec.attachable {
        true => Ok(()),
        false => Err(Error::forbidden(format!(
            "Could not attach to network {name}: rpc error: code = PermissionDenied desc = network {name} not manually attachable"
        ))),
    }
}

/// Connects a new container to the withheld networks. Removes the container on failure.
///
/// # Errors
/// The leader has no free address or is unreachable.
pub(super) async fn join<B: Backend>(
    node: &B,
    container: &ContainerId,
    wishes: Vec<Wish>,
) -> Result<()> {
    for wish in wishes {
        if let Err(error) = connect(node, container, wish).await {
            let options = RemoveOptions {
                force: true,
                volumes: true,
            };
            if let Err(e) = node.container_remove(container.as_str(), options).await {
                log::warn!("failed to remove container {container}, which joined no network: {e}");
            }
            give_back(node, container, None).await;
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
pub(super) async fn connect<B: Backend>(
    node: &B,
    container: &ContainerId,
    (network, mut settings): Wish,
) -> Result<()> {
    check(&network)?;
    let asked = settings.ipam_config.clone().unwrap_or_default();
    let chosen = [&asked.ipv4_address, &asked.ipv6_address];
    let chosen = chosen.into_iter().filter(|ip| !ip.is_empty());
    let chosen = chosen.map(|ip| {
        let wrong = |_| Error::invalid(format!("invalid IP address: {ip}"));
        ip.parse().map_err(wrong)
    });
    let attach = Attach {
        network: network.id.0.clone(),
        node: node
            .view(|view| view.node_id().cloned())
            .await
            .unwrap_or_default(),
        container: container.clone(),
        addresses: chosen.collect::<Result<_>>()?,
    };
    let body = serde_json::to_value(&attach).unwrap_or_default();
    let addresses = match proxy::ask(node, Method::POST, ATTACHMENTS, Some(&body)).await? {
        Some(addresses) => serde_json::from_slice(&addresses)
            .map_err(|e| Error::internal(format!("invalid response from the leader: {e}")))?,
        None => ask_here(node, attach).await?,
    };
    give(&mut settings, &addresses);
    let id = network.id.as_str();
    let until = Instant::now() + NEWS_PATIENCE;
    loop {
        let joined = node.network_connect(id, container.as_str(), settings.clone());
        match joined.await {
            Err(error) if error.kind == Kind::NotFound && Instant::now() < until => {
                smol::Timer::after(LOOK_PAUSE).await;
            }
            // The container is already connected with this address, so do not release it.
            Err(error) if matches!(error.kind, Kind::Conflict | Kind::Forbidden) => {
                return Err(error);
            }
            Err(error) => {
                give_back(node, container, Some(&network.id)).await;
                return Err(error);
            }
            Ok(()) => return Ok(()),
        }
    }
}

fn give(settings: &mut EndpointSettings, addresses: &[Address]) {
    let given = settings.ipam_config.get_or_insert_default();
    for address in addresses {
        let ip = address.ip.to_string();
        match address.ip.is_ipv4() {
            true => given.ipv4_address = ip,
            false => given.ipv6_address = ip,
        }
    }
}

/// Releases a container's addresses on one network or on all. If the leader is unreachable,
/// [`give_back_of_the_gone`] retries later.
pub(super) async fn give_back<B: Backend>(
    node: &B,
    container: &ContainerId,
    network: Option<&NetworkId>,
) {
    let query = network.map(|id| format!("?network={}", escape(id.as_str())));
    let query = query.unwrap_or_default();
    let uri = format!("{ATTACHMENTS}/{}{query}", escape(container.as_str()));
    let told = match proxy::ask(node, Method::DELETE, &uri, None).await {
        Ok(Some(_)) => Ok(()),
        Ok(None) => leave_here(node, container.clone(), network.map(|id| id.0.clone())).await,
        Err(error) => Err(error),
    };
    if let Err(error) = told {
        log::debug!(
            "failed to release the addresses of container {container}; they remain allocated \
             for now: {error}"
        );
    }
}

/// Releases the addresses of containers that no longer exist on this node.
pub(crate) async fn give_back_of_the_gone<B: Backend>(node: &B) {
    let attached = node.view(|view| {
        let attached = view.attachments().into_iter();
        attached
            .map(|of| of.container.clone())
            .collect::<BTreeSet<_>>()
    });
    let attached = attached.await;
    if attached.is_empty() {
        return;
    }
    // List containers after attachments, because a container exists before it is attached.
    let there = node.containers(false).await.into_iter();
    let there: BTreeSet<ContainerId> = there.map(|container| container.id).collect();
    for gone in attached.difference(&there) {
        give_back(node, gone, None).await;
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
        give(&mut settings, &[address("10.0.1.5"), address("fd00::5")]);
        let given = settings.ipam_config.expect("addresses");
        assert_eq!(
            (given.ipv4_address, given.ipv6_address),
            ("10.0.1.5".into(), "fd00::5".into())
        );
    }

    #[test]
    fn a_node_may_attach_only_its_own_containers() {
        let (one, two) = (NodeId::from("n1"), NodeId::from("n2"));
        assert!(its_own(None, &one).is_ok(), "this node's own client");
        assert!(its_own(Some(&one), &one).is_ok());
        assert!(its_own(Some(&two), &one).is_err());
    }

    #[test]
    fn rejects_a_non_attachable_network_with_dockers_message() {
        let mut network = Network::default();
        network.spec.name = "net".into();
        let refused = check(&network).expect_err("not attachable");
        assert_eq!(refused.kind, Kind::Forbidden);
        assert!(
            refused
                .message
                .ends_with("network net not manually attachable")
        );
        network.spec.attachable = true;
        assert!(check(&network).is_ok());
    }
}
