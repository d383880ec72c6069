//! Tests of CA rotation with cross-signed certificates, including nodes that were offline when it
//! began.

use super::joins::{join_request, spawn_admitter};
use super::reconnection::trust;
use super::*;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

fn cross_sign(old: &RootCa, new: &RootCa) -> String {
    old.cross_sign(new, NOW).expect("signs")
}

/// Starts a manager that has a certificate from the first CA, presents `crosses` and trusts all the
/// CAs.
fn rotated_manager(all: &[&RootCa], crosses: &[String]) -> Node {
    let key = key();
    let mut member = membership(all[0], &key, NodeRole::Manager, NOW);
    member.ca_certs_pem = trust(all, &[]).ca_certs_pem;
    member.ca_crosses_pem = crosses.to_vec();
    start(&key, || NOW, Some(&member))
}

/// Returns true if nodes that trust only `old` can connect to `manager` and be reached by it.
async fn is_trusted(old: &RootCa, manager: &Node) -> bool {
    let [stale, other] = [(); 2].map(|()| Node::new(old, NodeRole::Worker));
    let to = with_timeout(
        stale
            .transport
            .open_stream(&manager.contact(), StreamKind::Api),
    )
    .await;
    let from = with_timeout(
        manager
            .transport
            .open_stream(&other.contact(), StreamKind::Api),
    )
    .await;
    assert_eq!(to.is_ok(), from.is_ok());
    to.is_ok()
}

#[test]
fn a_node_with_the_old_ca_trusts_the_new_ca_by_cross_signature() {
    smol::future::block_on(async {
        let old = new_ca();
        let new = new_ca();
        let both = [&new, &old];
        let crosses = [cross_sign(&old, &new)];
        assert!(!is_trusted(&old, &rotated_manager(&both, &[])).await);
        assert!(is_trusted(&old, &rotated_manager(&both, &crosses)).await);
        // A cross-signature helps only nodes that trust the CA that made it.
        let foreign = new_ca();
        assert!(!is_trusted(&old, &rotated_manager(&both, &[cross_sign(&foreign, &new)])).await);
        assert!(!is_trusted(&foreign, &rotated_manager(&both, &crosses)).await);

        // A cross-signature added later takes effect without a new node certificate.
        let manager = rotated_manager(&both, &[]);
        let mut update = trust(&both, &[]);
        update.ca_crosses_pem = crosses.to_vec();
        manager.transport.set_trust(&update).expect("trusts");
        assert!(is_trusted(&old, &manager).await);
    });
}

#[test]
fn an_externally_signed_ca_does_not_make_its_issuer_trusted() {
    smol::future::block_on(async {
        let outside = new_ca();
        let own = new_ca();
        let signed = cross_sign(&outside, &own);
        let signed = RootCa::load(&signed, own.key_pem()).expect("loads");
        let [one, two] = [NodeRole::Manager, NodeRole::Worker].map(|role| Node::new(&signed, role));
        connect_pair(&one, &two).await;
        // Other certificates from the external CA are not trusted.
        let foreign = Node::new(&outside, NodeRole::Manager);
        let opened = with_timeout(
            one.transport
                .open_stream(&foreign.contact(), StreamKind::Api),
        )
        .await;
        assert!(opened.is_err());

        let _admitting = spawn_admitter(&one, &signed, NodeRole::Worker);
        let joiner = start(&key(), || NOW, None);
        let pinned = [signed.digest()];
        let joining = joiner
            .transport
            .join(one.addr(), &pinned, join_request(&joiner));
        assert!(with_timeout(joining).await.is_ok());
    });
}

#[test]
fn overlapping_rotations_are_trusted_through_chained_cross_signatures() {
    smol::future::block_on(async {
        let all = [new_ca(), new_ca(), new_ca(), new_ca()];
        let [d, c, b, a] = &all;
        let crosses = [cross_sign(c, d), cross_sign(b, c), cross_sign(a, b)];
        let manager = rotated_manager(&[d, c, b, a], &crosses);
        for known in &all {
            assert!(is_trusted(known, &manager).await);
        }
    });
}

