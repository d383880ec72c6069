//! Tests of connections across removals, restarts, address changes and certificate changes.

use super::*;
use smol::io::AsyncReadExt as _;

pub(super) fn trust(cas: &[&RootCa], removed: &[&Node]) -> Trust {
    Trust {
        ca_certs_pem: cas.iter().map(|a| a.certificate_pem().to_owned()).collect(),
        removed: removed.iter().map(|node| node.node.clone()).collect(),
        role: NodeRole::Worker,
        ca_crosses_pem: Vec::new(),
    }
}

#[test]
fn a_removed_node_is_disconnected_and_cannot_reconnect() {
    smol::future::block_on(async {
        let (_, two, one) = connected_pair([NodeRole::Manager; 2]).await;
        one.transport
            .set_trust(&trust(&[], &[&two]))
            .expect("trusts");
        // The removed node gets the reason now and at every retry.
        let rejected = format!("Unwelcome({})", one.node);
        assert_eq!(describe(&two.next_event().await), rejected);
        assert_eq!(two.disconnected().await, one.node);
        assert_eq!(one.disconnected().await, two.node);
        // Neither side can connect to the other.
        assert!(
            with_timeout(two.transport.open_stream(&one.contact(), StreamKind::Api))
                .await
                .is_err()
        );
        assert!(
            with_timeout(one.transport.open_stream(&two.contact(), StreamKind::Api))
                .await
                .is_err()
        );
        assert!(one.events.is_empty());
        assert_eq!(describe(&two.next_event().await), rejected);
        assert!(two.events.is_empty());
        // It can connect again once it is no longer listed as removed.
        one.transport.set_trust(&trust(&[], &[])).expect("trusts");
        let opened = with_timeout(two.transport.open_stream(&one.contact(), StreamKind::Api)).await;
        assert!(opened.is_ok());
    });
}

#[test]
fn removal_also_closes_a_replaced_connection_with_an_open_stream() {
    smol::future::block_on(async {
        let (_, two, one) = connected_pair([NodeRole::Manager; 2]).await;
        let _ours = with_timeout(two.transport.open_stream(&one.contact(), StreamKind::Api)).await;
        let _theirs = one.next_event().await;
        let peer = one
            .transport
            .shared
            .peer(&two.contact())
            .expect("it is known");
        let older = peer.link().expect("they are connected");
        let _newer = two.connect_raw(&one).await;
        wait_until(|| !older.is_current()).await;
        one.transport
            .set_trust(&trust(&[], &[&two]))
            .expect("trusts");
        assert!(older.connection.close_reason().is_some());
    });
}

#[test]
fn a_peer_that_restarts_at_a_new_address_is_the_same_peer() {
    smol::future::block_on(async {
        let ca = new_ca();
        let (lower, higher) = ordered_keys();
        let stable = Node::with_key(&ca, NodeRole::Manager, &lower);
        let before = Node::with_key(&ca, NodeRole::Worker, &higher);
        connect_pair(&stable, &before).await;
        // As after `kill -9`: no close packet is sent.
        before.blackhole();
        Timer::after(crate::limits::SIMULTANEOUS_DIAL).await;
        let after = Node::with_key(&ca, NodeRole::Worker, &higher);
        assert_ne!(after.addr(), before.addr());
        after.transport.send(&stable.contact(), report(2));
        let peer = stable.connected().await;
        assert_eq!((peer.node, peer.addr), (after.node.clone(), after.addr()));
        assert_eq!(sequence_number(&stable.received().await.1), 2);
        // Messages go to the new address, even if the caller gives the old one.
        stable.transport.send(&before.contact(), reported(3));
        assert_eq!(sequence_number(&after.received().await.1), 3);
    });
}

#[test]
fn a_stream_read_fails_when_the_peer_restarts() {
    smol::future::block_on(async {
        let ca = new_ca();
        let (lower, higher) = ordered_keys();
        let stable = Node::with_key(&ca, NodeRole::Manager, &lower);
        let before = Node::with_key(&ca, NodeRole::Worker, &higher);
        let opened = with_timeout(
            stable
                .transport
                .open_stream(&before.contact(), StreamKind::Api),
        )
        .await;
        let mut stream = opened.expect("opens");
        stable.connected().await;
        Timer::after(crate::limits::SIMULTANEOUS_DIAL).await;
        before.blackhole();
        let after = Node::with_key(&ca, NodeRole::Worker, &higher);
        after.transport.send(&stable.contact(), report(1));
        stable.connected().await;
        let read = with_timeout(stream.read(&mut [0; 1])).await;
        assert!(read.is_err(), "it does not wait for ever");
    });
}

