//! Tests of connections across removals, restarts, address changes and certificate changes.

use super::*;
use smol::io::AsyncReadExt as _;

pub(super) fn trust(by: &[&Authority], removed: &[&Node]) -> Trust {
    Trust {
        ca_certs_pem: by.iter().map(|a| a.certificate_pem().to_owned()).collect(),
        removed: removed.iter().map(|node| node.node.clone()).collect(),
        role: NodeRole::Worker,
        ca_crosses_pem: Vec::new(),
    }
}

#[test]
fn a_removed_node_is_disconnected_and_cannot_reconnect() {
    smol::future::block_on(async {
        let (_, two, one) = joined([NodeRole::Manager; 2]).await;
        one.transport.trust(&trust(&[], &[&two])).expect("trusts");
        // The removed node gets the reason now and at every retry.
        let unwelcome = format!("Unwelcome({})", one.node);
        assert_eq!(name(&two.next().await), unwelcome);
        assert_eq!(two.disconnected().await, one.node);
        assert_eq!(one.disconnected().await, two.node);
        // Neither side can connect to the other.
        assert!(
            within(two.transport.open(&one.contact(), Kind::Api))
                .await
                .is_err()
        );
        assert!(
            within(one.transport.open(&two.contact(), Kind::Api))
                .await
                .is_err()
        );
        assert!(one.events.is_empty());
        assert_eq!(name(&two.next().await), unwelcome);
        assert!(two.events.is_empty());
        // It can connect again once it is no longer listed as removed.
        one.transport.trust(&trust(&[], &[])).expect("trusts");
        let opened = within(two.transport.open(&one.contact(), Kind::Api)).await;
        assert!(opened.is_ok());
    });
}

#[test]
fn removal_also_closes_a_replaced_connection_with_an_open_stream() {
    smol::future::block_on(async {
        let (_, two, one) = joined([NodeRole::Manager; 2]).await;
        let _ours = within(two.transport.open(&one.contact(), Kind::Api)).await;
        let _theirs = one.next().await;
        let slot = one.transport.0.slot(&two.contact()).expect("it is known");
        let older = slot.link().expect("they are connected");
        let _newer = two.raw(&one).await;
        until(|| !older.is_current()).await;
        one.transport.trust(&trust(&[], &[&two])).expect("trusts");
        assert!(older.connection.close_reason().is_some());
    });
}

#[test]
fn a_peer_that_restarts_at_a_new_address_is_the_same_peer() {
    smol::future::block_on(async {
        let authority = authority();
        let (lower, higher) = keys();
        let stays = Node::with(&authority, NodeRole::Manager, &lower);
        let before = Node::with(&authority, NodeRole::Worker, &higher);
        meet(&stays, &before).await;
        // As after `kill -9`: no close packet is sent.
        before.deafen();
        Timer::after(limits::AT_ONCE).await;
        let after = Node::with(&authority, NodeRole::Worker, &higher);
        assert_ne!(after.addr(), before.addr());
        after.transport.send(&stays.contact(), &report(2));
        let peer = stays.connected().await;
        assert_eq!((peer.node, peer.addr), (after.node.clone(), after.addr()));
        assert_eq!(number(&stays.received().await.1), 2);
        // Messages go to the new address, even if the caller gives the old one.
        stays.transport.send(&before.contact(), &reported(3));
        assert_eq!(number(&after.received().await.1), 3);
    });
}

#[test]
fn a_stream_read_fails_when_the_peer_restarts() {
    smol::future::block_on(async {
        let authority = authority();
        let (lower, higher) = keys();
        let stays = Node::with(&authority, NodeRole::Manager, &lower);
        let before = Node::with(&authority, NodeRole::Worker, &higher);
        let opened = within(stays.transport.open(&before.contact(), Kind::Api)).await;
        let mut stream = opened.expect("opens");
        stays.connected().await;
        Timer::after(limits::AT_ONCE).await;
        before.deafen();
        let after = Node::with(&authority, NodeRole::Worker, &higher);
        after.transport.send(&stays.contact(), &report(1));
        stays.connected().await;
        let read = within(stream.read(&mut [0; 1])).await;
        assert!(read.is_err(), "it does not wait for ever");
    });
}

