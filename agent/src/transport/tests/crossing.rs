//! Another authority, and those that slept through its begin.

use super::joins::{admit, ask};
use super::lasting::trust;
use super::*;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

fn cross(old: &Authority, new: &Authority) -> String {
    old.cross(new, NOW).expect("signs")
}

/// A manager with a certificate of the first, that shows these and believes
/// all.
fn awake(all: &[&Authority], crosses: &[String]) -> Node {
    let key = key();
    let mut member = membership(all[0], &key, NodeRole::Manager, NOW);
    member.ca_certs_pem = trust(all, &[]).ca_certs_pem;
    member.ca_crosses_pem = crosses.to_vec();
    start(&key, || NOW, Some(&member))
}

/// Whether one that knows the old authority only gets through, and is got
/// through to.
async fn is_believed(old: &Authority, awake: &Node) -> bool {
    let [late, other] = [(); 2].map(|()| Node::new(old, NodeRole::Worker));
    let to = within(late.transport.open(&awake.contact(), Kind::Api)).await;
    let from = within(awake.transport.open(&other.contact(), Kind::Api)).await;
    assert_eq!(to.is_ok(), from.is_ok());
    to.is_ok()
}

#[test]
fn who_knows_the_old_authority_only_believes_the_new_one_by_it() {
    smol::future::block_on(async {
        let (old, new) = (authority(), authority());
        let both = [&new, &old];
        let crosses = [cross(&old, &new)];
        assert!(!is_believed(&old, &awake(&both, &[])).await);
        assert!(is_believed(&old, &awake(&both, &crosses)).await);
        // Of somebody else's authority it says nothing.
        let strange = authority();
        assert!(!is_believed(&old, &awake(&both, &[cross(&strange, &new)])).await);
        assert!(!is_believed(&strange, &awake(&both, &crosses)).await);

        // One that was shown before it came to be is not made anew.
        let awake = awake(&both, &[]);
        let mut told = trust(&both, &[]);
        told.ca_crosses_pem = crosses.to_vec();
        awake.transport.trust(&told).expect("trusts");
        assert!(is_believed(&old, &awake).await);
    });
}

#[test]
fn an_authority_that_one_outside_signed_speaks_for_itself_only() {
    smol::future::block_on(async {
        let (outside, own) = (authority(), authority());
        let signed = cross(&outside, &own);
        let signed = Authority::load(&signed, own.key_pem()).expect("loads");
        let [one, two] = [NodeRole::Manager, NodeRole::Worker].map(|role| Node::new(&signed, role));
        meet(&one, &two).await;
        // What else the one outside signs is of no account.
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
fn a_rotation_that_overtakes_another_is_believed_over_both() {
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
fn a_chain_that_is_long_or_has_a_middle_that_is_no_authority_is_refused() {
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
fn a_link_that_was_made_over_both_stays_when_trust_changes() {
    smol::future::block_on(async {
        let (old, new) = (authority(), authority());
        let awake = awake(&[&new, &old], &[cross(&old, &new)]);
        let late = Node::new(&old, NodeRole::Worker);
        meet(&late, &awake).await;
        // Held on to: who closes it takes it out of its place soon after.
        let link = late.link_to(&awake).expect("a link");
        let is_up = || link.connection.close_reason().is_none();
        // Looked at again, by the old authority only.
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
fn a_member_asks_over_both_and_a_token_pins_one() {
    smol::future::block_on(async {
        let (old, new) = (authority(), authority());
        let awake = awake(&[&new, &old], &[cross(&old, &new)]);
        let _admitting = admit(&awake, &new, NodeRole::Worker);
        let pinned = [old.digest()];
        // Its certificate may have run out, too.
        let late = Node::new(&old, NodeRole::Worker);
        let asked = late.transport.join(awake.addr(), &pinned, ask(&late));
        assert!(within(asked).await.is_ok());
        // A token of the old authority is void since the new one began.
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
