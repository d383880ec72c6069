//! Tests of CA rotation with cross-signed certificates, including nodes that were offline when it
//! began.

use super::joins::{admit, ask};
use super::lasting::trust;
use super::*;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

fn cross(old: &Authority, new: &Authority) -> String {
    old.cross(new, NOW).expect("signs")
}

/// Starts a manager that has a certificate from the first CA, presents `crosses` and trusts all the
/// CAs.
fn awake(all: &[&Authority], crosses: &[String]) -> Node {
    let key = key();
    let mut member = membership(all[0], &key, NodeRole::Manager, NOW);
    member.ca_certs_pem = trust(all, &[]).ca_certs_pem;
    member.ca_crosses_pem = crosses.to_vec();
    start(&key, || NOW, Some(&member))
}

/// Returns true if nodes that trust only `old` can connect to `awake` and be reached by it.
async fn is_believed(old: &Authority, awake: &Node) -> bool {
    let [late, other] = [(); 2].map(|()| Node::new(old, NodeRole::Worker));
    let to = within(late.transport.open(&awake.contact(), Kind::Api)).await;
    let from = within(awake.transport.open(&other.contact(), Kind::Api)).await;
    assert_eq!(to.is_ok(), from.is_ok());
    to.is_ok()
}

#[test]
fn a_node_with_the_old_ca_trusts_the_new_ca_by_cross_signature() {
    smol::future::block_on(async {
        let (old, new) = (authority(), authority());
        let both = [&new, &old];
        let crosses = [cross(&old, &new)];
        assert!(!is_believed(&old, &awake(&both, &[])).await);
        assert!(is_believed(&old, &awake(&both, &crosses)).await);
        // A cross-signature helps only nodes that trust the CA that made it.
        let strange = authority();
        assert!(!is_believed(&old, &awake(&both, &[cross(&strange, &new)])).await);
        assert!(!is_believed(&strange, &awake(&both, &crosses)).await);

        // A cross-signature added later takes effect without a new node certificate.
        let awake = awake(&both, &[]);
        let mut told = trust(&both, &[]);
        told.ca_crosses_pem = crosses.to_vec();
        awake.transport.trust(&told).expect("trusts");
        assert!(is_believed(&old, &awake).await);
    });
}

#[test]
fn an_externally_signed_ca_does_not_make_its_issuer_trusted() {
    smol::future::block_on(async {
        let (outside, own) = (authority(), authority());
        let signed = cross(&outside, &own);
        let signed = Authority::load(&signed, own.key_pem()).expect("loads");
        let [one, two] = [NodeRole::Manager, NodeRole::Worker].map(|role| Node::new(&signed, role));
        meet(&one, &two).await;
        // Other certificates from the external CA are not trusted.
        let strange = Node::new(&outside, NodeRole::Manager);
        let opened = within(one.transport.open(&strange.contact(), Kind::Api)).await;
        assert!(opened.is_err());

        let _admitting = admit(&one, &signed, NodeRole::Worker);
        let joiner = start(&key(), || NOW, None);
        let pinned = [signed.digest()];
        let asked = joiner.transport.join(one.addr(), &pinned, ask(&joiner));
        assert!(within(asked).await.is_ok());
    });
}

#[test]
fn overlapping_rotations_are_trusted_through_chained_cross_signatures() {
    smol::future::block_on(async {
        let all = [authority(), authority(), authority(), authority()];
        let [d, c, b, a] = &all;
        let crosses = [cross(c, d), cross(b, c), cross(a, b)];
        let awake = awake(&[d, c, b, a], &crosses);
        for known in &all {
            assert!(is_believed(known, &awake).await);
        }
    });
}

#[test]
fn a_long_chain_or_a_non_ca_intermediate_is_rejected() {
    smol::future::block_on(async {
        let (old, new) = (authority(), authority());
        let both = [&new, &old];
        let long = vec![cross(&old, &new); 4];
        assert!(is_believed(&old, &awake(&both, &long[..3])).await);
        assert!(!is_believed(&old, &awake(&both, &long)).await);

        let made = |is_ca: IsCa| {
            let mut params = CertificateParams::default();
            params.distinguished_name = rcgen::DistinguishedName::new();
            params.distinguished_name.push(
                DnType::CommonName,
                rcgen::DnValue::PrintableString("swarm-ca".try_into().expect("is printable")),
            );
            params.is_ca = is_ca;
            let key = |of: &Authority| KeyPair::from_pem(of.key_pem()).expect("a key");
            let issuer = Issuer::from_ca_cert_pem(old.certificate_pem(), key(&old));
            let signed = params.signed_by(&key(&new), &issuer.expect("an issuer"));
            signed.expect("signs").pem()
        };
        let authority = made(IsCa::Ca(BasicConstraints::Unconstrained));
        assert!(is_believed(&old, &awake(&both, &[authority])).await);
        for is_ca in [IsCa::NoCa, IsCa::ExplicitNoCa] {
            assert!(!is_believed(&old, &awake(&both, &[made(is_ca)])).await);
        }
    });
}

#[test]
fn a_cross_signed_link_stays_open_while_either_ca_is_trusted() {
    smol::future::block_on(async {
        let (old, new) = (authority(), authority());
        let awake = awake(&[&new, &old], &[cross(&old, &new)]);
        let late = Node::new(&old, NodeRole::Worker);
        meet(&late, &awake).await;
        // Keep a reference: a closed link is soon removed from its slot.
        let link = late.link_to(&awake).expect("a link");
        let is_up = || link.connection.close_reason().is_none();
        // Each change verifies the link again, first against the old CA only.
        let other = Node::new(&old, NodeRole::Worker);
        for told in [
            trust(&[&old], &[&other]),
            trust(&[&new, &old], &[]),
            trust(&[&new], &[]),
        ] {
            late.transport.trust(&told).expect("trusts");
            assert!(is_up());
        }
        late.transport.trust(&trust(&[&old], &[])).expect("trusts");
        assert!(is_up());
        let strange = authority();
        late.transport
            .trust(&trust(&[&strange], &[]))
            .expect("trusts");
        assert!(!is_up());
    });
}

#[test]
fn renewal_accepts_a_cross_signed_ca_but_a_join_token_does_not() {
    smol::future::block_on(async {
        let (old, new) = (authority(), authority());
        let awake = awake(&[&new, &old], &[cross(&old, &new)]);
        let _admitting = admit(&awake, &new, NodeRole::Worker);
        let pinned = [old.digest()];
        // A member renews this way, because its certificate may have expired.
        let late = Node::new(&old, NodeRole::Worker);
        let asked = late.transport.join(awake.addr(), &pinned, ask(&late));
        assert!(within(asked).await.is_ok());
        // A token for the old CA is invalid once the rotation has begun.
        let joiner = start(&key(), || NOW, None);
        let asked = joiner.transport.join(awake.addr(), &pinned, ask(&joiner));
        let error = within(asked).await.expect_err("refused");
        let words = "remote CA does not match fingerprint";
        assert!(error.message.contains(words), "{error}");
        let pinned = [new.digest()];
        let asked = joiner.transport.join(awake.addr(), &pinned, ask(&joiner));
        assert!(within(asked).await.is_ok());
    });
}
