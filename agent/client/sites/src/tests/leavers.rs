//! What a rekey does for each kind of site, and how the owner accepts a card afterwards.

use super::assert_fails;
use super::owner::{Owner, files_in, value};
use super::webdav::{PASSWORD, WebDav};
use crate::channel::{self, ChannelOptions, Rekeyed};
use crate::filter::Filter;
use crate::members::NamedSites;
use crate::removal;
use crate::set::{self, Changes, SetOptions};
use crate::survey::Survey;
use skep_channel::{new_key_pair, open_order, order_path, report_path, seal_own_report};
use skep_console::exit::CliResult;
use skep_model::site::{KeyPair, Report, Site};
use skep_site_control::{Rekeying, Settings, fingerprint};
use std::fs;

/// A board that gets its orders from a stick.
struct Card {
    site: Site,
    pair: KeyPair,
    reports: u64,
}

impl Card {
    fn new(owner: &Owner, name: &str) -> Self {
        Self {
            site: Site {
                enrolment: owner.enrolment(name),
                ..Site::default()
            },
            pair: new_key_pair().unwrap(),
            reports: 0,
        }
    }

    /// Takes the order if that opens. Returns whether it does, and the file of a report.
    fn poll(&mut self, owner: &Owner) -> (bool, Vec<u8>) {
        let file = &owner.public("orders")[&order_path(&self.site.enrolment.name)];
        let order = open_order(file, &self.site.enrolment, &self.pair);
        let has_opened = order.map(|order| self.site.order = order).is_ok();
        self.reports += 1;
        let report = Report {
            serial: self.site.order.serial,
            sequence: self.reports,
            swarm: format!("swarm {}", self.pair.public),
            ..Report::default()
        };
        (
            has_opened,
            seal_own_report(&self.site, &self.pair, report).unwrap(),
        )
    }

    /// Returns whether the order has opened, and the state that the owner then sees.
    fn visit(&mut self, owner: &Owner) -> (bool, &'static str) {
        let (has_opened, report) = self.poll(owner);
        let name = &self.site.enrolment.name;
        fs::write(owner.dir.join("public").join(report_path(name)), report).unwrap();
        (has_opened, state(owner, name))
    }

    fn accept(&self, owner: &Owner) -> CliResult {
        let names = [self.site.enrolment.name.clone()];
        let named = NamedSites::read(&names, None, &Settings::default())?;
        let fingerprint = fingerprint(&self.pair.public);
        let options = SetOptions {
            accepted_key: Some(&fingerprint),
            ..SetOptions::default()
        };
        set::set(&owner.dir, &Changes::Sites(named), &options).map(drop)
    }
}

fn state(owner: &Owner, name: &str) -> &'static str {
    let survey = Survey::read(&owner.dir, Some(name)).unwrap();
    survey.sites(&Filter::parse(&[]).unwrap())[0]
        .standing
        .state
        .as_str()
}

fn rekey(owner: &Owner) -> Rekeyed {
    let file = owner.dir.join("recovery.key");
    let recovery = skep_project::keys::read_secret_key(file.to_str().unwrap()).unwrap();
    channel::rekey(&owner.dir, &recovery).unwrap()
}

#[test]
fn a_new_card_needs_acceptance_only_after_a_rekey() {
    let owner = Owner::with_sticks(&["berlin"]);
    let mut first = Card::new(&owner, "berlin");
    assert_eq!(first.visit(&owner), (true, "idle"));
    let mut second = Card::new(&owner, "berlin");
    assert_eq!(second.visit(&owner), (true, "idle"));
    assert_fails(second.accept(&owner), "has had no rekey");

    // A report that only the rekey itself would read replaces no key.
    let mut leaver = Card::new(&owner, "berlin");
    let (_, report) = leaver.poll(&owner);
    fs::write(owner.dir.join("public/reports/berlin"), report).unwrap();
    let sealed = Rekeying::SealedToLaterCard(fingerprint(&second.pair.public));
    assert_eq!(rekey(&owner).sites["berlin"], sealed);
    let orders = owner.public("orders");
    assert_eq!(leaver.visit(&owner), (false, "claimed"));
    assert!(second.visit(&owner).0);
    owner.step().unwrap();
    assert!(owner.public("orders") == orders);

    let mut third = Card::new(&owner, "berlin");
    assert_fails(third.accept(&owner), "has no report from a card");
    assert_eq!(third.visit(&owner), (false, "claimed"));
    third.accept(&owner).unwrap();
    assert_eq!(third.visit(&owner), (true, "idle"));
    assert_eq!(second.visit(&owner), (false, "claimed"));
    assert!(!leaver.visit(&owner).0);
}

