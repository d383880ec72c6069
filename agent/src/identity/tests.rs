//! Tests that a node's identity survives restarts and that invalid credentials are rejected.

use super::*;
use skep_control::model::NodeRole;
use std::time::Duration;

const NOW: u64 = 1_800_000_000;
const LIFE: Duration = Duration::from_secs(90 * 24 * 3600);

struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Self {
        let path =
            std::env::temp_dir().join(format!("skep-identity-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).expect("temporary folder");
        Self(path)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn membership(identity: &Identity, authority: &Authority, role: NodeRole) -> Membership {
    let cluster = ClusterId("c1".into());
    let request = identity.key().expect("open").request().expect("a request");
    let issued = authority.issue(&request, role, &cluster, NOW, LIFE);
    Membership {
        cluster,
        chain_pem: issued.expect("a certificate").chain_pem,
        ca_certs_pem: vec![authority.certificate_pem().to_owned()],
        addr: "127.0.0.1:2377".parse().expect("an address"),
        managers: Vec::new(),
        ca_crosses_pem: Vec::new(),
    }
}

#[test]
fn node_id_survives_a_restart_and_leaving() {
    let folder = Folder::new("restart");
    let mut first = Identity::open(&folder.0).expect("opens");
    assert_eq!(first.node.as_str().len(), 25);
    assert_eq!(first.member(), None);
    let authority = Authority::create(NOW).expect("an authority");
    let member = membership(&first, &authority, NodeRole::Manager);
    first.enter(member.clone()).expect("enters");

    let mut second = Identity::open(&folder.0).expect("opens again");
    assert_eq!(second.node, first.node);
    assert_eq!(second.member(), Some(&member));
    let engine = second.engine_member().expect("reads").expect("is a member");
    assert_eq!(engine.role, NodeRole::Manager);
    // The certificate gives a lower bound on the current time.
    assert!(second.clock.now() >= NOW);

    second.leave().expect("leaves");
    second.leave().expect("leaving twice is leaving");
    let third = Identity::open(&folder.0).expect("opens");
    assert_eq!((&third.node, third.member()), (&first.node, None));
}

#[test]
fn a_membership_takes_effect_only_after_it_is_written() {
    let folder = Folder::new("entry");
    let mut identity = Identity::open(&folder.0).expect("opens");
    let authority = Authority::create(NOW).expect("an authority");
    let member = membership(&identity, &authority, NodeRole::Worker);
    let entry = identity.entry(member.clone());
    let entry = entry.expect("is good").expect("is new");
    assert_eq!(identity.member(), None);
    entry.write().expect("writes");
    identity.entered(entry);
    assert_eq!(identity.member(), Some(&member));
    assert!(identity.entry(member).expect("is good").is_none());
}

#[test]
fn rejects_a_certificate_of_another_node_or_cluster() {
    let folder = Folder::new("other");
    let mut identity = Identity::open(&folder.0).expect("opens");
    let other = Folder::new("other-2");
    let other = Identity::open(&other.0).expect("opens");
    let authority = Authority::create(NOW).expect("an authority");
    let stolen = membership(&other, &authority, NodeRole::Worker);
    let error = identity.enter(stolen).expect_err("refused");
    assert!(error.message.contains("but this is node"), "{error}");
    let mut wrong = membership(&identity, &authority, NodeRole::Worker);
    wrong.cluster = "c2".into();
    assert!(identity.enter(wrong).is_err());
    assert_eq!(identity.member(), None);
}

#[test]
fn a_damaged_key_is_never_replaced() {
    let folder = Folder::new("damaged");
    drop(Identity::open(&folder.0).expect("opens"));
    let key = folder.0.join("node/key");
    let mode = std::os::unix::fs::PermissionsExt::mode(
        &fs::metadata(&key).expect("is there").permissions(),
    );
    assert_eq!(mode & 0o777, 0o600);
    fs::write(&key, b"skep-record-1 00000000\n{}").expect("writes");
    assert!(Identity::open(&folder.0).is_err());
    assert!(key.exists());
}

/// The node's tasks must be able to run without waiting for an operator.
#[test]
fn a_corrupt_membership_record_is_set_aside() {
    let folder = Folder::new("member");
    drop(Identity::open(&folder.0).expect("opens"));
    let member = folder.0.join("node/member");
    fs::write(&member, b"torn").expect("writes");
    let identity = Identity::open(&folder.0).expect("opens again");
    assert_eq!(identity.member(), None);
    let aside = fs::read(member.with_extension("damaged"));
    assert_eq!(aside.expect("is kept"), b"torn");
}

#[test]
fn issuing_uses_only_the_key_of_a_validly_signed_csr() {
    let authority = Authority::create(NOW).expect("an authority");
    let key = NodeKey::generate().expect("a key");
    let request = key.request().expect("a request");
    let issued = authority
        .issue(&request, NodeRole::Worker, &"c1".into(), NOW, LIFE)
        .expect("issues");
    let chain = certificates(&issued.chain_pem).expect("PEM");
    assert_eq!(chain.len(), 2);
    assert_eq!(digest(&chain[1]), authority.digest());
    let certificate = Certificate::parse(&chain[0]).expect("parses");
    assert_eq!(certificate.node, node_id(key.public()));
    assert_eq!(Authority::asker(&request).expect("reads"), certificate.node);
    assert_eq!(certificate.role, NodeRole::Worker);
    assert_eq!(certificate.cluster.as_str(), "c1");
    assert_eq!(certificate.signed_at(), NOW);
    assert_eq!(certificate.not_after, NOW + LIFE.as_secs());
    let due = certificate.renew_at() - NOW;
    assert!((LIFE.as_secs() / 2..=LIFE.as_secs() * 2 / 3).contains(&due));

    // A CSR with an invalid signature is rejected.
    let mut forged = request.clone();
    let last = forged.len() - 1;
    forged[last] ^= 1;
    let told = authority.issue(&forged, NodeRole::Worker, &"c1".into(), NOW, LIFE);
    assert!(
        told.expect_err("refused")
            .message
            .contains("bad signing request")
    );
    assert!(Authority::asker(&[0; 5000]).is_err());
    // A CA certificate is not a valid node certificate.
    assert!(Certificate::parse(&chain[1]).is_err());
}

#[test]
fn a_ca_loads_only_with_its_own_key() {
    let one = Authority::create(NOW).expect("an authority");
    let two = Authority::create(NOW).expect("another");
    assert_ne!(one.digest(), two.digest());
    let again = Authority::load(one.certificate_pem(), one.key_pem()).expect("loads");
    assert_eq!(again.digest(), one.digest());
    assert!(Authority::load(one.certificate_pem(), two.key_pem()).is_err());
    let both = [two.certificate_pem().into(), one.certificate_pem().into()];
    let info = TlsInfo::of(&both, one.certificate_pem());
    let info = info.expect("reads");
    assert_eq!(info.trust_root.matches("BEGIN CERTIFICATE").count(), 2);
    assert!(!info.issuer_subject.is_empty() && !info.issuer_public_key.is_empty());
}

/// The subject of a user-supplied CA may use various string types.
#[test]
fn a_cross_certificate_has_the_next_cas_subject_and_key() {
    let old = Authority::create(NOW).expect("an authority");
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key");
    let mut params = rcgen::CertificateParams::default();
    let mut name = rcgen::DistinguishedName::new();
    let printable = "AT".try_into().expect("printable");
    let country = rcgen::DnValue::PrintableString(printable);
    name.push(rcgen::DnType::CountryName, country);
    let odd = rcgen::DnType::from_oid(&[1, 2, 840, 113_549, 1, 9, 1]);
    let mail = "ca@example.org".try_into().expect("ASCII");
    name.push(odd, rcgen::DnValue::Ia5String(mail));
    name.push(rcgen::DnType::CommonName, "Größe");
    params.distinguished_name = name;
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let made = params.self_signed(&key).expect("signs").pem();
    let next = Authority::load(&made, &key.serialize_pem()).expect("loads");
    let of = |pem: &str| TlsInfo::of(&[], pem).expect("reads");
    let cross = old.cross(&next, NOW).expect("signs");
    assert_eq!(of(&cross), of(next.certificate_pem()));
    let back = next.cross(&old, NOW).expect("signs");
    assert_eq!(of(&back), of(old.certificate_pem()));
    let der = &certificates(&cross).expect("PEM")[0];
    assert!(
        Authority::load(&cross, next.key_pem()).is_ok(),
        "it is a CA"
    );
    assert_ne!(digest(der), next.digest(), "and no token's");
}

#[test]
fn verify_requires_a_matching_node_id_key_and_message() {
    let (one, two) = (NodeKey::generate(), NodeKey::generate());
    let (one, two) = (one.expect("a key"), two.expect("a key"));
    let signature = one.sign(b"text").expect("signs");
    let (id, other) = (node_id(one.public()), node_id(two.public()));
    assert!(NodeKey::verify(&id, one.public(), b"text", &signature));
    assert!(!NodeKey::verify(&id, one.public(), b"texts", &signature));
    assert!(!NodeKey::verify(&other, one.public(), b"text", &signature));
    assert!(!NodeKey::verify(&id, two.public(), b"text", &signature));
    assert!(!NodeKey::verify(&id, b"short", b"text", b""));
}

#[test]
fn parses_a_valid_join_token_and_rejects_malformed_ones() {
    let authority = Authority::create(NOW).expect("an authority");
    let text = format!("SWMTKN-1-{}-{}", authority.digest(), "0".repeat(25));
    let token: JoinToken = text.parse().expect("parses");
    assert_eq!(
        (token.digest, token.text),
        (authority.digest(), text.clone())
    );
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
    let folder = Folder::new("clock");
    let path = folder.0.join("clock");
    let clock = Clock::open(&path);
    let start = clock.now();
    clock.saw(10);
    assert!(clock.now() < start + 60);
    assert!(!path.exists());
    let far = start + 400 * 24 * 3600;
    clock.saw(far);
    assert_eq!(clock.now(), far);
    assert_eq!(Clock::open(&path).now(), far);
    // A small advance is not written to disk.
    clock.saw(far + 10);
    assert_eq!(Clock::open(&path).now(), far);
    // With a wall clock in 1970, the build time is the lower bound.
    assert!(Clock::of(|| 0).now() > 1_700_000_000);
}