#[test]
fn ca_rotation_under_traffic_loses_no_message() {
    smol::future::block_on(async {
        let old = new_ca();
        let new = new_ca();
        let one = Node::new(&old, NodeRole::Manager);
        let two = Node::new(&old, NodeRole::Manager);
        let sender = one.transport.clone();
        let to = two.contact();
        let sending = skep_base::threads::spawn(async move {
            for n in 0..1000 {
                sender.send(&to, reported(n));
                Timer::after(Duration::from_millis(5)).await;
            }
        });
        two.connected().await;
        let both = [&one, &two];
        for node in both {
            node.transport
                .set_trust(&trust(&[&old, &new], &[]))
                .expect("trusts");
        }
        for node in both {
            let mut member = membership(&new, &node.key, NodeRole::Manager, NOW);
            member.ca_certs_pem = trust(&[&old, &new], &[]).ca_certs_pem;
            node.transport
                .set_membership(Some(&member))
                .expect("presents");
        }
        let is_renewed = |a: &Node, b: &Node| {
            let own = a.transport.shared.tls().map(|it| it.leaf.clone());
            let link = a.link_to(b);
            link.is_some_and(|link| Some(&link.local_cert) == own.as_ref())
        };
        let counting = skep_base::threads::spawn({
            let events = two.events.clone();
            async move {
                let mut next = 0;
                while next < 1000 {
                    match events.recv().await {
                        Ok(Event::Engine(TransportEvent::Received { message, .. })) => {
                            assert_eq!(sequence_number(&message), next);
                            next += 1;
                        }
                        Ok(Event::Engine(TransportEvent::Connected(_))) => {}
                        other => panic!("{}", other.map_or("end".into(), |e| describe(&e))),
                    }
                }
            }
        });
        wait_until(|| is_renewed(&one, &two) && is_renewed(&two, &one)).await;
        // Dropping the old CA would close a replaced connection with its last message in flight.
        let peer = one.transport.shared.members().peers[&two.contact().node].clone();
        let open = || {
            peer.state()
                .links()
                .filter(|it| it.connection.close_reason().is_none())
                .count()
        };
        wait_until(|| open() == 1).await;
        for node in both {
            node.transport
                .set_trust(&trust(&[&new], &[]))
                .expect("trusts");
        }
        sending.await;
        with_timeout(counting).await;
        // A node that missed the rotation is no longer trusted.
        let late = Node::new(&old, NodeRole::Worker);
        let opened =
            with_timeout(late.transport.open_stream(&one.contact(), StreamKind::Api)).await;
        assert!(opened.is_err());
    });
}

#[test]
fn a_new_certificate_reaches_a_peer_that_refuses_it_for_a_while() {
    smol::future::block_on(async {
        let (old, one, two) = connected_pair([NodeRole::Manager; 2]).await;
        let new = new_ca();
        let both = trust(&[&old, &new], &[]);
        let mut member = membership(&new, &one.key, NodeRole::Manager, NOW);
        member.ca_certs_pem = both.ca_certs_pem.clone();
        one.transport
            .set_membership(Some(&member))
            .expect("presents");
        let leaf = one.transport.shared.tls().expect("a member").leaf.clone();
        let is_renewed = || one.link_to(&two).expect("a connection").local_cert == leaf;
        Timer::after(Duration::from_secs(5)).await;
        assert!(!is_renewed(), "the peer does not trust the new CA yet");
        two.transport.set_trust(&both).expect("trusts");
        wait_until(is_renewed).await;
    });
}

#[test]
fn a_promotion_takes_effect_without_a_restart() {
    smol::future::block_on(async {
        let ca = new_ca();
        let manager = Node::new(&ca, NodeRole::Manager);
        let worker = Node::new(&ca, NodeRole::Worker);
        worker.transport.send(&manager.contact(), report(1));
        assert_eq!(manager.connected().await.role, NodeRole::Worker);
        manager.received().await;
        let promoted = membership(&ca, &worker.key, NodeRole::Manager, NOW);
        worker
            .transport
            .set_membership(Some(&promoted))
            .expect("presents");
        // This message waits for the connection with the manager certificate.
        worker
            .transport
            .send(&manager.contact(), Message::Consensus(vec![1]));
        assert_eq!(manager.connected().await.role, NodeRole::Manager);
        assert_eq!(manager.received().await.1, Message::Consensus(vec![1]));
    });
}

