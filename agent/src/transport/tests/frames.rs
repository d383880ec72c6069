//! Tests of overlay frames tunnelled in QUIC datagrams.

use super::*;

fn frame(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at % 251) as u8).collect()
}

async fn landed(node: &Node) -> (NodeId, u32, Vec<u8>) {
    within(node.frames.recv()).await.expect("a frame")
}

/// Returns the number of frame connections from `node` to `other`.
fn open(node: &Node, other: &Node) -> usize {
    node.transport.0.frames.count(&other.node)
}

#[test]
fn frames_of_any_size_arrive_intact_with_their_senders_id() {
    smol::future::block_on(async {
        let (_authority, one, two) = joined([NodeRole::Manager, NodeRole::Worker]).await;
        for length in [1, 60, 1412, 1464, 9014] {
            // These are queued while the connection is made.
            one.transport.carry(&two.contact(), 4097, &frame(length));
        }
        let mut lengths = Vec::new();
        for _ in 0..5 {
            let (from, vni, bytes) = landed(&two).await;
            assert_eq!((&from, vni), (&one.node, 4097));
            assert_eq!(bytes, frame(bytes.len()));
            lengths.push(bytes.len());
        }
        lengths.sort_unstable();
        assert_eq!(lengths, [1, 60, 1412, 1464, 9014]);
        // The reply uses the same connection.
        two.transport.carry(&one.contact(), 5, &frame(7));
        assert_eq!(landed(&one).await, (two.node.clone(), 5, frame(7)));
        assert_eq!((open(&one, &two), open(&two, &one)), (1, 1));
    });
}

#[test]
fn an_unreachable_node_is_asked_to_dial_back() {
    smol::future::block_on(async {
        // `one` dialed `two`, and `two` has an unreachable address for `one`.
        let (_authority, one, two) = joined([NodeRole::Worker, NodeRole::Manager]).await;
        let nowhere = Contact {
            node: one.node.clone(),
            addr: "127.0.0.1:1".parse().expect("an address"),
        };
        two.transport.carry(&nowhere, 9, &frame(100));
        assert_eq!(landed(&one).await, (two.node.clone(), 9, frame(100)));
        assert_eq!(open(&two, &one), 1);
    });
}

#[test]
fn frames_follow_a_node_to_its_new_address() {
    smol::future::block_on(async {
        let (_authority, roams, stays) = joined([NodeRole::Worker, NodeRole::Manager]).await;
        stays.transport.carry(&roams.contact(), 1, &frame(10));
        landed(&roams).await;
        let any = "127.0.0.1:0".parse().expect("an address");
        socket::rebind(&roams.transport.0.endpoint, any).expect("rebinds");
        roams.transport.send(&stays.contact(), &report(2));
        until(|| open(&stays, &roams) == 0).await;
        stays.transport.carry(&roams.contact(), 1, &frame(11));
        assert_eq!(landed(&roams).await, (stays.node.clone(), 1, frame(11)));
    });
}

#[test]
fn frames_from_a_removed_node_are_not_delivered() {
    smol::future::block_on(async {
        let (_authority, one, two) = joined([NodeRole::Manager, NodeRole::Worker]).await;
        one.transport.carry(&two.contact(), 1, &frame(10));
        landed(&two).await;
        let trust = Trust {
            removed: [one.node.clone()].into(),
            ..Trust::default()
        };
        two.transport.trust(&trust).expect("trusts");
        until(|| open(&one, &two) == 0 && open(&two, &one) == 0).await;
        one.transport.carry(&two.contact(), 1, &frame(10));
        Timer::after(Duration::from_millis(300)).await;
        assert!(two.frames.is_empty());
        assert_eq!(open(&two, &one), 0);
    });
}

#[test]
fn a_node_of_another_cluster_gets_no_frame_connection() {
    smol::future::block_on(async {
        let (authority, node) = (authority(), key());
        let member = Node::new(&authority, NodeRole::Manager);
        // A node of another cluster, with its own CA.
        let other = self::authority();
        let stranger = Node::with(&other, NodeRole::Manager, &node);
        let shared = &stranger.transport.0;
        let standing = shared.standing().expect("is a member");
        let config = standing.frames.client.clone();
        let name = member.node.as_str();
        let made = dial::handshake(shared, config, member.addr(), name).await;
        assert!(made.is_err());
    });
}