#[test]
fn ca_rotation_under_traffic_loses_no_message() {
    smol::future::block_on(async {
        let (old, new) = (authority(), authority());
        let one = Node::new(&old, NodeRole::Manager);
        let two = Node::new(&old, NodeRole::Manager);
        let (sender, to) = (one.transport.clone(), two.contact());
        let saying = crate::threads::spawn(async move {
            for n in 0..1000 {
                sender.send(&to, &reported(n));
                Timer::after(Duration::from_millis(5)).await;
            }
        });
        two.connected().await;
        let both = [&one, &two];
        for node in both {
            node.transport
                .trust(&trust(&[&old, &new], &[]))
                .expect("trusts");
        }
        for node in both {
            let mut member = membership(&new, &node.key, NodeRole::Manager, NOW);
            member.ca_certs_pem = trust(&[&old, &new], &[]).ca_certs_pem;
            node.transport.present(Some(&member)).expect("presents");
        }
        let is_renewed = |a: &Node, b: &Node| {
            let own = a.transport.0.standing().map(|it| it.leaf.clone());
            let link = a.link_to(b);
            link.is_some_and(|link| Some(&link.own) == own.as_ref())
        };
        let counting = crate::threads::spawn({
            let events = two.events.clone();
            async move {
                let mut next = 0;
                while next < 1000 {
                    match events.recv().await {
                        Ok(Event::Heard(Heard::Received { message, .. })) => {
                            assert_eq!(number(&message), next);
                            next += 1;
                        }
                        Ok(Event::Heard(Heard::Connected(_))) => {}
                        other => panic!("{}", other.map_or("end".into(), |e| name(&e))),
                    }
                }
            }
        });
        until(|| is_renewed(&one, &two) && is_renewed(&two, &one)).await;
        for node in both {
            node.transport.trust(&trust(&[&new], &[])).expect("trusts");
        }
        saying.await;
        within(counting).await;
        // A node that missed the rotation is no longer trusted.
        let late = Node::new(&old, NodeRole::Worker);
        let opened = within(late.transport.open(&one.contact(), Kind::Api)).await;
        assert!(opened.is_err());
    });
}

#[test]
fn a_promotion_takes_effect_without_a_restart() {
    smol::future::block_on(async {
        let authority = authority();
        let manager = Node::new(&authority, NodeRole::Manager);
        let worker = Node::new(&authority, NodeRole::Worker);
        worker.transport.send(&manager.contact(), &report(1));
        assert_eq!(manager.connected().await.role, NodeRole::Worker);
        manager.received().await;
        let promoted = membership(&authority, &worker.key, NodeRole::Manager, NOW);
        worker.transport.present(Some(&promoted)).expect("presents");
        // This message waits for the connection with the manager certificate.
        worker
            .transport
            .send(&manager.contact(), &Message::Consensus(vec![1]));
        assert_eq!(manager.connected().await.role, NodeRole::Manager);
        assert_eq!(manager.received().await.1, Message::Consensus(vec![1]));
    });
}

#[test]
fn a_node_that_leaves_can_neither_connect_nor_be_reached() {
    smol::future::block_on(async {
        let (_, two, one) = joined([NodeRole::Worker, NodeRole::Manager]).await;
        two.transport.present(None).expect("leaves");
        assert_eq!(one.disconnected().await, two.node);
        assert!(
            within(one.transport.open(&two.contact(), Kind::Api))
                .await
                .is_err()
        );
        let error = within(two.transport.open(&one.contact(), Kind::Api))
            .await
            .err();
        assert!(error.is_some());
    });
}

#[test]
fn connections_survive_a_rebind() {
    smol::future::block_on(async {
        let (_, roams, stays) = joined([NodeRole::Worker, NodeRole::Manager]).await;
        let any = "127.0.0.1:0".parse().expect("an address");
        socket::rebind(&roams.transport.0.endpoint, any).expect("rebinds");
        roams.transport.send(&stays.contact(), &report(2));
        let (from, message) = stays.received().await;
        assert_eq!(number(&message), 2);
        assert_eq!(from.addr, roams.addr());
        stays.transport.send(&roams.contact(), &reported(3));
        assert_eq!(number(&roams.received().await.1), 3);
    });
}

#[test]
fn a_duplicate_node_key_is_rejected_and_the_original_stays() {
    smol::future::block_on(async {
        let authority = authority();
        let (lower, higher) = keys();
        let manager = Node::with(&authority, NodeRole::Manager, &lower);
        let first = Node::with(&authority, NodeRole::Worker, &higher);
        meet(&first, &manager).await;
        Timer::after(limits::AT_ONCE).await;
        let copy = Node::with(&authority, NodeRole::Worker, &higher);
        assert_eq!(copy.node, first.node);
        copy.transport.send(&manager.contact(), &report(2));
        copy.connected().await;
        let link = copy.link_to(&manager).expect("is connected");
        let why = within(link.connection.closed()).await.to_string();
        assert!(why.contains("already, with the same key"), "{why}");
        let copied = name(&manager.next().await);
        assert!(copied.starts_with("Copied"), "{copied}");
        first.transport.send(&manager.contact(), &report(3));
        let (from, message) = loop {
            match manager.next().await {
                Event::Heard(Heard::Received { from, message }) => break (from, message),
                // The duplicate keeps retrying.
                other => assert!(name(&other).starts_with("Copied")),
            }
        };
        assert_eq!((from.addr, number(&message)), (first.addr(), 3));
    });
}

