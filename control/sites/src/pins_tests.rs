//! Which key stands for a site, through new cards, rekeys and acceptances.

use super::*;

/// Applies the steps to one site. Returns its state, the key that its order is sealed to, and the
/// number of alerts about claims.
///
/// A letter reports with that key, and proves it if it has a `!`. `old` reports without a key.
fn play(steps: &str) -> String {
    let mut roster = Roster {
        url: "http://server".to_owned(),
        ..Roster::default()
    };
    roster.alerts.webhook = "http://hook".to_owned();
    roster.add("berlin", String::new(), Settings::default());
    let mut now = 0;
    for (sequence, step) in (1..).zip(steps.split(", ")) {
        now += 1;
        let member = roster.sites.get_mut("berlin").unwrap();
        match step.split_once(' ').unwrap_or((step, "")) {
            ("rekey", _) => {
                roster.generation += 1;
                roster.rekey_site("berlin", String::new(), now);
            }
            ("accept", key) => {
                if member.accept_key(&fingerprint(key).to_uppercase()).is_err() {
                    return "refused".to_owned();
                }
            }
            ("later", _) => now += 86_400,
            (card, serial) => {
                let name = card.trim_end_matches('!');
                let report = Report {
                    serial: serial.parse().unwrap_or(member.serial),
                    sequence,
                    swarm: name.to_owned(),
                    public_key: name.replace("old", ""),
                    proven_in: if card == name { 0 } else { roster.generation },
                    ..Report::default()
                };
                member.hear(report, now);
            }
        }
        roster.settle(now).unwrap();
        roster.note_alerts("shops", now);
    }
    let notices = roster.alerts.claim(now);
    let conditions = notices.iter().flat_map(|notice| &notice.conditions);
    let alerts = conditions.filter(|condition| condition.summary.contains("is claimed"));
    let member = &roster.sites["berlin"];
    let seal = roster.order(member).seal;
    format!(
        "{} {} {}",
        roster.standing(member, now).state.as_str(),
        seal.map_or("-".to_owned(), |seal| seal.site_key),
        alerts.count()
    )
}

#[test]
fn after_a_rekey_only_the_owner_changes_the_pin() {
    for (steps, expected) in [
        ("a, b", "idle - 0"),
        ("a, accept a", "refused"),
        ("a, rekey", "waiting a 0"),
        ("a, rekey, a", "waiting a 0"),
        ("a, rekey, a!", "idle a 0"),
        ("a, rekey, a!, a", "blocked a 0"),
        ("a, rekey, a!, rekey", "waiting a 0"),
        ("a, rekey, a!, rekey, a!", "idle a 0"),
        ("a, rekey, later", "silent a 0"),
        ("a, rekey, later, a", "silent a 0"),
        ("a, rekey, later, a!", "idle a 0"),
        ("a, a 9000000000000000, rekey, a!", "idle a 0"),
        // A card is replaced before the rekey, or has a twin.
        ("a, b, rekey, b!", "idle b 0"),
        ("a, b, a, b, rekey, b", "claimed a 1"),
        // Somebody else reports after it.
        ("a, rekey, b, b!", "claimed a 1"),
        ("a, rekey, old", "claimed a 1"),
        ("a, rekey, later, b, rekey", "claimed a 1"),
        ("a, rekey, b, a!", "claimed a 1"),
        ("a, rekey, b, later, a!", "idle a 1"),
        ("a, rekey, b, later, a!, b", "claimed a 2"),
        ("a, rekey, b, accept c", "refused"),
        ("a, rekey, b, c, accept b", "waiting b 2"),
        ("a, rekey, a!, b, accept b, b", "waiting b 1"),
        ("a, rekey, a!, b, accept b, b!", "idle b 1"),
        ("a, rekey, b, accept b, b!, a!", "claimed b 2"),
        ("a, rekey, a!, b, accept a", "idle a 1"),
        ("a, rekey, old, accept, old", "exposed - 1"),
        // The site has no key at the rekey.
        ("rekey", "silent - 0"),
        ("rekey, a", "exposed - 0"),
        ("old, rekey", "exposed - 0"),
        ("a, old, rekey", "exposed - 0"),
        ("old, rekey, a, rekey", "exposed - 0"),
        ("old, rekey, a, accept b", "refused"),
        ("old, rekey, a, accept a, a!", "idle a 0"),
        (
            "old, rekey, b 9000000000000000, a 1, accept a, a!",
            "idle a 0",
        ),
        ("old, rekey, b, accept b, b!, a", "claimed b 1"),
    ] {
        assert_eq!(play(steps), expected, "{steps}");
    }
}

#[test]
fn a_pin_outlasts_the_revision_of_an_older_client() {
    let mut roster = Roster::default();
    roster.add("berlin", String::new(), Settings::default());
    let report = Report {
        public_key: "a".to_owned(),
        ..Report::default()
    };
    roster.sites.get_mut("berlin").unwrap().hear(report, 1);
    let mut rewritten = roster.clone();
    rewritten.sharing.get_or_insert_default().advance(1);
    rewritten.sites.get_mut("berlin").unwrap().pin = Pin::default();
    roster.catch_up(rewritten).unwrap();
    assert_eq!(roster.revision(), 1);
    assert_eq!(
        roster.sites["berlin"].pin.fingerprint(),
        Some(fingerprint("a"))
    );
}