#[test]
fn a_node_that_leaves_can_neither_connect_nor_be_reached() {
    smol::future::block_on(async {
        let (_, two, one) = connected_pair([NodeRole::Worker, NodeRole::Manager]).await;
        two.transport.set_membership(None).expect("leaves");
        assert_eq!(one.disconnected().await, two.node);
        assert!(
            with_timeout(one.transport.open_stream(&two.contact(), StreamKind::Api))
                .await
                .is_err()
        );
        let error = with_timeout(two.transport.open_stream(&one.contact(), StreamKind::Api))
            .await
            .err();
        assert!(error.is_some());
    });
}

#[test]
fn connections_survive_a_rebind() {
    smol::future::block_on(async {
        let (_, mover, stable) = connected_pair([NodeRole::Worker, NodeRole::Manager]).await;
        let any = "127.0.0.1:0".parse().expect("an address");
        crate::quic::socket::rebind(&mover.transport.shared.endpoint, any).expect("rebinds");
        mover.transport.send(&stable.contact(), report(2));
        let (from, message) = stable.received().await;
        assert_eq!(sequence_number(&message), 2);
        assert_eq!(from.addr, mover.addr());
        stable.transport.send(&mover.contact(), reported(3));
        assert_eq!(sequence_number(&mover.received().await.1), 3);
    });
}

#[test]
fn a_duplicate_node_key_is_rejected_and_the_original_stays() {
    smol::future::block_on(async {
        let ca = new_ca();
        let (lower, higher) = ordered_keys();
        let manager = Node::with_key(&ca, NodeRole::Manager, &lower);
        let first = Node::with_key(&ca, NodeRole::Worker, &higher);
        connect_pair(&first, &manager).await;
        Timer::after(crate::limits::SIMULTANEOUS_DIAL).await;
        let copy = Node::with_key(&ca, NodeRole::Worker, &higher);
        assert_eq!(copy.node, first.node);
        copy.transport.send(&manager.contact(), report(2));
        copy.connected().await;
        let link = copy.link_to(&manager).expect("is connected");
        let reason = with_timeout(link.connection.closed()).await.to_string();
        assert!(reason.contains("already, with the same key"), "{reason}");
        let copied = describe(&manager.next_event().await);
        assert!(copied.starts_with("Copied"), "{copied}");
        first.transport.send(&manager.contact(), report(3));
        let (from, message) = loop {
            match manager.next_event().await {
                Event::Engine(TransportEvent::Received { from, message }) => {
                    break (from, message);
                }
                // The duplicate keeps retrying.
                other => assert!(describe(&other).starts_with("Copied")),
            }
        };
        assert_eq!((from.addr, sequence_number(&message)), (first.addr(), 3));
    });
}

#[test]
fn an_unresponsive_peer_is_disconnected() {
    smol::future::block_on(async {
        let (_, one, two) = connected_pair([NodeRole::Manager, NodeRole::Worker]).await;
        two.blackhole();
        let start = std::time::Instant::now();
        // Send a datagram, as a gossip probe would.
        one.transport
            .send_datagram(&two.contact(), b"ping".to_vec());
        assert_eq!(one.disconnected().await, two.node);
        assert!(start.elapsed() >= crate::limits::DEAD_PEER_TIMEOUT);
    });
}

#[test]
fn an_overload_lengthens_the_waits_for_a_peer_and_for_a_handshake() {
    smol::future::block_on(async {
        let (_, one, two) = connected_pair([NodeRole::Manager, NodeRole::Worker]).await;
        one.transport.set_slowdown(2);
        // The second call closes the real socket, on which the peer could still send a reset.
        two.blackhole();
        two.blackhole();
        let start = std::time::Instant::now();
        let shared = &one.transport.shared;
        one.transport
            .send_datagram(&two.contact(), b"ping".to_vec());
        let client = shared.tls().unwrap().client.clone();
        let dialed = crate::peer::dial::handshake(shared, client, two.addr(), two.node.as_str());
        assert!(dialed.await.is_err());
        assert!(start.elapsed() >= 2 * crate::limits::HANDSHAKE_TIMEOUT);
        assert_eq!(one.disconnected().await, two.node);
        assert!(start.elapsed() >= 2 * crate::limits::DEAD_PEER_TIMEOUT);
    });
}

/// Returns a node and its peer. The peer has restarted after a power loss that the node has not
/// noticed.
async fn restarted_unnoticed() -> (Node, Node) {
    let ca = new_ca();
    let stable = Node::new(&ca, NodeRole::Manager);
    let key = key();
    let before = Node::with_key(&ca, NodeRole::Worker, &key);
    let to = before.contact();
    connect_pair(&stable, &before).await;
    Timer::after(crate::limits::SIMULTANEOUS_DIAL).await;
    // The second call closes the real socket.
    before.blackhole();
    before.blackhole();
    let member = membership(&ca, &key, NodeRole::Worker, NOW);
    wait_until(|| std::net::UdpSocket::bind(to.addr).is_ok()).await;
    (stable, start_at(to.addr, &key, || NOW, Some(&member)))
}

