//! `/nodes`: the members of the swarm.

use super::{add_meta, read_state, to_json};
use crate::http::filters::Filters;
use crate::http::omitempty::without_empty;
use crate::http::request::Call;
use crate::http::response::{self, Reply, empty};
use crate::http::router::Router;
use hyper::StatusCode;
use serde_json::{Value, json};
use skep_backend::Backend;
use skep_base::error::{Error, Result};
use skep_control::engine::{Request, RequestReply, View};
use skep_control::model::{Node, NodeSpec};
use skep_control::view::{ManagerStatus, NodeStatus};

const FILTERS: &[&str] = &["id", "label", "membership", "name", "node.label", "role"];

pub(super) fn routes<B: Backend>(router: &mut Router<B>) {
    router.get("/nodes", list);
    router.get("/nodes/{id}", inspect);
    router.delete("/nodes/{id}", remove);
    router.post("/nodes/{id}/update", update);
    router.post("/skep/v1/nodes/prune", prune);
}

/// A node with its observed status.
struct NodeWithStatus {
    node: Node,
    status: NodeStatus,
    manager: Option<ManagerStatus>,
}

impl NodeWithStatus {
    fn new(view: &View<'_>, node: &Node) -> Self {
        Self {
            status: view.node_status(node),
            manager: view.manager_status(node),
            node: node.clone(),
        }
    }
}

async fn list<B: Backend>(call: Call<B>) -> Result<Reply> {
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
    let members = members.into_iter();
    Ok(response::json_list(
        members.map(|member| node_json(&member)),
    ))
}

async fn inspect<B: Backend>(call: Call<B>) -> Result<Reply> {
    let id = call.param("id").to_owned();
    let member = read_state(&call.node, move |view| {
        Ok(NodeWithStatus::new(
            &view,
            view.state().find_node(&id, view.node_id())?,
        ))
    })
    .await?;
    Ok(response::json(&node_json(&member)))
}

async fn remove<B: Backend>(call: Call<B>) -> Result<Reply> {
    let request = Request::NodeRemove {
        node: call.param("id").to_owned(),
        force: call.query.flag("force"),
    };
    call.node.request(request).await?;
    Ok(empty(StatusCode::OK))
}

/// Removes the workers that are down. This is a skep extension.
async fn prune<B: Backend>(call: Call<B>) -> Result<Reply> {
    match call.node.request(Request::NodePrune).await? {
        RequestReply::Pruned(nodes) => Ok(response::json(&json!({"NodesDeleted": nodes}))),
        other => Err(Error::internal(format!(
            "unexpected response to node prune: {other:?}"
        ))),
    }
}

async fn update<B: Backend>(mut call: Call<B>) -> Result<Reply> {
    let version = call.query.version()?;
    let spec: NodeSpec = call.json().await?;
    let node = call.param("id").to_owned();
    call.node
        .request(Request::NodeUpdate {
            node,
            version,
            spec: Box::new(spec),
        })
        .await?;
    Ok(empty(StatusCode::OK))
}

fn role(node: &Node) -> Value {
    to_json(&node.spec.role)
}

fn matches_filters(filters: &Filters, node: &Node) -> bool {
    filters.matches_prefix("id", node.id.as_str())
        && filters.matches_any("name", |name| {
            node.description.hostname.starts_with(name)
                || !node.spec.name.is_empty() && node.spec.name.starts_with(name)
        })
        && filters.matches_labels("label", &node.description.engine.labels)
        && filters.matches_labels("node.label", &node.spec.labels)
        && filters.matches_any("role", |value| role(node) == value.to_ascii_lowercase())
        // Nodes are never pending.
        && filters.matches_any("membership", |value| value.eq_ignore_ascii_case("accepted"))
}

fn node_json(member: &NodeWithStatus) -> Value {
    let node = &member.node;
    let mut spec = to_json(&node.spec);
    if let Some(members) = spec.as_object_mut().filter(|_| node.spec.name.is_empty()) {
        members.remove("Name");
    }
    let mut description = without_empty(to_json(&node.description));
    if let Some(members) = description.as_object_mut() {
        // `TLSInfo` keeps all its fields, even when they are empty.
        members.insert("TLSInfo".into(), to_json(&node.description.tls));
    }
    let status = &member.status;
    let mut status_json =
        json!({"State": status.state, "Message": status.message, "Addr": status.addr});
    status_json = response::omit_empty(status_json, &["Message"]);
    let mut value = json!({
        "ID": node.id,
        "Spec": spec,
        "Description": description,
        "Status": status_json,
    });
    add_meta(&mut value, &node.meta);
    if let (Some(members), Some(manager)) = (value.as_object_mut(), &member.manager) {
        let manager = json!({
            "Leader": manager.is_leader,
            "Reachability": manager.reachability.as_str(),
            "Addr": manager.addr,
        });
        members.insert(
            "ManagerStatus".into(),
            response::omit_empty(manager, &["Leader"]),
        );
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_control::model::{NodeRole, NodeState};
    use skep_control::view::Reachability;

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
        let value = node_json(&member);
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
