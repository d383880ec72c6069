//! Attaches standalone containers to cluster networks (`run --network`).

use super::*;
use crate::ipam::allocator::{self, Allocator};
use crate::state::not_found;
use std::net::IpAddr;

/// Maximum number of standalone container attachments. Every node receives each of them.
const ATTACHMENTS_MAX: usize = 4096;

/// A node's request to attach one of its containers to a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AttachRequest {
    /// Name or id.
    pub network: String,
    pub node: NodeId,
    pub container: ContainerId,
    /// Addresses chosen by the user, at most one per family.
    pub addresses: Vec<IpAddr>,
}

pub(super) fn attach(context: &mut Context<'_>, request: &AttachRequest) -> Outcome {
    let state = context.state;
    let network = state.find_network(&request.network)?;
    let name = &network.spec.name;
    if !network.spec.attachable || !network.is_overlay() {
        let message = format!(
            "Could not attach to network {name}: rpc error: code = PermissionDenied desc = network {name} not manually attachable"
        );
        return Err(ApiError::invalid(message));
    }
    if state.node(&request.node).is_none() {
        return Err(not_found("node", request.node.as_str()));
    }
    check_owner(state, request)?;
    if let Some(existing) = state.attachment(&request.container, &network.id) {
        return Ok(Accepted {
            changes: Vec::new(),
            reply: RequestReply::Attached(existing.addresses.clone()),
        });
    }
    if state.attachments().count() >= ATTACHMENTS_MAX {
        let message =
            format!("{ATTACHMENTS_MAX} containers are already attached: use services instead");
        return Err(ApiError::conflict(message));
    }
    for ip in &request.addresses {
        allocator::check_requested_ip(network, *ip)?;
    }
    let requested = request.addresses.iter().map(|ip| (network.id.clone(), *ip));
    let requested: Vec<(NetworkId, IpAddr)> = requested.collect();
    let addresses = Allocator::new(state).allocate(&[network], &[], &requested);
    let addresses = addresses.map_err(|e| ApiError::conflict(e.to_string()))?;
    let attachment = Attachment {
        container: request.container.clone(),
        network: network.id.clone(),
        node: request.node.clone(),
        addresses: addresses.clone(),
    };
    Ok(Accepted {
        changes: vec![Change::PutAttachment(Box::new(attachment))],
        reply: RequestReply::Attached(addresses),
    })
}

/// Rejects the request if another node has attached the container. Otherwise a compromised node
/// could attach it to a further network and prevent the owner from detaching it.
fn check_owner(state: &State, request: &AttachRequest) -> Result<(), ApiError> {
    let mut attached = state.attachments();
    let foreign = attached.find(|it| it.container == request.container && it.node != request.node);
    let Some(Attachment { node, .. }) = foreign else {
        return Ok(());
    };
    Err(ApiError::conflict(format!(
        "container {} is on networks as one of node {node}: only that node puts it on others; if \
         it is gone for good, remove it (\"docker node rm {node}\")",
        request.container
    )))
}

pub(super) fn detach(
    context: &mut Context<'_>,
    container: &ContainerId,
    network: Option<&str>,
) -> Outcome {
    let state = context.state;
    let only = network.map(|network| state.find_network(network));
    let only = only.transpose()?.map(|network| &network.id);
    let attached = state.attachments().filter(|it| it.container == *container);
    let leaving = attached.filter(|it| only.is_none_or(|only| it.network == *only));
    let leaving =
        leaving.map(|it| Change::RemoveAttachment(it.container.clone(), it.network.clone()));
    Ok(Accepted {
        changes: leaving.collect(),
        reply: RequestReply::Done,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_cannot_attach_the_container_of_another_node() {
        let network = |id: &str| {
            let mut network = Network {
                id: id.into(),
                ..Network::default()
            };
            network.spec.name = id.into();
            network.spec.driver = "overlay".into();
            network.spec.scope = "swarm".into();
            network.spec.attachable = true;
            Change::PutNetwork(Box::new(network))
        };
        let node = |id: &str| {
            Change::PutNode(Box::new(Node {
                id: id.into(),
                ..Node::default()
            }))
        };
        let attachment = Attachment {
            container: "c1".into(),
            network: "net1".into(),
            node: "owner".into(),
            addresses: Vec::new(),
        };
        let mut state = State::default();
        let attached = Change::PutAttachment(Box::new(attachment));
        let nodes = [node("owner"), node("thief")];
        let changes = [network("net1"), network("net2"), attached];
        state.apply(1, WallTime(1), nodes.into_iter().chain(changes).collect());
        let try_attach = |node: &str, network: &str| {
            let mut context = Context {
                state: &state,
                is_rollback: false,
                node: &NodeId::from("owner"),
                liveness: &Liveness::default(),
                data_paths: &Vec::<IpAddr>::new,
                listeners: &BTreeMap::<NodeId, Vec<Listener>>::new,
                observed: &BTreeMap::new(),
                storage: &Default::default(),
                has_volume: &|_| false,
                is_lease_expired: &|_| false,
                time: LeaderTime::default(),
                wall: WallTime(1),
                random: &mut Random::new([0; 32]),
            };
            let request = AttachRequest {
                network: network.into(),
                node: node.into(),
                container: "c1".into(),
                addresses: Vec::new(),
            };
            attach(&mut context, &request).map(|accepted| accepted.reply)
        };
        for network in ["net1", "net2"] {
            let error = try_attach("thief", network).unwrap_err();
            assert!(error.message.contains("one of node owner"), "{error}");
        }
        let again = try_attach("owner", "net1");
        assert_eq!(again, Ok(RequestReply::Attached(Vec::new())));
    }
}
