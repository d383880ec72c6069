//! Tests of joining, certificate renewal and wrong clocks.

use super::*;
use skep_base::threads::Task;
use skep_model::Availability;

pub(super) fn join_request(node: &Node) -> JoinRequest {
    JoinRequest {
        token: Some("SWMTKN-1-x-y".into()),
        csr: node.key.csr().expect("a request"),
        description: b"board".to_vec(),
        advertise: None,
        availability: Availability::Active,
    }
}

/// Spawns a task that approves every join request.
pub(super) fn spawn_admitter(node: &Node, ca: &RootCa, role: NodeRole) -> Task<()> {
    let events = node.events.clone();
    let clock = node.clock.clone();
    let ca = RootCa::load(ca.certificate_pem(), ca.key_pem()).expect("loads");
    skep_base::threads::spawn(async move {
        while let Ok(event) = events.recv().await {
            let Event::Join {
                from,
                request,
                reply,
            } = event
            else {
                continue;
            };
            let cluster = "c1".into();
            let issued = ca.issue(&request.csr, role, &cluster, clock.now(), CERT_LIFETIME);
            reply.respond(JoinDecision::Admitted(Box::new(Admission {
                cluster,
                chain_pem: issued.expect("issues").chain_pem,
                ca_certs_pem: vec![ca.certificate_pem().to_owned()],
                managers: Vec::new(),
                addr: request.advertise.unwrap_or(from),
                ca_crosses_pem: Vec::new(),
            })));
        }
    })
}

fn expect_admitted(response: JoinDecision) -> Membership {
    let JoinDecision::Admitted(admitted) = response else {
        panic!("refused: {response:?}");
    };
    let addr = admitted.addr;
    admitted.into_membership(addr)
}

#[test]
fn a_joining_node_trusts_only_the_pinned_ca() {
    smol::future::block_on(async {
        let ca = new_ca();
        let manager = Node::new(&ca, NodeRole::Manager);
        let _admitting = spawn_admitter(&manager, &ca, NodeRole::Worker);
        let joiner = start(&key(), || NOW, None);

        let wrong = [super::new_ca().digest()];
        let joining = joiner
            .transport
            .join(manager.addr(), &wrong, join_request(&joiner));
        let error = with_timeout(joining).await.expect_err("refused");
        assert!(matches!(error, JoinError::WrongCa(_)), "{error:?}");

        let worker = Node::new(&ca, NodeRole::Worker);
        let pinned = [ca.digest()];
        let joining = joiner
            .transport
            .join(worker.addr(), &pinned, join_request(&joiner));
        let error = with_timeout(joining).await.expect_err("refused");
        assert!(matches!(error, JoinError::NotAManager(_)), "{error:?}");

        let right = [ca.digest()];
        let joining = joiner
            .transport
            .join(manager.addr(), &right, join_request(&joiner));
        let member = expect_admitted(with_timeout(joining).await.expect("answered"));
        assert_eq!(member.addr, joiner.addr());
        joiner
            .transport
            .set_membership(Some(&member))
            .expect("presents");
        let opened = with_timeout(
            joiner
                .transport
                .open_stream(&manager.contact(), StreamKind::Api),
        )
        .await;
        assert!(opened.is_ok());

        // A worker cannot admit nodes.
        let joining = joiner
            .transport
            .join(joiner.addr(), &right, join_request(&joiner));
        assert!(with_timeout(joining).await.is_err());
    });
}

#[test]
fn a_peer_without_a_certificate_may_only_join() {
    smol::future::block_on(async {
        let ca = new_ca();
        let manager = Node::new(&ca, NodeRole::Manager);
        let stranger = start(&key(), || NOW, None);
        let config =
            crate::tls::join_client_config(&[ca.digest()], None, &stranger.clock, Arc::default())
                .expect("configures");
        let shared = &stranger.transport.shared;
        let connecting = crate::peer::dial::handshake(
            shared,
            config,
            manager.addr(),
            crate::tls::JOIN_SERVER_NAME,
        );
        let connection = connecting.await.expect("connects");
        let (mut send, _receive) = connection.open_bi().await.expect("opens");
        crate::channel::codec::write_hello(&mut send, 1, StreamKind::Api)
            .await
            .expect("writes");
        let reason = with_timeout(connection.closed()).await.to_string();
        assert!(reason.contains("may only join"), "{reason}");
        assert!(manager.events.is_empty());
    });
}

