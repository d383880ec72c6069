//! Tests of overlay frames tunnelled in QUIC datagrams.

use super::*;

fn frame(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at % 251) as u8).collect()
}

async fn next_frame(node: &Node) -> (NodeId, u32, Vec<u8>) {
    with_timeout(node.frames.recv()).await.expect("a frame")
}

/// Returns the number of frame connections from `node` to `other`.
fn connection_count(node: &Node, other: &Node) -> usize {
    node.transport.shared.frames.count(&other.node)
}

#[test]
fn frames_of_any_size_arrive_intact_with_their_senders_id() {
    smol::future::block_on(async {
        let (_ca, one, two) = connected_pair([NodeRole::Manager, NodeRole::Worker]).await;
        for length in [1, 60, 1412, 1464, 9014] {
            // These are queued while the connection is made.
            one.send_frame(&two.contact(), 4097, &frame(length));
        }
        let mut lengths = Vec::new();
        for _ in 0..5 {
            let (from, vni, bytes) = next_frame(&two).await;
            assert_eq!((&from, vni), (&one.node, 4097));
            assert_eq!(bytes, frame(bytes.len()));
            lengths.push(bytes.len());
        }
        lengths.sort_unstable();
        assert_eq!(lengths, [1, 60, 1412, 1464, 9014]);
        // The reply uses the same connection.
        two.send_frame(&one.contact(), 5, &frame(7));
        assert_eq!(next_frame(&one).await, (two.node.clone(), 5, frame(7)));
        assert_eq!(
            (connection_count(&one, &two), connection_count(&two, &one)),
            (1, 1)
        );
    });
}

#[test]
fn every_frame_of_a_batch_arrives() {
    smol::future::block_on(async {
        let (_ca, one, two) = connected_pair([NodeRole::Manager, NodeRole::Worker]).await;
        one.send_frame(&two.contact(), 3, &frame(10));
        next_frame(&two).await;
        // The first batch needs several allocations, and the second one fragments.
        for (count, length) in [(45, 1000), (3, 3000)] {
            let frames: Vec<_> = (0..count).map(|at: u8| vec![at; length]).collect();
            let parts: Vec<_> = frames.iter().map(|it| [&it[..66], &it[66..]]).collect();
            one.transport.send_frames(&two.contact(), 3, &parts);
            let mut received = Vec::new();
            for _ in &frames {
                received.push(next_frame(&two).await.2);
            }
            received.sort();
            assert_eq!(received, frames);
        }
    });
}

#[test]
fn an_unreachable_node_is_asked_to_dial_back() {
    smol::future::block_on(async {
        // `one` dialed `two`, and `two` has an unreachable address for `one`.
        let (_ca, one, two) = connected_pair([NodeRole::Worker, NodeRole::Manager]).await;
        let unreachable = Contact {
            node: one.node.clone(),
            addr: "127.0.0.1:1".parse().expect("an address"),
        };
        two.send_frame(&unreachable, 9, &frame(100));
        assert_eq!(next_frame(&one).await, (two.node.clone(), 9, frame(100)));
        assert_eq!(connection_count(&two, &one), 1);
    });
}

#[test]
fn frames_follow_a_node_to_its_new_address() {
    smol::future::block_on(async {
        let (_ca, mover, peer) = connected_pair([NodeRole::Worker, NodeRole::Manager]).await;
        peer.send_frame(&mover.contact(), 1, &frame(10));
        next_frame(&mover).await;
        let any = "127.0.0.1:0".parse().expect("an address");
        crate::quic::socket::rebind(&mover.transport.shared.endpoint, any).expect("rebinds");
        mover.transport.send(&peer.contact(), report(2));
        wait_until(|| connection_count(&peer, &mover) == 0).await;
        peer.send_frame(&mover.contact(), 1, &frame(11));
        assert_eq!(next_frame(&mover).await, (peer.node.clone(), 1, frame(11)));
    });
}

#[test]
fn frames_from_a_removed_node_are_not_delivered() {
    smol::future::block_on(async {
        let (_ca, one, two) = connected_pair([NodeRole::Manager, NodeRole::Worker]).await;
        one.send_frame(&two.contact(), 1, &frame(10));
        next_frame(&two).await;
        let trust = Trust {
            removed: [one.node.clone()].into(),
            ..Trust::default()
        };
        two.transport.set_trust(&trust).expect("trusts");
        wait_until(|| connection_count(&one, &two) == 0 && connection_count(&two, &one) == 0).await;
        one.send_frame(&two.contact(), 1, &frame(10));
        Timer::after(Duration::from_millis(300)).await;
        assert!(two.frames.is_empty());
        assert_eq!(connection_count(&two, &one), 0);
    });
}

#[test]
fn a_node_of_another_cluster_gets_no_frame_connection() {
    smol::future::block_on(async {
        let ca = new_ca();
        let node = key();
        let member = Node::new(&ca, NodeRole::Manager);
        // A node of another cluster, with its own CA.
        let other = self::new_ca();
        let stranger = Node::with_key(&other, NodeRole::Manager, &node);
        let shared = &stranger.transport.shared;
        let tls_state = shared.tls().expect("is a member");
        let config = tls_state.frames.client.clone();
        let name = member.node.as_str();
        let result = crate::peer::dial::handshake(shared, config, member.addr(), name).await;
        assert!(result.is_err());
    });
}
