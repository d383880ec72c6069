//! What a server, a stolen card or a stolen roster cannot do with the channel's files.

use super::*;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use skep_images::bundle::SecretKey;
use skep_model::site::{Deployment, Diagnosis, KeyPair, Order, Report, Site};
use skep_site_control::{Roster, SERIALS_PER_KEY, Settings};

fn channel() -> (Roster, SecretKey) {
    let (recovery, _) = SecretKey::generate().unwrap();
    let mut roster = Roster {
        recovery_key: recovery.public().to_string(),
        ..Roster::default()
    };
    Signer::replace(&mut roster, &recovery, 0).unwrap();
    for name in ["berlin", "paris"] {
        roster.add(name, new_site_key().unwrap(), Settings::default());
    }
    (roster, recovery)
}

fn site(roster: &Roster, name: &str) -> Enrolment {
    roster.enrolment(name, &roster.sites[name])
}

/// Opens an order as a card without a key pair.
fn open(file: &[u8], site: &Enrolment) -> Result<Order, String> {
    open_order(file, site, &KeyPair::default())
}

fn order(roster: &Roster, site: &Enrolment, serial: u64) -> Vec<u8> {
    let deployment = Deployment {
        values: [("URL".to_owned(), "a private value".to_owned())].into(),
        ..Deployment::default()
    };
    let order = Order {
        serial,
        deployment: Some(deployment),
        ..Order::default()
    };
    let signer = Signer::of(roster).unwrap();
    signer.write_order(&site.name, &site.key, &order).unwrap()
}

#[test]
fn only_the_owners_whole_order_for_this_site_opens() {
    let (roster, _) = channel();
    let berlin = site(&roster, "berlin");
    let good = order(&roster, &berlin, 7);
    assert_eq!(open(&good, &berlin).ok().unwrap().serial, 7);
    assert_eq!(good, order(&roster, &berlin, 7));
    let file: serde_json::Value = serde_json::from_slice(&good).unwrap();
    let sealed = STANDARD.decode(file["Sealed"].as_str().unwrap()).unwrap();
    assert!(!String::from_utf8_lossy(&sealed).contains("private"));
    // A thief has the site's key, and any signing key but the owner's.
    let (thief, _) = channel();
    let with_owners_grant = Roster {
        grant: roster.grant.clone(),
        ..thief.clone()
    };
    for (bad, reason) in [
        (good[..good.len() / 2].to_vec(), "ends after"),
        (Vec::new(), "ends after 0 bytes"),
        (b"<html>Log in</html>".to_vec(), "no order"),
        (vec![b' '; ORDER_BYTES_MAX + 1], "more than"),
        (order(&roster, &site(&roster, "paris"), 8), "another site"),
        (order(&thief, &berlin, 8), "not this channel's"),
        (
            order(&with_owners_grant, &berlin, 8),
            "is signed by the key",
        ),
        (order(&roster, &berlin, SERIALS_PER_KEY), "may not sign"),
    ] {
        let error = open(&bad, &berlin).err().unwrap();
        assert!(error.contains(reason), "{reason}: {error}");
    }
}

#[test]
fn a_new_signing_key_needs_the_recovery_key_and_outranks_the_old() {
    let (mut roster, recovery) = channel();
    let berlin = site(&roster, "berlin");
    let (_, other) = channel();
    assert!(Signer::replace(&mut roster, &other, 1).is_err());
    Signer::replace(&mut roster, &recovery, 1).unwrap();
    roster.settle(5).unwrap();
    let serial = roster.sites["berlin"].serial;
    assert!(serial > SERIALS_PER_KEY);
    assert!(open(&order(&roster, &berlin, serial), &berlin).is_ok());
}

