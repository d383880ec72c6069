//! Tests with peers that violate the protocol, with or without a certificate.

use super::*;
use crate::channel::codec::FrameError;
use quinn::VarInt;
use std::net::UdpSocket;

/// Sends `bytes` on a unidirectional stream and returns the reason for which the connection is
/// closed.
async fn close_reason_for(role: NodeRole, bytes: &[u8], end: bool) -> String {
    let ca = new_ca();
    let honest = Node::new(&ca, NodeRole::Manager);
    let hostile = Node::new(&ca, role);
    let connection = hostile.connect_raw(&honest).await;
    let mut stream = connection.open_uni().await.expect("opens");
    stream.write_all(bytes).await.expect("writes");
    if end {
        stream.finish().expect("finishes");
    }
    let reason = with_timeout(connection.closed()).await.to_string();
    assert_eq!(honest.connected().await.node, hostile.node);
    assert_eq!(honest.disconnected().await, hostile.node);
    reason
}

fn hello(kind: StreamKind) -> Vec<u8> {
    crate::channel::codec::encode(&(skep_control::wire::VERSION, kind)).unwrap()
}

fn hello_then(kind: StreamKind, bytes: &[u8]) -> Vec<u8> {
    [&hello(kind), bytes].concat()
}

#[test]
fn messages_not_allowed_for_the_role_or_lane_close_the_connection() {
    smol::future::block_on(async {
        let kind = StreamKind::Messages(Channel::Consensus);
        let reason = close_reason_for(NodeRole::Worker, &hello(kind), false).await;
        assert!(reason.contains("Worker may not open"), "{reason}");
        let control = StreamKind::Messages(Channel::Control);
        let forged = crate::channel::codec::encode(&reported(1)).expect("encodes");
        let reason = close_reason_for(NodeRole::Worker, &hello_then(control, &forged), false).await;
        assert!(
            reason.contains("Worker may not send that message"),
            "{reason}"
        );
        let gossip = StreamKind::Messages(Channel::Gossip);
        let reason = close_reason_for(NodeRole::Manager, &hello_then(gossip, &forged), false).await;
        assert!(reason.contains("another channel"), "{reason}");
    });
}

#[test]
fn malformed_frames_close_the_connection() {
    smol::future::block_on(async {
        let control = StreamKind::Messages(Channel::Control);
        let reason =
            close_reason_for(NodeRole::Manager, &hello_then(control, &[255; 4]), false).await;
        assert!(reason.contains("a frame of 4294967295 bytes"), "{reason}");
        let large = u32::try_from(crate::limits::WORKER_FRAME_MAX + 1).expect("fits");
        let claim = hello_then(control, &large.to_le_bytes());
        let reason = close_reason_for(NodeRole::Worker, &claim, false).await;
        assert!(reason.contains("bytes, where"), "{reason}");
        let half = hello_then(control, &[100, 0, 0, 0, 1, 2, 3]);
        let reason = close_reason_for(NodeRole::Manager, &half, true).await;
        assert!(reason.contains("half a frame"), "{reason}");
        let garbage = hello_then(control, &[2, 0, 0, 0, 2, 9]);
        let reason = close_reason_for(NodeRole::Manager, &garbage, false).await;
        assert!(reason.contains("cannot be read"), "{reason}");
        let reason = close_reason_for(NodeRole::Manager, &[65, 0, 0, 0], false).await;
        assert!(reason.contains("a frame of 65 bytes, where 64"), "{reason}");
    });
}

#[test]
fn unknown_message_kinds_are_skipped() {
    smol::future::block_on(async {
        let ca = new_ca();
        let old = Node::new(&ca, NodeRole::Manager);
        let new = Node::new(&ca, NodeRole::Manager);
        let connection = new.connect_raw(&old).await;
        let mut stream = connection.open_uni().await.expect("opens");
        let unknown = hello_then(
            StreamKind::Messages(Channel::Control),
            &[2, 0, 0, 0, 77, 77],
        );
        let known = crate::channel::codec::encode(&reported(7)).expect("encodes");
        let bytes = [unknown, known].concat();
        stream.write_all(&bytes).await.expect("writes");
        assert_eq!(old.connected().await.node, new.node);
        assert_eq!(old.received().await.1, reported(7));
        assert!(connection.close_reason().is_none());
    });
}

#[test]
fn an_unknown_version_or_stream_kind_aborts_only_the_stream() {
    smol::future::block_on(async {
        let ca = new_ca();
        let old = Node::new(&ca, NodeRole::Manager);
        let new = Node::new(&ca, NodeRole::Manager);
        let connection = new.connect_raw(&old).await;
        for (bytes, expected) in [
            (
                &[3_u8, 0, 0, 0, 9, 0, 0][..],
                "speaks version 1, this program 1",
            ),
            (&[2, 0, 0, 0, 1, 9], "does not know this kind of stream"),
        ] {
            let mut uni = connection.open_uni().await.expect("opens");
            uni.write_all(bytes).await.expect("writes");
            let code = with_timeout(uni.stopped()).await.expect("is told");
            let meaning = crate::channel::codec::describe_code(code.expect("a code"));
            assert!(meaning.contains(expected), "{meaning}");
            let (mut send, mut receive) = connection.open_bi().await.expect("opens");
            send.write_all(bytes).await.expect("writes");
            let fault = with_timeout(crate::channel::codec::read(&mut receive, |_| 10))
                .await
                .err();
            let fault = fault.expect("is told").to_string();
            assert!(fault.contains(expected), "{fault}");
        }
        assert!(connection.close_reason().is_none());
        let version = FrameError::UnknownVersion(9).to_string();
        assert_eq!(version, "a stream of version 9; this program speaks 1");
        let kind = FrameError::UnknownKind {
            version: 1,
            number: 9,
        };
        assert!(kind.to_string().contains("kind 9 in version 1, which"));
    });
}

