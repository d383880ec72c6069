//! Tests that a node's identity survives restarts and that invalid credentials are rejected.

use super::*;
use skep_model::NodeRole;
use std::time::Duration;

const NOW: u64 = 1_800_000_000;
const VALIDITY: Duration = Duration::from_secs(90 * 24 * 3600);

struct TempDir {
    path: PathBuf,
}

impl TempDir {
    fn new(name: &str) -> Self {
        let path =
            std::env::temp_dir().join(format!("skep-identity-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).expect("temporary directory");
        Self { path }
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

fn membership(identity: &Identity, ca: &RootCa, role: NodeRole) -> Membership {
    let cluster = ClusterId("c1".into());
    let request = identity.key().expect("open").csr().expect("a request");
    let issued = ca.issue(&request, role, &cluster, NOW, VALIDITY);
    Membership {
        cluster,
        chain_pem: issued.expect("a certificate").chain_pem,
        ca_certs_pem: vec![ca.certificate_pem().to_owned()],
        addr: "127.0.0.1:2377".parse().expect("an address"),
        managers: Vec::new(),
        ca_crosses_pem: Vec::new(),
    }
}

#[test]
fn node_id_survives_a_restart_and_leaving() {
    let dir = TempDir::new("restart");
    let mut first = Identity::open(&dir.path).expect("opens");
    assert_eq!(first.node.as_str().len(), 25);
    assert_eq!(first.member(), None);
    let ca = RootCa::create(NOW).expect("a CA");
    let member = membership(&first, &ca, NodeRole::Manager);
    first.set_membership(member.clone()).expect("enters");

    let mut second = Identity::open(&dir.path).expect("opens again");
    assert_eq!(second.node, first.node);
    assert_eq!(second.member(), Some(&member));
    let engine = second.engine_member().expect("reads").expect("is a member");
    assert_eq!(engine.role, NodeRole::Manager);
    // The certificate gives a lower bound on the current time.
    assert!(second.clock.now() >= NOW);

    second.leave().expect("leaves");
    second.leave().expect("leave is idempotent");
    let third = Identity::open(&dir.path).expect("opens");
    assert_eq!((&third.node, third.member()), (&first.node, None));
}

#[test]
fn a_membership_takes_effect_only_after_it_is_written() {
    let dir = TempDir::new("entry");
    let mut identity = Identity::open(&dir.path).expect("opens");
    let ca = RootCa::create(NOW).expect("a CA");
    let member = membership(&identity, &ca, NodeRole::Worker);
    let entry = identity.prepare_membership(member.clone());
    let entry = entry.expect("is good").expect("is new");
    assert_eq!(identity.member(), None);
    entry.write().expect("writes");
    identity.commit_membership(entry);
    assert_eq!(identity.member(), Some(&member));
    assert!(
        identity
            .prepare_membership(member)
            .expect("is good")
            .is_none()
    );
}

#[test]
fn rejects_a_certificate_of_another_node_or_cluster() {
    let dir = TempDir::new("other");
    let mut identity = Identity::open(&dir.path).expect("opens");
    let other = TempDir::new("other-2");
    let other = Identity::open(&other.path).expect("opens");
    let ca = RootCa::create(NOW).expect("a CA");
    let stolen = membership(&other, &ca, NodeRole::Worker);
    let error = identity.set_membership(stolen).expect_err("refused");
    assert!(error.message.contains("but this is node"), "{error}");
    let mut wrong = membership(&identity, &ca, NodeRole::Worker);
    wrong.cluster = "c2".into();
    assert!(identity.set_membership(wrong).is_err());
    assert_eq!(identity.member(), None);
}

#[test]
fn only_a_node_outside_a_swarm_replaces_a_lost_key() {
    for is_member in [false, true] {
        let dir = TempDir::new(&format!("damaged-{is_member}"));
        let before = Identity::open(&dir.path).expect("opens").node;
        let files = ["node/key", "node/key.copy"].into_iter();
        for file in files.chain(is_member.then_some("node/member")) {
            fs::write(dir.path.join(file), b"torn").expect("writes");
        }
        let identity = Identity::open(&dir.path).expect("opens again");
        assert!(identity.node != before && identity.member().is_none());
        assert_eq!(identity.key_loss().is_some(), is_member);
        let key = fs::read(dir.path.join("node/key")).expect("reads");
        assert_eq!(key == b"torn", is_member);
    }
}

#[test]
fn a_locked_manager_keeps_its_keys_when_its_membership_is_lost() {
    let dir = TempDir::new("member");
    let before = Identity::open(&dir.path).expect("opens");
    let key = UnlockKey::new([1; 32]);
    let lock = Lock {
        key: Some(key.clone()),
        version: 1,
    };
    before.vault().apply_autolock(&lock).expect("locks");
    fs::write(dir.path.join("node/member"), b"torn").expect("writes");
    let mut identity = Identity::open(&dir.path).expect("opens again");
    identity.unlock(&key).expect("unlocks");
    assert_eq!((identity.member(), &identity.node), (None, &before.node));
}

#[test]
fn issuing_uses_only_the_key_of_a_validly_signed_csr() {
    let ca = RootCa::create(NOW).expect("a CA");
    let key = NodeKey::generate().expect("a key");
    let request = key.csr().expect("a request");
    let issued = ca
        .issue(&request, NodeRole::Worker, &"c1".into(), NOW, VALIDITY)
        .expect("issues");
    let chain = parse_pem_certs(&issued.chain_pem).expect("PEM");
    assert_eq!(chain.len(), 2);
    assert_eq!(digest(&chain[1]), ca.digest());
    let certificate = Certificate::parse(&chain[0]).expect("parses");
    assert_eq!(certificate.node, node_id(key.public()));
    assert_eq!(
        RootCa::csr_node_id(&request).expect("reads"),
        certificate.node
    );
    assert_eq!(certificate.role, NodeRole::Worker);
    assert_eq!(certificate.cluster.as_str(), "c1");
    assert_eq!(certificate.signed_at(), NOW);
    assert_eq!(certificate.not_after, NOW + VALIDITY.as_secs());
    let due = certificate.renew_at() - NOW;
    assert!((VALIDITY.as_secs() / 2..=VALIDITY.as_secs() * 2 / 3).contains(&due));

    // A CSR with an invalid signature is rejected.
    let mut forged = request.clone();
    let last = forged.len() - 1;
    forged[last] ^= 1;
    let result = ca.issue(&forged, NodeRole::Worker, &"c1".into(), NOW, VALIDITY);
    assert!(
        result
            .expect_err("refused")
            .message
            .contains("bad signing request")
    );
    assert!(RootCa::csr_node_id(&[0; 5000]).is_err());
    // A CA certificate is not a valid node certificate.
    assert!(Certificate::parse(&chain[1]).is_err());
}

#[test]
fn a_ca_loads_only_with_its_own_key() {
    let one = RootCa::create(NOW).expect("a CA");
    let two = RootCa::create(NOW).expect("another");
    assert_ne!(one.digest(), two.digest());
    let again = RootCa::load(one.certificate_pem(), one.key_pem()).expect("loads");
    assert_eq!(again.digest(), one.digest());
    assert!(RootCa::load(one.certificate_pem(), two.key_pem()).is_err());
    let both = [two.certificate_pem().into(), one.certificate_pem().into()];
    let info = TlsInfo::new(&both, one.certificate_pem());
    let info = info.expect("reads");
    assert_eq!(info.trust_root.matches("BEGIN CERTIFICATE").count(), 2);
    assert!(!info.issuer_subject.is_empty() && !info.issuer_public_key.is_empty());
}

/// The subject of a user-supplied CA may use various string types.
#[test]
fn a_cross_certificate_has_the_next_cas_subject_and_key() {
    let old = RootCa::create(NOW).expect("a CA");
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key");
    let mut params = rcgen::CertificateParams::default();
    let mut name = rcgen::DistinguishedName::new();
    let printable = "AT".try_into().expect("printable");
    let country = rcgen::DnValue::PrintableString(printable);
    name.push(rcgen::DnType::CountryName, country);
    let email_oid = rcgen::DnType::from_oid(&[1, 2, 840, 113_549, 1, 9, 1]);
    let mail = "ca@example.org".try_into().expect("ASCII");
    name.push(email_oid, rcgen::DnValue::Ia5String(mail));
    name.push(rcgen::DnType::CommonName, "Größe");
    params.distinguished_name = name;
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let cert_pem = params.self_signed(&key).expect("signs").pem();
    let next = RootCa::load(&cert_pem, &key.serialize_pem()).expect("loads");
    let tls_info = |pem: &str| TlsInfo::new(&[], pem).expect("reads");
    let cross = old.cross_sign(&next, NOW).expect("signs");
    assert_eq!(tls_info(&cross), tls_info(next.certificate_pem()));
    let back = next.cross_sign(&old, NOW).expect("signs");
    assert_eq!(tls_info(&back), tls_info(old.certificate_pem()));
    let der = &parse_pem_certs(&cross).expect("PEM")[0];
    assert!(RootCa::load(&cross, next.key_pem()).is_ok(), "it is a CA");
    assert_ne!(
        digest(der),
        next.digest(),
        "its digest differs from the one that tokens pin"
    );
}

#[test]
fn verify_requires_a_matching_node_id_key_and_message() {
    let one = NodeKey::generate();
    let two = NodeKey::generate();
    let one = one.expect("a key");
    let two = two.expect("a key");
    let signature = one.sign(b"text").expect("signs");
    let id = node_id(one.public());
    let other = node_id(two.public());
    assert!(NodeKey::verify(&id, one.public(), b"text", &signature));
    assert!(!NodeKey::verify(&id, one.public(), b"texts", &signature));
    assert!(!NodeKey::verify(&other, one.public(), b"text", &signature));
    assert!(!NodeKey::verify(&id, two.public(), b"text", &signature));
    assert!(!NodeKey::verify(&id, b"short", b"text", b""));
}

#[test]
fn parses_a_valid_join_token_and_rejects_malformed_ones() {
    let ca = RootCa::create(NOW).expect("a CA");
    let text = format!("SWMTKN-1-{}-{}", ca.digest(), "0".repeat(25));
    let token: JoinToken = text.parse().expect("parses");
    assert_eq!((token.digest, token.text), (ca.digest(), text.clone()));
    for bad in [
        "",
        "SWMTKN-2-a-b",
        &text[1..],
        &text[..text.len() - 1],
        &text.to_uppercase(),
        &format!("{text}-x"),
    ] {
        assert!(bad.parse::<JoinToken>().is_err(), "{bad}");
    }
}

#[test]
fn certificate_time_advances_to_signing_times_and_persists() {
    let dir = TempDir::new("clock");
    let path = dir.path.join("clock");
    let clock = Clock::open(&path);
    let start = clock.now();
    clock.observe(10);
    assert!(clock.now() < start + 60);
    assert!(!path.exists());
    let far = start + 400 * 24 * 3600;
    clock.observe(far);
    assert_eq!(clock.now(), far);
    assert_eq!(Clock::open(&path).now(), far);
    // A small advance is not written to disk.
    clock.observe(far + 10);
    assert_eq!(Clock::open(&path).now(), far);
    // With a wall clock in 1970, the build time is the lower bound.
    assert!(Clock::in_memory(|| 0).now() > 1_700_000_000);
}
