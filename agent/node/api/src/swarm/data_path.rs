//! `/skep/v1/data-path`: tests VXLAN in both directions between this node and others.
//!
//! Invariant: probes go only to the tunnel endpoints of members, regardless of the request.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use crate::proxy;
use skep_backend::{Peers, SwarmView};
use skep_base::error::{Error, Result};
use skep_base::threads;
use skep_base::vxlan_probe::Probe;
use skep_control::discovery::NodeRoute;
use skep_model::NodeId;
use skep_types::data_path::{DATA_PATH_NODES_MAX, DATA_PATH_ROUTE, PathTest};
use smol::Timer;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Runs the other end of a test, and answers whether a probe arrived.
const ECHO_ROUTE: &str = "/skep/v1/data-path/echo";
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// The other end sends at least this many probes, so that a lossy link passes.
const PROBES_MIN: u32 = 6;
/// It gives up after this many.
const PROBES_MAX: u32 = 40;
/// Timeout for its answer, the connection included.
const TIMEOUT: Duration = Duration::from_secs(6);

pub(super) fn routes<B: Peers>(router: &mut Router<B>) {
    router.get(DATA_PATH_ROUTE, test_nodes);
    router.get(ECHO_ROUTE, echo);
}

/// The tunnel endpoints of the swarm, as this node knows them.
struct Endpoints {
    own: NodeId,
    port: u16,
    nodes: Vec<NodeRoute>,
}

impl Endpoints {
    async fn read<B: SwarmView>(node: &B) -> Result<Self> {
        let read = node.view(|view| {
            Some(Self {
                own: view.node_id()?.clone(),
                port: view.data_path_port()?,
                nodes: view.routes().nodes,
            })
        });
        read.await
            .ok_or_else(|| Error::unavailable("this node knows no swarm's data path yet"))
    }

    /// Returns the local and the remote end of the tunnel to `peer`, or `None` if QUIC replaces it.
    fn tunnel(&self, peer: &NodeId) -> Result<Option<[SocketAddr; 2]>> {
        let find = |id: &NodeId| {
            let found = self.nodes.iter().find(|it| it.node == *id);
            found.ok_or_else(|| Error::not_found(format!("the address of node {id} is not known")))
        };
        let ends = [find(&self.own)?, find(peer)?];
        let is_vxlan = ends
            .iter()
            .all(|it| !it.lacks_vxlan && it.data_path.is_ipv4() == ends[0].data_path.is_ipv4());
        Ok(is_vxlan.then(|| ends.map(|it| SocketAddr::new(it.data_path, self.port))))
    }
}

async fn test_nodes<B: Peers>(call: Call<B>) -> Result<Reply> {
    let ids = call.query.text("nodes").split(',');
    let ids: Vec<NodeId> = ids
        .take(DATA_PATH_NODES_MAX + 1)
        .map(NodeId::from)
        .collect();
    if ids.len() > DATA_PATH_NODES_MAX || ids.iter().any(|id| id.as_str().is_empty()) {
        return Err(Error::invalid(format!(
            "nodes must be 1 to {DATA_PATH_NODES_MAX} node IDs, separated by commas"
        )));
    }
    let endpoints = Arc::new(Endpoints::read(&call.node).await?);
    let start = |id: NodeId| {
        let node = call.node.clone();
        let endpoints = endpoints.clone();
        threads::spawn(async move {
            let result = test_node(&node, &endpoints, id.clone()).await;
            (
                id.0,
                result.unwrap_or_else(|e| PathTest::Untested(e.message)),
            )
        })
    };
    let tests: Vec<_> = ids.into_iter().map(start).collect();
    let mut results = BTreeMap::new();
    for test in tests {
        results.extend([test.await]);
    }
    Ok(response::json(&results))
}

async fn test_node<B: Peers>(node: &B, endpoints: &Endpoints, id: NodeId) -> Result<PathTest> {
    let Some([local, remote]) = endpoints.tunnel(&id)? else {
        return Ok(PathTest::Quic);
    };
    let nonce = RandomState::new().hash_one(remote) as u32;
    let contact = node.view(move |view| view.contact(&id)).await;
    let contact = contact.ok_or_else(|| Error::unavailable("the node has left"))?;
    let probe = Probe::open(local.ip(), remote, nonce)?;
    let uri = format!("{ECHO_ROUTE}?node={}&nonce={}", endpoints.own, !nonce);
    let sending = async {
        loop {
            probe.send();
            Timer::after(PROBE_INTERVAL).await;
        }
    };
    let answer = proxy::get_json::<B, bool>(node, &contact, &uri, TIMEOUT);
    let outbound = smol::future::or(answer, sending).await?;
    Ok(PathTest::Vxlan {
        local,
        remote,
        outbound,
        inbound: probe.receive(),
    })
}

async fn echo<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let nonce = call.query.text("nonce").parse::<u32>();
    let nonce = nonce.map_err(|_| Error::invalid("nonce must be a 32-bit number"))?;
    let peer = NodeId::from(call.query.text("node"));
    let Some([local, remote]) = Endpoints::read(&call.node).await?.tunnel(&peer)? else {
        return Err(Error::conflict(format!("node {peer} is reached over QUIC")));
    };
    let probe = Probe::open(local.ip(), remote, nonce)?;
    let mut sent = 0;
    let mut has_arrived = false;
    while sent < PROBES_MIN || (!has_arrived && sent < PROBES_MAX) {
        probe.send();
        sent += 1;
        Timer::after(PROBE_INTERVAL).await;
        has_arrived |= probe.receive();
    }
    Ok(response::json(&has_arrived))
}