#[test]
fn floods_are_bounded_by_the_stream_limits() {
    smol::future::block_on(async {
        let ca = new_ca();
        let honest = Node::new(&ca, NodeRole::Manager);
        let hostile = Node::new(&ca, NodeRole::Worker);
        // Garbage packets from an unauthenticated sender.
        let noise = UdpSocket::bind("127.0.0.1:0").expect("binds");
        for n in 0..500_u16 {
            let bytes = vec![n.to_le_bytes()[0]; usize::from(n) * 2];
            noise.send_to(&bytes, honest.addr()).expect("sends");
        }
        // Streams that never complete their first frame.
        let connection = hostile.connect_raw(&honest).await;
        let mut streams = Vec::new();
        let mut bi_streams = Vec::new();
        for _ in 0..crate::limits::UNI_STREAMS_MAX {
            let mut stream = with_timeout(connection.open_uni()).await.expect("opens");
            stream.write_all(&[1]).await.expect("writes");
            streams.push(stream);
        }
        for _ in 0..crate::limits::BI_STREAMS_MAX {
            let (mut send, receive) = with_timeout(connection.open_bi()).await.expect("opens");
            send.write_all(&[1]).await.expect("writes");
            bi_streams.push((send, receive));
        }
        let one_more = or(async { connection.open_uni().await.is_ok() }, async {
            connection.open_bi().await.is_ok()
        });
        let waited = async {
            Timer::after(Duration::from_millis(500)).await;
            false
        };
        assert!(!or(one_more, waited).await);
        // The node still serves other peers.
        let other = Node::new(&ca, NodeRole::Worker);
        other.transport.send(&honest.contact(), report(5));
        assert_eq!(sequence_number(&honest.received().await.1), 5);
        connection.close(VarInt::from_u32(0), b"");
    });
}

#[test]
fn a_ca_distrusted_during_the_handshake_closes_the_connection() {
    smol::future::block_on(async {
        let old = new_ca();
        let new = new_ca();
        let one = Node::new(&old, NodeRole::Manager);
        let two = Node::new(&old, NodeRole::Manager);
        let connection = two.connect_raw(&one).await;
        let trust = Trust {
            ca_certs_pem: vec![new.certificate_pem().to_owned()],
            removed: BTreeSet::new(),
            role: NodeRole::Manager,
            ca_crosses_pem: Vec::new(),
        };
        two.transport.set_trust(&trust).expect("trusts");
        let shared = &two.transport.shared;
        let local_cert = shared.tls().expect("is a member").leaf.clone();
        let chain = crate::tls::peer_chain(&connection).expect("a certificate");
        let link = crate::peer::dial::new_link(
            connection.clone(),
            &chain,
            local_cert,
            true,
            std::time::Instant::now(),
        )
        .expect("a link");
        shared.register(link).await;
        let reason = connection.close_reason().expect("is closed").to_string();
        assert!(reason.contains("closed"), "{reason}");
        assert!(two.link_to(&one).is_none() && two.events.is_empty());
    });
}

#[test]
fn a_foreign_cluster_or_a_wrong_node_id_is_rejected() {
    smol::future::block_on(async {
        let ours = new_ca();
        let theirs = new_ca();
        let one = Node::new(&ours, NodeRole::Manager);
        let stranger = Node::new(&theirs, NodeRole::Manager);
        assert!(
            with_timeout(
                stranger
                    .transport
                    .open_stream(&one.contact(), StreamKind::Api)
            )
            .await
            .is_err()
        );
        // A different node responds at the dialed address.
        let other = Node::new(&ours, NodeRole::Worker);
        let moved = Contact {
            node: node_id(key().public()),
            addr: other.addr(),
        };
        assert!(
            with_timeout(one.transport.open_stream(&moved, StreamKind::Api))
                .await
                .is_err()
        );
        // The same CA, but another cluster ID.
        let key = key();
        let request = key.csr().expect("a request");
        let issued = ours.issue(
            &request,
            NodeRole::Manager,
            &"c2".into(),
            NOW,
            CERT_LIFETIME,
        );
        let mut member = membership(&ours, &key, NodeRole::Manager, NOW);
        member.cluster = "c2".into();
        member.chain_pem = issued.expect("issues").chain_pem;
        let foreign = start(&key, || NOW, Some(&member));
        assert!(
            with_timeout(
                foreign
                    .transport
                    .open_stream(&one.contact(), StreamKind::Api)
            )
            .await
            .is_err()
        );
        assert!(one.events.is_empty());
    });
}
