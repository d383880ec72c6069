//! Attaches standalone containers to cluster networks (`run --network`).

use super::*;
use crate::allocate::{self, Allocator};
use crate::state::not_found;
use std::net::IpAddr;

/// Maximum number of standalone container attachments. Every node receives each of them.
const ATTACHMENTS_MAX: usize = 4096;

/// A node's request to attach one of its containers to a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Attach {
    /// Name or id.
    pub network: String,
    pub node: NodeId,
    pub container: ContainerId,
    /// Addresses chosen by the user, at most one per family.
    pub addresses: Vec<IpAddr>,
}

pub(super) fn attach(context: &mut Context<'_>, wanted: &Attach) -> Outcome {
    let state = context.state;
    let network = state.find_network(&wanted.network)?;
    let name = &network.spec.name;
    if !network.spec.attachable || !network.is_overlay() {
        let message = format!(
            "Could not attach to network {name}: rpc error: code = PermissionDenied desc = network {name} not manually attachable"
        );
        return Err(Refusal::invalid(message));
    }
    if state.node(&wanted.node).is_none() {
        return Err(not_found("node", wanted.node.as_str()));
    }
    check_owner(state, wanted)?;
    if let Some(there) = state.attachment(&wanted.container, &network.id) {
        return Ok(Accepted {
            changes: Vec::new(),
            answer: Answer::Attached(there.addresses.clone()),
        });
    }
    if state.attachments().count() >= ATTACHMENTS_MAX {
        let message =
            format!("{ATTACHMENTS_MAX} containers are already attached: use services instead");
        return Err(Refusal::conflict(message));
    }
    for ip in &wanted.addresses {
        allocate::check_choice(network, *ip)?;
    }
    let wished = wanted.addresses.iter().map(|ip| (network.id.clone(), *ip));
    let wished: Vec<(NetworkId, IpAddr)> = wished.collect();
    let addresses = Allocator::new(state).fill(&[network], &[], &wished);
    let addresses = addresses.map_err(|e| Refusal::conflict(e.to_string()))?;
    let attachment = Attachment {
        container: wanted.container.clone(),
        network: network.id.clone(),
        node: wanted.node.clone(),
        addresses: addresses.clone(),
    };
    Ok(Accepted {
        changes: vec![Change::PutAttachment(Box::new(attachment))],
        answer: Answer::Attached(addresses),
    })
}

/// Rejects the request if another node has attached the container. Otherwise a compromised node
/// could attach it to a further network and prevent the owner from detaching it.
fn check_owner(state: &State, wanted: &Attach) -> Result<(), Refusal> {
    let mut attached = state.attachments();
    let others = attached.find(|of| of.container == wanted.container && of.node != wanted.node);
    let Some(Attachment { node, .. }) = others else {
        return Ok(());
    };
    Err(Refusal::conflict(format!(
        "container {} is on networks as one of node {node}: only that node puts it on others; if \
         it is gone for good, remove it (\"docker node rm {node}\")",
        wanted.container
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
    let of_container = state.attachments().filter(|of| of.container == *container);
    let leaving = of_container.filter(|of| only.is_none_or(|only| of.network == *only));
    let leaving =
        leaving.map(|of| Change::RemoveAttachment(of.container.clone(), of.network.clone()));
    Ok(Accepted {
        changes: leaving.collect(),
        answer: Answer::Done,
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
        let ask = |node: &str, network: &str| {
            let mut context = Context {
                state: &state,
                node: &NodeId::from("owner"),
                reach: &Reach::default(),
                data_paths: &Vec::<IpAddr>::new,
                listeners: &BTreeMap::<NodeId, Vec<Listener>>::new,
                has_lapsed: &|_| false,
                wall: WallTime(1),
                random: &mut Random::new([0; 32]),
            };
            let wanted = Attach {
                network: network.into(),
                node: node.into(),
                container: "c1".into(),
                addresses: Vec::new(),
            };
            attach(&mut context, &wanted).map(|accepted| accepted.answer)
        };
        for network in ["net1", "net2"] {
            let refused = ask("thief", network).unwrap_err();
            assert!(refused.message.contains("one of node owner"), "{refused}");
        }
        let again = ask("owner", "net1");
        assert_eq!(again, Ok(Answer::Attached(Vec::new())));
    }
}