/// Marks a link as idle.
async fn mark_idle(link: &Link) {
    wait_until(|| lock(&link.liveness).idle_checks > 0).await;
    lock(&link.liveness).idle_checks = crate::limits::IDLE_CHECKS;
}

#[test]
fn an_idle_connection_is_probed_before_and_while_a_stream_uses_it() {
    smol::future::block_on(async {
        let (stable, after) = restarted_unnoticed().await;
        if let Some(stale) = stable.link_to(&after) {
            mark_idle(&stale).await;
        }
        let opened = with_timeout(
            stable
                .transport
                .open_stream(&after.contact(), StreamKind::Api),
        )
        .await;
        let _ours = opened.expect("opens");
        after.connected().await;
        let _theirs = after.next_event().await;
        let link = stable.link_to(&after).expect("is connected");
        mark_idle(&link).await;
        wait_until(|| !link.is_idle()).await;
    });
}

#[test]
fn a_restart_at_the_same_address_is_detected_by_the_first_packet() {
    smol::future::block_on(async {
        let (stable, after) = restarted_unnoticed().await;
        let to = after.contact();
        let old_link = stable.link_to(&after).expect("is connected");
        stable.transport.send_datagram(&to, b"probe".to_vec());
        assert_eq!(stable.disconnected().await, to.node);
        stable.transport.send(&to, reported(2));
        assert_eq!(sequence_number(&after.received().await.1), 2);
        // The liveness check would have closed it locally.
        let reason = old_link.connection.close_reason();
        assert_eq!(reason, Some(quinn::ConnectionError::Reset));
    });
}

#[test]
fn an_unreachable_member_is_found_by_mdns() {
    /// Returns the loopback interface's index, the only one that tests can rely on.
    fn loopback() -> Vec<u32> {
        vec![1]
    }
    smol::future::block_on(async {
        let ca = new_ca();
        // Bind to all addresses: the kernel chooses the response's source address.
        let any = "0.0.0.0:0".parse().expect("an address");
        let [one, two] = [key(), key()].map(|key| {
            let member = membership(&ca, &key, NodeRole::Manager, NOW);
            start_at(any, &key, || NOW, Some(&member))
        });
        let unreachable = Contact {
            node: two.node.clone(),
            addr: "127.0.0.1:9".parse().expect("an address"),
        };
        one.transport.send(&unreachable, reported(1));
        for node in [&one, &two] {
            let (trigger, triggers) = smol::channel::bounded(1);
            let shared = &node.transport.shared;
            skep_base::threads::spawn(crate::discovery::run(
                Arc::downgrade(shared),
                triggers,
                loopback,
            ))
            .detach();
            // Trigger queries periodically, as failing dials would.
            skep_base::threads::spawn(async move {
                while trigger.send(()).await.is_ok() {
                    Timer::after(Duration::from_millis(200)).await;
                }
            })
            .detach();
        }
        with_timeout(async {
            while one.link_to(&two).is_none() {
                one.transport.send(&unreachable, reported(1));
                Timer::after(Duration::from_millis(100)).await;
            }
        })
        .await;
        assert_eq!(two.connected().await.node, one.node);
    });
}

#[test]
fn the_connection_driver_future_stays_small() {
    smol::future::block_on(async {
        let (_, one, two) = connected_pair([NodeRole::Manager, NodeRole::Worker]).await;
        let shared = one.transport.shared.clone();
        let peer = shared.peer(&two.contact()).expect("a peer");
        let link = peer.link().expect("is connected");
        // A node has one such future per connected peer.
        let bytes = size_of_val(&crate::peer::connection::run(shared, peer, link));
        assert!(bytes <= 3_000, "{bytes} bytes");
    });
}

#[test]
fn a_stopped_endpoint_releases_its_port() {
    smol::future::block_on(async {
        let (_, one, two) = connected_pair([NodeRole::Manager, NodeRole::Worker]).await;
        let addr = two.addr();
        two.transport.stop().await;
        // Another test may briefly be using the port.
        wait_until(|| std::net::UdpSocket::bind(addr).is_ok()).await;
        let again = start_at(addr, &key(), || NOW, None);
        assert_eq!(again.addr(), addr);
        assert_eq!(one.disconnected().await, two.node);
    });
}