#[test]
fn an_unresponsive_peer_is_disconnected() {
    smol::future::block_on(async {
        let (_, one, two) = joined([NodeRole::Manager, NodeRole::Worker]).await;
        two.deafen();
        let start = std::time::Instant::now();
        // Send a datagram, as a gossip probe would.
        one.transport.datagram(&two.contact(), b"ping".to_vec());
        assert_eq!(one.disconnected().await, two.node);
        assert!(start.elapsed() >= limits::SILENCE);
    });
}

/// Returns a node and its peer. The peer has restarted after a power loss that the node has not
/// noticed.
async fn restarted_unnoticed() -> (Node, Node) {
    let authority = authority();
    let stays = Node::new(&authority, NodeRole::Manager);
    let key = key();
    let before = Node::with(&authority, NodeRole::Worker, &key);
    let to = before.contact();
    meet(&stays, &before).await;
    Timer::after(limits::AT_ONCE).await;
    // The second call closes the real socket.
    before.deafen();
    before.deafen();
    let member = membership(&authority, &key, NodeRole::Worker, NOW);
    until(|| std::net::UdpSocket::bind(to.addr).is_ok()).await;
    (stays, start_at(to.addr, &key, || NOW, Some(&member)))
}

/// Marks a link as idle.
async fn rest(link: &Link) {
    until(|| lock(&link.pulse).quiet > 0).await;
    lock(&link.pulse).quiet = limits::REST_LOOKS;
}

#[test]
fn an_idle_connection_is_probed_before_and_while_a_stream_uses_it() {
    smol::future::block_on(async {
        let (stays, after) = restarted_unnoticed().await;
        if let Some(forgotten) = stays.link_to(&after) {
            rest(&forgotten).await;
        }
        let opened = within(stays.transport.open(&after.contact(), Kind::Api)).await;
        let _ours = opened.expect("opens");
        after.connected().await;
        let _theirs = after.next().await;
        let link = stays.link_to(&after).expect("is connected");
        rest(&link).await;
        until(|| !link.rests()).await;
    });
}

#[test]
fn a_restart_at_the_same_address_is_detected_by_the_first_packet() {
    smol::future::block_on(async {
        let (stays, after) = restarted_unnoticed().await;
        let to = after.contact();
        let start = std::time::Instant::now();
        stays.transport.datagram(&to, b"probe".to_vec());
        assert_eq!(stays.disconnected().await, to.node);
        stays.transport.send(&to, &reported(2));
        assert_eq!(number(&after.received().await.1), 2);
        assert!(start.elapsed() < limits::SILENCE / 2);
    });
}

#[test]
fn an_unreachable_member_is_found_by_mdns() {
    /// Returns the loopback interface's index, the only one that tests can rely on.
    fn loopback() -> Vec<u32> {
        vec![1]
    }
    smol::future::block_on(async {
        let authority = authority();
        // Bind to all addresses: the kernel chooses the response's source address.
        let any = "0.0.0.0:0".parse().expect("an address");
        let [one, two] = [key(), key()].map(|key| {
            let member = membership(&authority, &key, NodeRole::Manager, NOW);
            start_at(any, &key, || NOW, Some(&member))
        });
        let nowhere = Contact {
            node: two.node.clone(),
            addr: "127.0.0.1:9".parse().expect("an address"),
        };
        one.transport.send(&nowhere, &reported(1));
        for node in [&one, &two] {
            let (lost, losses) = smol::channel::bounded(1);
            let shared = &node.transport.0;
            crate::threads::spawn(mdns::run(Arc::downgrade(shared), losses, loopback)).detach();
            // Trigger queries periodically, as failing dials would.
            crate::threads::spawn(async move {
                while lost.send(()).await.is_ok() {
                    Timer::after(Duration::from_millis(200)).await;
                }
            })
            .detach();
        }
        within(async {
            while one.link_to(&two).is_none() {
                one.transport.send(&nowhere, &reported(1));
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
        let (_, one, two) = joined([NodeRole::Manager, NodeRole::Worker]).await;
        let shared = one.transport.0.clone();
        let slot = shared.slot(&two.contact()).expect("a place");
        let link = slot.link().expect("is connected");
        // A node has one such future per connected peer.
        let bytes = size_of_val(&link::run(shared, slot, link));
        assert!(bytes <= 3_000, "{bytes} bytes");
    });
}

#[test]
fn a_stopped_endpoint_releases_its_port() {
    smol::future::block_on(async {
        let (_, one, two) = joined([NodeRole::Manager, NodeRole::Worker]).await;
        let addr = two.addr();
        two.transport.stop().await;
        // Another test may briefly be using the port.
        until(|| std::net::UdpSocket::bind(addr).is_ok()).await;
        let again = start_at(addr, &key(), || NOW, None);
        assert_eq!(again.addr(), addr);
        assert_eq!(one.disconnected().await, two.node);
    });
}