#[test]
fn a_dropped_join_request_gets_a_temporary_refusal() {
    smol::future::block_on(async {
        let ca = new_ca();
        let manager = Node::new(&ca, NodeRole::Manager);
        let joiner = start(&key(), || NOW, None);
        let events = manager.events.clone();
        let dropping = skep_base::threads::spawn(async move { drop(events.recv().await) });
        let digests = [ca.digest()];
        let joining = joiner
            .transport
            .join(manager.addr(), &digests, join_request(&joiner));
        let response = with_timeout(joining).await.expect("answered");
        assert!(matches!(
            response,
            JoinDecision::Refused {
                is_transient: true,
                ..
            }
        ));
        dropping.await;
        // A node that is in no cluster accepts no connections.
        let loner = start(&key(), || NOW, None);
        let joining = joiner
            .transport
            .join(loner.addr(), &digests, join_request(&joiner));
        assert!(with_timeout(joining).await.is_err());
    });
}

#[test]
fn an_expired_certificate_is_rejected_but_can_be_renewed() {
    smol::future::block_on(async {
        let ca = new_ca();
        let manager = Node::new(&ca, NodeRole::Manager);
        let _admitting = spawn_admitter(&manager, &ca, NodeRole::Worker);
        let key = key();
        let old = membership(
            &ca,
            &key,
            NodeRole::Worker,
            NOW - 2 * CERT_LIFETIME.as_secs(),
        );
        let worker = start(&key, || NOW, Some(&old));
        let opened = with_timeout(
            worker
                .transport
                .open_stream(&manager.contact(), StreamKind::Api),
        )
        .await;
        assert!(opened.is_err());
        let digests = [ca.digest()];
        let joining = worker
            .transport
            .join(manager.addr(), &digests, join_request(&worker));
        let member = expect_admitted(with_timeout(joining).await.expect("answered"));
        worker
            .transport
            .set_membership(Some(&member))
            .expect("presents");
        let opened = with_timeout(
            worker
                .transport
                .open_stream(&manager.contact(), StreamKind::Api),
        )
        .await;
        assert!(opened.is_ok());
    });
}

#[test]
fn a_clock_at_1970_is_advanced_by_peer_certificates() {
    smol::future::block_on(async {
        let ca = new_ca();
        let manager = Node::new(&ca, NodeRole::Manager);
        let _admitting = spawn_admitter(&manager, &ca, NodeRole::Worker);
        let node = start(&key(), || 0, None);
        assert!(node.clock.now() < NOW);
        let digests = [ca.digest()];
        let joining = node
            .transport
            .join(manager.addr(), &digests, join_request(&node));
        let member = expect_admitted(with_timeout(joining).await.expect("answered"));
        assert_eq!(node.clock.now(), NOW);
        node.transport
            .set_membership(Some(&member))
            .expect("presents");

        // A member's clock is also advanced by the certificate of a connecting peer.
        let key = key();
        let stale = membership(&ca, &key, NodeRole::Worker, NOW - 24 * 3600);
        let stale = start(&key, || 0, Some(&stale));
        assert!(stale.clock.now() < NOW - CERT_LIFETIME.as_secs());
        let newer = Node::new(&ca, NodeRole::Worker);
        newer.transport.send(&stale.contact(), report(1));
        stale.received().await;
        assert_eq!(stale.clock.now(), NOW);
    });
}

#[test]
fn a_node_whose_clock_is_ahead_learns_the_time_from_a_renewal() {
    smol::future::block_on(async {
        let ca = new_ca();
        let manager = Node::new(&ca, NodeRole::Manager);
        let _admitting = spawn_admitter(&manager, &ca, NodeRole::Worker);
        let digests = [ca.digest()];
        let contact = manager.contact();
        let ahead: fn() -> u64 = || NOW + 2 * CERT_LIFETIME.as_secs();
        // In the second case, the CA's signature proves that the manager's certificate has expired.
        for (signed_at, is_accepted) in [(NOW, true), (ahead(), false)] {
            let key = key();
            let member = membership(&ca, &key, NodeRole::Worker, signed_at);
            let worker = start(&key, ahead, Some(&member));
            worker.clock.observe(signed_at);
            let open = || with_timeout(worker.transport.open_stream(&contact, StreamKind::Api));
            assert!(open().await.is_err());
            assert_eq!(worker.clock.is_doubted(), is_accepted);
            let renewal = worker
                .transport
                .join(manager.addr(), &digests, join_request(&worker));
            assert_eq!(with_timeout(renewal).await.is_ok(), is_accepted);
            worker.clock.follow_issuer(NOW);
            // One dial can time out on a busy machine.
            let is_open = open().await.is_ok() || open().await.is_ok() || open().await.is_ok();
            assert_eq!(is_open, is_accepted);
        }
    });
}
