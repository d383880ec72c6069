//! `/skep/v1/nodes`: the status that each node reports through gossip, as received by this node.
//!
//! This is a skep extension. Every node serves it, even without a reachable leader. The nodes'
//! desired state is in `/nodes`.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::SwarmView;
use skep_base::error::Result;
use skep_control::gossip::Body;
use skep_model::NodeId;
use skep_types::node::{GossipStatus, ImageInventory, Listener, Load, TaskCounts};

pub(super) fn routes<B: SwarmView>(router: &mut Router<B>) {
    router.get("/skep/v1/nodes", list);
}

async fn list<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let statuses = call.node.view(|view| {
        let statuses = view.said();
        statuses
            .map(|(node, is_up, record)| status_body(node, is_up, &record.body()))
            .collect::<Vec<_>>()
    });
    Ok(response::json(&statuses.await))
}

fn status_body(node: &NodeId, is_up: bool, body: &Body) -> GossipStatus {
    let condition = &body.condition;
    let ids = condition.images.ids.iter();
    let live = body
        .endpoints
        .values()
        .filter(|endpoint| !endpoint.state.is_terminal());
    let serving = body.endpoints.values().filter(|endpoint| endpoint.serves);
    let listeners = condition.listeners.iter().map(|listener| Listener {
        port: format!("{}/{}", listener.port, listener.protocol),
        process: listener.process.clone(),
    });
    GossipStatus {
        data_path_addr: condition.data_path,
        hostname: body.description.hostname.clone(),
        id: node.clone(),
        images: ImageInventory {
            count: condition.images.count,
            ids: ids.map(|id| format!("{id:016x}")).collect(),
        },
        link_mtu: condition.link_mtu.unwrap_or(0),
        listeners: listeners.collect(),
        load: Load {
            cpu: condition.load.cpu.into(),
            memory: condition.load.memory.into(),
        },
        tasks: TaskCounts {
            count: live.count(),
            serving: serving.count(),
        },
        up: is_up,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use skep_control::gossip::{Condition, Images, Load};
    use skep_model::Listener;

    fn status_json(node: &NodeId, is_up: bool, body: &Body) -> Value {
        serde_json::to_value(status_body(node, is_up, body)).unwrap()
    }

    #[test]
    fn node_json_includes_the_reported_status() {
        let mut body = Body {
            condition: Condition {
                load: Load { cpu: 3, memory: 9 },
                images: Images::of([0xabc, 7, 7]),
                data_path: None,
                lacks_vxlan: false,
                link_mtu: None,
                listeners: Vec::new(),
            },
            ..Body::default()
        };
        body.endpoints.insert("a1".into(), Default::default());
        let mut expected = json!({
            "ID": "n1", "Hostname": "", "Up": true,
            "Load": {"CPU": 3, "Memory": 9},
            "Images": {"Count": 2, "IDs": ["0000000000000007", "0000000000000abc"]},
            "Tasks": {"Count": 1, "Serving": 0},
        });
        assert_eq!(status_json(&"n1".into(), true, &body), expected);
        body.condition.data_path = "10.9.0.1".parse().ok();
        expected["DataPathAddr"] = json!("10.9.0.1");
        body.condition.link_mtu = Some(1400);
        expected["LinkMTU"] = json!(1400);
        body.condition.listeners = vec![Listener {
            protocol: "tcp".into(),
            port: 22,
            process: "sshd".into(),
        }];
        expected["Listeners"] = json!([{"Port": "22/tcp", "Process": "sshd"}]);
        assert_eq!(status_json(&"n1".into(), true, &body), expected);
    }
}