#[test]
fn a_long_chain_or_a_non_ca_intermediate_is_rejected() {
    smol::future::block_on(async {
        let old = new_ca();
        let new = new_ca();
        let both = [&new, &old];
        let long = vec![cross_sign(&old, &new); 4];
        assert!(is_trusted(&old, &rotated_manager(&both, &long[..3])).await);
        assert!(!is_trusted(&old, &rotated_manager(&both, &long)).await);

        let intermediate = |is_ca: IsCa| {
            let mut params = CertificateParams::default();
            params.distinguished_name = rcgen::DistinguishedName::new();
            params.distinguished_name.push(
                DnType::CommonName,
                rcgen::DnValue::PrintableString("swarm-ca".try_into().expect("is printable")),
            );
            params.is_ca = is_ca;
            let key = |ca: &RootCa| KeyPair::from_pem(ca.key_pem()).expect("a key");
            let issuer = Issuer::from_ca_cert_pem(old.certificate_pem(), key(&old));
            let signed = params.signed_by(&key(&new), &issuer.expect("an issuer"));
            signed.expect("signs").pem()
        };
        let authority = intermediate(IsCa::Ca(BasicConstraints::Unconstrained));
        assert!(is_trusted(&old, &rotated_manager(&both, &[authority])).await);
        for is_ca in [IsCa::NoCa, IsCa::ExplicitNoCa] {
            assert!(!is_trusted(&old, &rotated_manager(&both, &[intermediate(is_ca)])).await);
        }
    });
}

#[test]
fn a_cross_signed_link_stays_open_while_either_ca_is_trusted() {
    smol::future::block_on(async {
        let old = new_ca();
        let new = new_ca();
        let manager = rotated_manager(&[&new, &old], &[cross_sign(&old, &new)]);
        let stale = Node::new(&old, NodeRole::Worker);
        connect_pair(&stale, &manager).await;
        // Keep a reference: a closed link is soon removed from its slot.
        let link = stale.link_to(&manager).expect("a link");
        let is_up = || link.connection.close_reason().is_none();
        // Each change verifies the link again, first against the old CA only.
        let other = Node::new(&old, NodeRole::Worker);
        for update in [
            trust(&[&old], &[&other]),
            trust(&[&new, &old], &[]),
            trust(&[&new], &[]),
        ] {
            stale.transport.set_trust(&update).expect("trusts");
            assert!(is_up());
        }
        stale
            .transport
            .set_trust(&trust(&[&old], &[]))
            .expect("trusts");
        assert!(is_up());
        let foreign = new_ca();
        stale
            .transport
            .set_trust(&trust(&[&foreign], &[]))
            .expect("trusts");
        assert!(!is_up());
    });
}

#[test]
fn renewal_accepts_a_cross_signed_ca_but_a_join_token_does_not() {
    smol::future::block_on(async {
        let old = new_ca();
        let new = new_ca();
        let manager = rotated_manager(&[&new, &old], &[cross_sign(&old, &new)]);
        let _admitting = spawn_admitter(&manager, &new, NodeRole::Worker);
        let pinned = [old.digest()];
        // A member renews this way, because its certificate may have expired.
        let stale = Node::new(&old, NodeRole::Worker);
        let joining = stale
            .transport
            .join(manager.addr(), &pinned, join_request(&stale));
        assert!(with_timeout(joining).await.is_ok());
        // A token for the old CA is invalid once the rotation has begun.
        let joiner = start(&key(), || NOW, None);
        let joining = joiner
            .transport
            .join(manager.addr(), &pinned, join_request(&joiner));
        let error = with_timeout(joining).await.expect_err("refused");
        assert!(matches!(error, JoinError::WrongCa(_)), "{error:?}");
        let pinned = [new.digest()];
        let joining = joiner
            .transport
            .join(manager.addr(), &pinned, join_request(&joiner));
        assert!(with_timeout(joining).await.is_ok());
    });
}