#[test]
fn a_site_without_a_known_key_is_exposed_until_that_is_accepted() {
    let owner = Owner::with_sticks(&["old", "unreported"]);
    let mut old = Card::new(&owner, "old");
    let upgraded = std::mem::take(&mut old.pair);
    old.visit(&owner);
    let rekeyed = rekey(&owner);
    assert!(
        rekeyed
            .sites
            .values()
            .all(|site| *site == Rekeying::Exposed)
    );
    assert_eq!(old.visit(&owner), (true, "exposed"));
    old.pair = upgraded;
    owner.add("later").unwrap();
    let mut later = Card::new(&owner, "later");
    assert_eq!(later.visit(&owner), (true, "idle"));

    for mut card in [old, Card::new(&owner, "unreported")] {
        assert_eq!(card.visit(&owner), (true, "exposed"));
        let name = &card.site.enrolment.name;
        assert_eq!(rekey(&owner).sites[name], Rekeying::Exposed);
        card.accept(&owner).unwrap();
        assert_eq!(card.visit(&owner), (true, "idle"));
    }
    assert_eq!(later.visit(&owner), (true, "idle"));
    assert!(!Card::new(&owner, "later").visit(&owner).0);
}

#[test]
fn a_removed_site_returns_sealed_whenever_the_rekey_was() {
    for steps in [
        "rekey remove undo",
        "remove rekey undo",
        "rekey remove rekey undo",
    ] {
        let owner = Owner::with_sticks(&["berlin"]);
        let mut card = Card::new(&owner, "berlin");
        let mut leaver = Card::new(&owner, "berlin");
        card.visit(&owner);
        let names = ["berlin".to_owned()];
        for step in steps.split(' ') {
            match step {
                "rekey" => drop(rekey(&owner)),
                "remove" => drop(removal::remove(&owner.dir, &names).unwrap()),
                _ => drop(
                    removal::undo(&owner.dir, &names, crate::plan::Preview::default()).unwrap(),
                ),
            }
        }
        assert_eq!(card.visit(&owner), (true, "idle"), "{steps}");
        assert_eq!(leaver.visit(&owner), (false, "claimed"), "{steps}");
    }
}

#[test]
fn colleagues_get_every_passphrase_and_a_leaver_no_new_password() {
    let server = WebDav::start();
    let owner = Owner::sharing(&server, &["berlin"]);
    let mut card = Card::new(&owner, "berlin");
    let backup = Settings {
        backup: Some("/mnt/backups".to_owned()),
        ..value("CITY", "Berlin")
    };
    owner.set("berlin", &backup).unwrap();
    for _ in 0..2 {
        let (_, report) = card.poll(&owner);
        server.state().files.insert(report_path("berlin"), report);
        rekey(&owner);
    }
    assert!(card.poll(&owner).0);
    let colleague = owner.colleague();
    colleague.step().unwrap();
    let files = files_in(&colleague.dir, "backup-passphrases");
    assert!(files == files_in(&owner.dir, "backup-passphrases"));
    let mut passphrases = skep_channel::backup_passphrases(&card.site).unwrap();
    passphrases.rotate_right(1);
    let lines: Vec<_> = passphrases
        .into_iter()
        .map(|text| (text + "\n").into_bytes())
        .collect();
    assert_eq!(files.into_values().collect::<Vec<_>>(), lines);

    // 0.4.0 reads only the formats before these.
    for (file, format) in [
        ("sites.key", "\"SkepSitesKey\":2"),
        ("roster.json", "\"SkepSites\":3"),
    ] {
        assert!(
            fs::read_to_string(colleague.dir.join(file))
                .unwrap()
                .contains(format)
        );
    }
    let key = &card.site.enrolment.key;
    let cards = server.files("cards").into_values().next().unwrap();
    let cards = skep_channel::open_cards("berlin", key, &cards).unwrap();
    assert!(
        cards
            .values()
            .all(|text| !text.contains(&format!(":{PASSWORD}@")))
    );
}

#[test]
fn a_site_that_misses_a_move_and_a_rekey_gets_its_order_at_the_former_server() {
    let former = WebDav::start();
    let server = WebDav::start();
    let owner = Owner::sharing(&former, &["berlin"]);
    let (_, report) = Card::new(&owner, "berlin").poll(&owner);
    former.state().files.insert(report_path("berlin"), report);
    let url = server.url("site");
    let upload = server.url("owner");
    let options = SetOptions {
        channel: ChannelOptions {
            url: Some(&url),
            upload: Some(&upload),
            webhook: None,
        },
        ..SetOptions::default()
    };
    set::set(
        &owner.dir,
        &Changes::Defaults(Settings::default()),
        &options,
    )
    .unwrap();
    assert_eq!(rekey(&owner).sites["berlin"], Rekeying::Sealed);
    owner.step().unwrap();
    rekey(&owner);
    assert!(former.files("orders") == owner.public("orders"));
}

#[test]
fn the_filter_for_exposed_sites_finds_each_that_a_rekey_has_not_reached() {
    let owner = Owner::with_sticks(&["confirmed", "off", "unreported"]);
    let mut confirmed = Card::new(&owner, "confirmed");
    confirmed.visit(&owner);
    Card::new(&owner, "off").visit(&owner);
    rekey(&owner);
    confirmed.visit(&owner);
    let survey = Survey::read(&owner.dir, None).unwrap();
    let filter = ["state=exposed".to_owned()];
    let sites = survey.sites(&Filter::parse(&filter).unwrap());
    let mut names: Vec<_> = sites.iter().map(|site| site.name).collect();
    names.sort_unstable();
    assert_eq!(names, ["off", "unreported"]);
}
