//! `/nodes`: the members of the swarm.

use super::read_state;
use crate::http::filters::Filters;
use crate::http::request::Call;
use crate::http::response::{self, Reply, empty};
use crate::http::router::{RouteTarget, Router};
use hyper::StatusCode;
use skep_backend::{SwarmRequests, SwarmView};
use skep_base::error::{Error, Result};
use skep_control::engine::{Request, RequestReply, View};
use skep_control::view::{ManagerStatus, NodeStatus};
use skep_model::{Node, NodeSpec};
use skep_types::node::{self, PruneResponse, role_name};

const FILTERS: &[&str] = &["id", "label", "membership", "name", "node.label", "role"];

pub(super) fn routes<B: SwarmRequests>(router: &mut Router<B>) {
    router.get("/nodes", list);
    router.get("/nodes/{id}", inspect);
    router.delete("/nodes/{id}", remove);
    router.post("/nodes/{id}/update", update);
    router.post("/skep/v1/nodes/prune", prune);
    router.with_target(RouteTarget::Local, |router| {
        router.get("/skep/v1/swarm/takeover", plan_takeover);
        router.post("/skep/v1/swarm/takeover", lead_alone);
    });
}

/// A node with its observed status.
pub(super) struct NodeWithStatus {
    node: Node,
    status: NodeStatus,
    manager: Option<ManagerStatus>,
}

impl NodeWithStatus {
    pub(super) fn new(view: &View<'_>, node: &Node) -> Self {
        Self {
            status: view.node_status(node),
            manager: view.manager_status(node),
            node: node.clone(),
        }
    }
}

async fn list<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let filters = call.filters(FILTERS)?;
    for (key, allowed) in [
        ("role", &["worker", "manager"][..]),
        ("membership", &["accepted", "pending"]),
    ] {
        filters.check_values(key, allowed)?;
    }
    let members = read_state(&call.node, move |view| {
        let nodes = view
            .state()
            .nodes()
            .filter(|node| matches_filters(&filters, node));
        Ok(nodes
            .map(|node| NodeWithStatus::new(&view, node))
            .collect::<Vec<_>>())
    })
    .await?;
    Ok(response::json_list(members.into_iter().map(node_body)))
}

async fn inspect<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let id = call.param("id").to_owned();
    let member = read_state(&call.node, move |view| {
        Ok(NodeWithStatus::new(&view, view.find_node(&id)?))
    })
    .await?;
    Ok(response::json(&node_body(member)))
}

async fn remove<B: SwarmRequests>(call: Call<B>) -> Result<Reply> {
    let request = Request::NodeRemove {
        node: call.param("id").to_owned(),
        force: call.query.flag("force"),
    };
    call.node.request(request).await?;
    Ok(empty(StatusCode::OK))
}

async fn plan_takeover<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let takeover = call.node.view(|view| view.takeover()).await?;
    Ok(response::json(&takeover))
}

async fn lead_alone<B: SwarmRequests>(call: Call<B>) -> Result<Reply> {
    call.node.request(Request::LeadAlone).await?;
    Ok(empty(StatusCode::OK))
}

/// Removes the workers that are down. This is a skep extension.
async fn prune<B: SwarmRequests>(call: Call<B>) -> Result<Reply> {
    match call.node.request(Request::NodePrune).await? {
        RequestReply::Pruned(nodes_deleted) => Ok(response::json(&PruneResponse { nodes_deleted })),
        other => Err(Error::internal(format!(
            "unexpected response to node prune: {other:?}"
        ))),
    }
}

async fn update<B: SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let version = call.query.version()?;
    let spec: NodeSpec = call.json().await?;
    let mut node = call.param("id").to_owned();
    if !call.origin.is_trusted() {
        node = super::operator::node_update(&call.node, node, version, &spec).await?;
    }
    call.node
        .request(Request::NodeUpdate {
            node,
            version,
            spec: Box::new(spec),
        })
        .await?;
    Ok(empty(StatusCode::OK))
}

fn matches_filters(filters: &Filters, node: &Node) -> bool {
    filters.matches_prefix("id", node.id.as_str())
        && filters.matches_any("name", |name| {
            node.description.hostname.starts_with(name)
                || !node.spec.name.is_empty() && node.spec.name.starts_with(name)
        })
        && filters.matches_labels("label", &node.description.engine.labels)
        && filters.matches_labels("node.label", &node.spec.labels)
        && filters.matches_any("role", |value| value.eq_ignore_ascii_case(role_name(node.spec.role)))
        // Nodes are never pending.
        && filters.matches_any("membership", |value| value.eq_ignore_ascii_case("accepted"))
}

pub(super) fn node_body(member: NodeWithStatus) -> node::Node {
    let NodeWithStatus {
        node,
        status,
        manager,
    } = member;
    node::Node {
        created_at: node.meta.created_at,
        description: (&node.description).into(),
        id: node.id,
        manager_status: manager.map(|manager| node::ManagerStatus {
            addr: manager.addr,
            leader: manager.is_leader,
            reachability: manager.reachability.as_str().into(),
        }),
        spec: (&node.spec).into(),
        status: node::Status {
            addr: status.addr,
            message: status.message,
            state: status.state.as_str().into(),
        },
        updated_at: node.meta.updated_at,
        version: node.meta.version,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_control::view::Reachability;
    use skep_model::{NodeRole, NodeState};

    fn node() -> Node {
        let mut node = Node {
            id: "n1".into(),
            raft_id: Some(1),
            ..Node::default()
        };
        node.addr = "10.0.0.1:2377".into();
        node.spec.role = NodeRole::Manager;
        node.spec.labels.insert("disk".into(), "ssd".into());
        node.description.hostname = "pi".into();
        node
    }

    #[test]
    fn manager_json_matches_docker() {
        let status = NodeStatus {
            state: NodeState::Ready,
            message: String::new(),
            addr: "10.0.0.1".into(),
        };
        let member = NodeWithStatus {
            node: node(),
            status,
            manager: Some(ManagerStatus {
                is_leader: true,
                reachability: Reachability::Reachable,
                addr: "10.0.0.1:2377".into(),
            }),
        };
        let value = serde_json::to_value(node_body(member)).unwrap();
        assert_eq!(
            value["Description"],
            json!({
                "Engine": {}, "Hostname": "pi", "Platform": {}, "Resources": {},
                "TLSInfo": {"CertIssuerPublicKey": "", "CertIssuerSubject": "", "TrustRoot": ""},
            })
        );
        assert_eq!(
            value["Spec"],
            json!({"Labels": {"disk": "ssd"}, "Role": "manager", "Availability": "active"})
        );
        assert_eq!(
            value["Status"],
            json!({"State": "ready", "Addr": "10.0.0.1"})
        );
        assert_eq!(
            value["ManagerStatus"],
            json!({"Leader": true, "Reachability": "reachable", "Addr": "10.0.0.1:2377"})
        );
    }

    #[test]
    fn filters() {
        let value = |raw: &str| matches_filters(&Filters::parse(raw, FILTERS).unwrap(), &node());
        assert!(value(
            r#"{"role":["manager"],"name":["pi"],"node.label":["disk=ssd"]}"#
        ));
        assert!(value(r#"{"membership":["accepted"]}"#));
        assert!(!value(r#"{"role":["worker"]}"#) && !value(r#"{"label":["disk=ssd"]}"#));
    }
}
