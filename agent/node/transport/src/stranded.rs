//! Lets a node whose managers are gone make itself known to a newer swarm with the same CA. That
//! swarm's founder asks by mDNS. A response proves nothing, and only leads to a warning.

use crate::discovery::build_response;
use skep_base::mdns::{self, PACKET_MAX};
use skep_model::{ClusterId, NodeId};
use skep_remote::mdns::is_peer_query;
use std::io;
use std::time::{Duration, Instant};

/// Minimum interval between two responses.
const INTERVAL: Duration = Duration::from_secs(1);

/// Returns the name for a [`ManagerSearch`](crate::ManagerSearch) by the founder of `cluster`.
pub fn search_name(cluster: &ClusterId) -> String {
    format!("{cluster}-stranded")
}

/// Responds to the founder of `cluster`. Returns only on failure.
pub async fn respond(cluster: &ClusterId, node: &NodeId, port: u16) -> io::Result<()> {
    let name = search_name(cluster);
    let socket = mdns::open(mdns::PORT)?;
    mdns::join(&socket, mdns::interfaces()).await;
    let mut packet = vec![0; PACKET_MAX];
    let mut next = Instant::now();
    loop {
        let (length, _) = socket.recv_from(&mut packet).await?;
        if next <= Instant::now() && is_peer_query(&packet[..length], &name, 0) {
            next = Instant::now() + INTERVAL;
            let response = build_response(&name, node, port, &[]);
            mdns::multicast(&socket, mdns::interfaces(), move |_| response.clone()).await;
        }
        smol::future::yield_now().await;
    }
}
