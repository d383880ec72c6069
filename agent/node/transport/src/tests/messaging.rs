//! Tests of messages, datagrams and streams between members.

use super::*;
use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};

#[test]
fn both_sides_learn_the_peers_id_and_role() {
    smol::future::block_on(async {
        let ca = new_ca();
        let manager = Node::new(&ca, NodeRole::Manager);
        let worker = Node::new(&ca, NodeRole::Worker);
        manager.transport.send(&worker.contact(), reported(7));
        let peer = worker.connected().await;
        assert_eq!((&peer.node, peer.role), (&manager.node, NodeRole::Manager));
        assert_eq!(peer.addr, manager.addr());
        let (from, message) = worker.received().await;
        assert_eq!((from, sequence_number(&message)), (peer, 7));

        let peer = manager.connected().await;
        assert_eq!((&peer.node, peer.role), (&worker.node, NodeRole::Worker));
        // Replies use the same connection.
        for n in 0..10 {
            worker.transport.send(&manager.contact(), report(n));
        }
        for n in 0..10 {
            let (from, message) = manager.received().await;
            assert_eq!((&from.node, sequence_number(&message)), (&worker.node, n));
        }
    });
}

#[test]
fn datagrams_arrive_intact_and_oversized_ones_are_dropped() {
    smol::future::block_on(async {
        let ca = new_ca();
        let one = Node::new(&ca, NodeRole::Manager);
        let two = Node::new(&ca, NodeRole::Worker);
        // Only the newest few are queued while the node is dialed.
        for n in 0..10 {
            one.transport
                .send_datagram(&two.contact(), vec![n; DATAGRAM_MAX]);
        }
        two.connected().await;
        let mut last = 0;
        for _ in 0..crate::limits::QUEUED_DATAGRAMS_MAX {
            if let Event::Engine(TransportEvent::Datagram { from, bytes }) = two.next_event().await
            {
                assert_eq!((&from.node, bytes.len()), (&one.node, DATAGRAM_MAX));
                last = bytes[0];
            }
        }
        assert_eq!(last, 9);
        one.transport
            .send_datagram(&two.contact(), vec![0; DATAGRAM_MAX + 1]);
        two.transport
            .send_datagram(&one.contact(), b"back".to_vec());
        one.connected().await;
        let Event::Engine(TransportEvent::Datagram { bytes, .. }) = one.next_event().await else {
            panic!("expected a datagram");
        };
        assert_eq!(bytes, b"back");
        assert!(two.events.is_empty());
    });
}

#[test]
fn a_stream_carries_a_request_and_its_response() {
    smol::future::block_on(async {
        let ca = new_ca();
        let worker = Node::new(&ca, NodeRole::Worker);
        let manager = Node::new(&ca, NodeRole::Manager);
        let events = manager.events.clone();
        let client = worker.transport.clone();
        let server = skep_base::threads::spawn(async move {
            while let Ok(event) = events.recv().await {
                if let Event::Api { from, mut stream } = event {
                    let mut request = String::new();
                    stream.read_to_string(&mut request).await.expect("reads");
                    let response = format!("{request} from {}", from.node);
                    stream.write_all(response.as_bytes()).await.expect("writes");
                    stream.close().await.expect("closes");
                    return;
                }
            }
        });
        let opened = with_timeout(client.open_stream(&manager.contact(), StreamKind::Api)).await;
        let mut stream = opened.expect("opens");
        stream.write_all(b"hello").await.expect("writes");
        stream.close().await.expect("closes");
        let mut response = String::new();
        with_timeout(stream.read_to_string(&mut response))
            .await
            .expect("reads");
        assert_eq!(response, format!("hello from {}", worker.node));
        server.await;

        let unknown = Contact {
            node: node_id(key().public()),
            addr: "127.0.0.1:9".parse().expect("an address"),
        };
        let error = with_timeout(client.open_stream(&unknown, StreamKind::Api))
            .await
            .err();
        assert!(
            error
                .expect("refused")
                .message
                .contains("cannot be reached")
        );
    });
}

#[test]
fn a_large_message_does_not_delay_small_ones() {
    const LARGE: usize = 20 << 20;
    smol::future::block_on(async {
        let (_, one, two) = connected_pair([NodeRole::Manager; 2]).await;
        let from = one.transport.clone();
        let to = two.contact();
        from.send(&to, Message::Consensus(vec![7; LARGE]));
        for _ in 0..20 {
            from.send(&to, Message::Consensus(vec![2]));
        }
        let mut before = 0;
        loop {
            match two.received().await.1 {
                Message::Consensus(bytes) if bytes.len() == LARGE => break,
                Message::Consensus(bytes) => before += bytes.len(),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(before, 20);
    });
}

#[test]
fn a_simultaneous_dial_leaves_one_connection_and_loses_nothing() {
    smol::future::block_on(async {
        for _ in 0..2 {
            let ca = new_ca();
            let one = Node::new(&ca, NodeRole::Manager);
            let two = Node::new(&ca, NodeRole::Manager);
            for n in 0..50 {
                one.transport.send(&two.contact(), reported(n));
                two.transport.send(&one.contact(), reported(n));
            }
            for n in 0..50 {
                assert_eq!(sequence_number(&one.received().await.1), n);
                assert_eq!(sequence_number(&two.received().await.1), n);
            }
            wait_until(|| {
                let a = one.link_to(&two);
                let b = two.link_to(&one);
                a.zip(b).is_some_and(|(a, b)| a.dialed != b.dialed)
            })
            .await;
            // The other connection closes without an event.
            let endpoints = [
                &one.transport.shared.endpoint,
                &two.transport.shared.endpoint,
            ];
            wait_until(|| endpoints.iter().all(|it| it.open_connections() == 1)).await;
            assert!(one.events.is_empty() && two.events.is_empty());
        }
    });
}

#[test]
fn a_full_control_lane_closes_the_connection() {
    smol::future::block_on(async {
        let (_, one, two) = connected_pair([NodeRole::Manager; 2]).await;
        // The events of `two` are not consumed, so its windows fill up, and then the queue.
        let large = Message::Report {
            report: Box::new(Report {
                description: Some(skep_model::NodeDescription {
                    hostname: "h".repeat(200_000),
                    ..Default::default()
                }),
                ..Report::default()
            }),
            storage: None,
        };
        with_timeout(async {
            while one
                .link_to(&two)
                .is_some_and(|link| link.connection.close_reason().is_none())
            {
                one.transport.send(&two.contact(), large.clone());
                Timer::after(Duration::from_millis(1)).await;
            }
        })
        .await;
        assert_eq!(one.disconnected().await, two.node);
    });
}
