//! What a server, a stolen card or a stolen roster cannot do with the channel's files.

use super::*;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use skep_control::model::site::{Deployment, Diagnosis, Order, Report};
use skep_control::sites::{Roster, SERIALS_PER_KEY, Settings};
use skep_images::bundle::SecretKey;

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
    assert_eq!(open_order(&good, &berlin).ok().unwrap().serial, 7);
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
        let error = open_order(&bad, &berlin).err().unwrap();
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
    assert!(open_order(&order(&roster, &berlin, serial), &berlin).is_ok());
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
    let order = open_order(file("order").as_bytes(), &berlin).ok().unwrap();
    assert_eq!(order.deployment.unwrap().values["URL"], "a private value");
    let report = STANDARD.decode(file("report")).unwrap();
    assert_eq!(
        open_report(&report, "berlin", &berlin.key).unwrap().serial,
        7
    );
}