#[test]
fn only_the_sites_whole_report_opens() {
    let (roster, _) = channel();
    let berlin = site(&roster, "berlin");
    let open = |bytes: &[u8]| open_report(bytes, &berlin.name, &berlin.key);
    let good = seal_report(&berlin, Report::default()).unwrap();
    assert_eq!(open(&good), Ok(Report::default()));
    let same_key = Enrolment {
        name: "paris".to_owned(),
        ..berlin.clone()
    };
    for other in [site(&roster, "paris"), same_key] {
        assert!(open(&seal_report(&other, Report::default()).unwrap()).is_err());
    }
    for at in 0..good.len() {
        let mut flipped = good.clone();
        flipped[at] ^= 1;
        assert!(open(&flipped).is_err() && open(&good[..at]).is_err());
    }
}

#[test]
fn a_report_of_any_size_is_cut_to_fit() {
    let (roster, _) = channel();
    let berlin = site(&roster, "berlin");
    let text = "\u{1b}\u{fc}".repeat(100_000);
    let mut report = Report {
        serial: 3,
        problem: text.clone(),
        conditions: vec![Default::default(); 2_000],
        boards: vec![Default::default(); 2_000],
        ..Report::default()
    };
    assert!(seal_report(&berlin, report.clone()).unwrap().len() <= REPORT_BYTES_MAX);
    report.diagnosis = Some(Diagnosis { id: 1, text });
    let sealed = seal_report(&berlin, report).unwrap();
    assert_eq!(
        open_report(&sealed, "berlin", &berlin.key).unwrap().serial,
        3
    );
}

#[test]
fn compat_version_1_of_the_files_opens() {
    const FILE: &str = "format1/site-channel.json";
    if skep_compat::should_record(FILE) {
        let (roster, _) = channel();
        let berlin = site(&roster, "berlin");
        let report = Report {
            serial: 7,
            ..Report::default()
        };
        let files = json!({
            "site.json": serde_json::to_string(&berlin).unwrap(),
            "order": String::from_utf8(order(&roster, &berlin, 7)).unwrap(),
            "report": STANDARD.encode(seal_report(&berlin, report).unwrap()),
        });
        std::fs::write(skep_compat::path(FILE), format!("{files:#}\n")).unwrap();
    }
    let text = std::fs::read_to_string(skep_compat::path(FILE)).unwrap();
    let files: serde_json::Value = serde_json::from_str(&text).unwrap();
    let file = |name: &str| files[name].as_str().unwrap();
    let berlin = parse_enrolment(file("site.json")).unwrap();
    let order = open(file("order").as_bytes(), &berlin).ok().unwrap();
    assert_eq!(order.deployment.unwrap().values["URL"], "a private value");
    let report = STANDARD.decode(file("report")).unwrap();
    assert_eq!(
        open_report(&report, "berlin", &berlin.key).unwrap().serial,
        7
    );
}

/// Pins `pair` for berlin, and rekeys. Returns the roster from before that, and the one after.
fn rekeyed(pair: &KeyPair) -> (Roster, Roster) {
    let (mut roster, recovery) = channel();
    let report = Report {
        public_key: pair.public.clone(),
        ..Report::default()
    };
    roster.sites.get_mut("berlin").unwrap().hear(report, 1);
    let before = roster.clone();
    Signer::replace(&mut roster, &recovery, 1).unwrap();
    roster.rekey_site("berlin", "passphrase".to_owned(), 1);
    roster.settle(5).unwrap();
    (before, roster)
}

fn newest_order(roster: &Roster) -> Vec<u8> {
    let member = &roster.sites["berlin"];
    let signer = Signer::of(roster).unwrap();
    signer
        .write_order("berlin", &member.key, &roster.order(member))
        .unwrap()
}

fn record(roster: &Roster, file: &[u8], pair: &KeyPair) -> Site {
    let enrolment = site(roster, "berlin");
    Site {
        order: open_order(file, &enrolment, pair).ok().unwrap(),
        enrolment,
        ..Site::default()
    }
}

