//! `/skep/v1/nodes`: the status that each node reports through gossip, as received by this node.
//!
//! This is a skep extension. Every node serves it, even without a reachable leader. The nodes'
//! desired state is in `/nodes`.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use serde_json::{Value, json};
use skep_backend::Backend;
use skep_base::error::Result;
use skep_control::gossip::Body;
use skep_control::model::NodeId;

pub(super) fn routes<B: Backend>(router: &mut Router<B>) {
    router.get("/skep/v1/nodes", list);
}

async fn list<B: Backend>(call: Call<B>) -> Result<Reply> {
    let statuses = call.node.view(|view| {
        let statuses = view.said();
        statuses
            .map(|(node, is_up, record)| status_json(node, is_up, &record.body()))
            .collect::<Vec<Value>>()
    });
    Ok(response::json(&statuses.await))
}

fn status_json(node: &NodeId, is_up: bool, body: &Body) -> Value {
    let condition = &body.condition;
    let ids = condition.images.ids.iter();
    let running = body.endpoints.values().filter(|endpoint| endpoint.serves);
    let listeners = condition.listeners.iter().map(|listener| {
        let port = format!("{}/{}", listener.port, listener.protocol);
        json!({"Port": port, "Process": listener.process})
    });
    let value = json!({
        "ID": node,
        "Hostname": body.description.hostname,
        "Up": is_up,
        // Load is in sixteenths.
        "Load": {"CPU": condition.load.cpu, "Memory": condition.load.memory},
        "Images": {
            "Count": condition.images.count,
            "IDs": ids.map(|id| format!("{id:016x}")).collect::<Vec<_>>(),
        },
        "DataPathAddr": condition.data_path,
        "LinkMTU": condition.link_mtu,
        "Listeners": listeners.collect::<Vec<_>>(),
        "Tasks": {"Count": body.endpoints.len(), "Serving": running.count()},
    });
    response::omit_empty(value, &["DataPathAddr", "LinkMTU", "Listeners"])
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_control::gossip::{Condition, Images, Load};
    use skep_control::model::Listener;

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