/// Returns the report in a file, if the holder of a roster can read it and believes it.
fn believed(roster: &Roster, file: &[u8]) -> Option<Report> {
    let member = &roster.sites["berlin"];
    let report = Signer::of(roster)
        .unwrap()
        .open_report(file, "berlin", member);
    report.ok().filter(|report| member.pin.believes(report))
}

#[test]
fn after_a_rekey_only_the_pinned_pair_opens_an_order_or_proves_a_report() {
    let pair = new_key_pair().unwrap();
    let other = new_key_pair().unwrap();
    let (before, roster) = rekeyed(&pair);
    let file = newest_order(&roster);
    assert_eq!(file, newest_order(&roster));
    let berlin = record(&roster, &file, &pair);
    let impostor = KeyPair {
        public: pair.public.clone(),
        ..other.clone()
    };
    let former_owner = Signer::of(&before).unwrap().pair;
    for wrong in [&other, &impostor, &former_owner, &KeyPair::default()] {
        let error = open_order(&file, &berlin.enrolment, wrong).err().unwrap();
        assert!(error.contains("another card"), "{error}");
    }

    let report = Report {
        problem: "x".repeat(REPORT_BYTES_MAX),
        public_key: pair.public.clone(),
        proven_in: 1,
        ..Report::default()
    };
    let good = seal_own_report(&berlin, &pair, report.clone()).unwrap();
    assert!(good.len() <= REPORT_BYTES_MAX);
    assert!(!believed(&roster, &good).unwrap().problem.is_empty());
    assert_eq!(believed(&before, &good), None);
    let seen = open_report(&good, "berlin", &berlin.enrolment.key).unwrap();
    assert!(seen.problem.is_empty());
    // The former owner can compute the key that the site has shared with that one.
    let mut outdated = berlin.clone();
    outdated.order.seal.as_mut().unwrap().owner_key = former_owner.public;
    for forged in [
        seal_report(&berlin.enrolment, report.clone()),
        seal_own_report(&berlin, &other, report.clone()),
        seal_own_report(&berlin, &impostor, report.clone()),
        seal_own_report(&outdated, &pair, report.clone()),
    ] {
        assert_eq!(believed(&roster, &forged.unwrap()), None);
    }
    assert!(seal_own_report(&berlin, &KeyPair::default(), report).is_err());
}

#[test]
fn compat_version_2_of_the_files_opens() {
    const FILE: &str = "format1/site-sealed.json";
    if skep_compat::should_record(FILE) {
        let pair = new_key_pair().unwrap();
        let (_, roster) = rekeyed(&pair);
        let order = newest_order(&roster);
        let report = Report {
            serial: 7,
            ..Report::default()
        };
        let report = seal_own_report(&record(&roster, &order, &pair), &pair, report);
        let files = json!({
            "roster": roster,
            "pair": pair,
            "fingerprint": roster.sites["berlin"].pin.fingerprint(),
            "order": String::from_utf8(order).unwrap(),
            "report": STANDARD.encode(report.unwrap()),
        });
        std::fs::write(skep_compat::path(FILE), format!("{files:#}\n")).unwrap();
    }
    let text = std::fs::read_to_string(skep_compat::path(FILE)).unwrap();
    let files: serde_json::Value = serde_json::from_str(&text).unwrap();
    let file = |name: &str| files[name].as_str().unwrap();
    let roster: Roster = serde_json::from_value(files["roster"].clone()).unwrap();
    let pair: KeyPair = serde_json::from_value(files["pair"].clone()).unwrap();
    assert_eq!(
        skep_site_control::fingerprint(&pair.public),
        file("fingerprint")
    );
    let berlin = record(&roster, file("order").as_bytes(), &pair);
    assert_eq!(backup_passphrases(&berlin).unwrap()[1], "passphrase");
    let report = STANDARD.decode(file("report")).unwrap();
    assert_eq!(believed(&roster, &report).unwrap().serial, 7);
}
