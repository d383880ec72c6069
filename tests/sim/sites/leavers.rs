//! Colleagues leave, each with a copy of the roster, the cards' files and the sites' backups. They
//! read every file that the server is given, and forge and repeat reports. Meanwhile sites are off,
//! get new cards and are restored, and the server returns old files.
//!
//! Invariants:
//! - For a site that was pinned before the departure, nothing that the leaver has copied opens a
//!   later order, report or backup, or passes for that site.
//! - Any other site of that time is shown as exposed, until the owner accepts its key.
//! - Without faults, every site comes to have the newest secret.

use super::server::Server;
use super::site::SimSite;
use super::{MINUTE_MS, START_SECONDS};
use crate::replay;
use crate::rng::Rng;
use skep_channel::{
    Signer, backup_passphrase, backup_passphrases, new_key_pair, new_site_key, open_order,
    order_path, report_path, seal_own_report, seal_report,
};
use skep_images::bundle::SecretKey;
use skep_model::site::{Blob, KeyPair, Report, Site};
use skep_site_control::{
    Named, Protection, Release, RolloutPlan, Roster, Settings, SiteState, fingerprint,
};
use std::collections::{BTreeMap, BTreeSet};

const SITES: usize = 6;
const ROUND_MS: u64 = 5 * MINUTE_MS;
const DEPARTURES: usize = 3;
const FAULTY_ROUNDS: usize = 25;
const CALM_ROUNDS: usize = 70;
/// The ID of the swarm in a forged report.
const FORGED: &str = "forged";

/// What a colleague has taken along.
struct Leaver {
    roster: Roster,
    /// The record in each site's backup, which has no key pair.
    backups: BTreeMap<String, Site>,
    pair: KeyPair,
    /// The sites whose keys the owner knew at the departure.
    pinned: BTreeSet<String>,
    /// The reports that the leaver has seen on the server.
    seen: BTreeMap<String, Vec<Vec<u8>>>,
}

impl Leaver {
    /// Returns a report of a site, in one of the ways that are open to the leaver.
    fn forge(&self, name: &str, site: &SimSite, server: &Server, rng: &mut Rng) -> Option<Vec<u8>> {
        let mut backup = self.backups[name].clone();
        let report = Report {
            serial: site.record.order.serial,
            term: u64::MAX,
            swarm: FORGED.to_owned(),
            public_key: site.pair.public.clone(),
            proven_in: self.roster.generation + 1,
            ..Report::default()
        };
        // Both public keys are in the files on the server.
        let order: serde_json::Value =
            serde_json::from_slice(&server.get(&order_path(name), rng)?).ok()?;
        if let Some(key) = order["OwnerKey"].as_str().filter(|_| rng.percent(50)) {
            key.clone_into(&mut backup.order.seal.get_or_insert_default().owner_key);
        }
        let impostor = KeyPair {
            public: site.pair.public.clone(),
            ..self.pair.clone()
        };
        match rng.below(4) {
            0 => seal_report(&backup.enrolment, report).ok(),
            1 => seal_own_report(&backup, &self.pair, report).ok(),
            2 => seal_own_report(&backup, &impostor, report).ok(),
            _ => {
                let seen = self.seen.get(name)?;
                Some(seen[rng.below(seen.len() as u64) as usize].clone())
            }
        }
    }

    /// Checks what the leaver can read of a site whose order was written after the departure.
    fn try_to_read(&self, name: &str, order: &[u8], site: &SimSite) {
        let member = &self.roster.sites[name];
        let enrolment = self.roster.enrolment(name, member);
        let opened = open_order(order, &enrolment, &self.pair);
        assert!(opened.is_err(), "a leaver opens the order of {name}");
        if site.record.order.serial <= member.serial {
            return;
        }
        let report = Report {
            problem: "private".to_owned(),
            ..Report::default()
        };
        let file = seal_own_report(&site.record, &site.pair, report).unwrap();
        let read = Signer::of(&self.roster)
            .unwrap()
            .open_report(&file, name, member);
        assert!(
            read.unwrap_or_default().problem.is_empty(),
            "a leaver reads the report of {name}"
        );
        let passphrase = backup_passphrases(&site.record).unwrap().pop().unwrap();
        let mut known = backup_passphrases(&self.backups[name]).unwrap();
        known.push(backup_passphrase(&member.key).unwrap());
        known.extend(member.pin.backup_passphrases.values().cloned());
        assert!(
            !known.contains(&passphrase),
            "a leaver opens the backups of {name}"
        );
    }
}

struct World {
    rng: Rng,
    now: u64,
    recovery: SecretKey,
    roster: Roster,
    server: Server,
    sites: BTreeMap<String, SimSite>,
    leavers: Vec<Leaver>,
    has_faults: bool,
    acceptances: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        let (recovery, _) = SecretKey::generate().unwrap();
        let mut roster = Roster {
            url: "http://server".to_owned(),
            recovery_key: recovery.public().to_string(),
            ..Roster::default()
        };
        roster.defaults.poll_seconds = Some(240);
        Signer::replace(&mut roster, &recovery, 0).unwrap();
        let release = Release {
            name: "first".to_owned(),
            bundle: Blob {
                digest: "first".to_owned(),
                size: 1,
            },
            secrets: ["token".to_owned()].into(),
            ..Release::default()
        };
        roster.releases.insert("first".to_owned(), release);
        let mut world = Self {
            rng: Rng::new(seed),
            now: 0,
            recovery,
            roster,
            server: Server::default(),
            sites: BTreeMap::new(),
            leavers: Vec::new(),
            has_faults: false,
            acceptances: 0,
        };
        (0..SITES).for_each(|_| world.add_site());
        let plan = RolloutPlan {
            target: "first".to_owned(),
            ..RolloutPlan::default()
        };
        world.roster.start(plan, START_SECONDS).unwrap();
        world
    }

    fn wall(&self) -> i64 {
        START_SECONDS + (self.now / 1000).cast_signed()
    }

    fn add_site(&mut self) {
        let name = format!("shop-{}", self.sites.len());
        self.roster
            .add(&name, new_site_key().unwrap(), Settings::default());
        self.put_in_card(&name, false);
    }

    fn put_in_card(&mut self, name: &str, is_restored: bool) {
        let mut site = SimSite::new(self.roster.enrolment(name, &self.roster.sites[name]));
        site.swarm = format!("card of {}", self.now);
        site.wake_at = self.now;
        if let Some(old) = self.sites.remove(name).filter(|_| is_restored) {
            site.record = old.record;
            site.swarm = old.swarm;
        }
        self.sites.insert(name.to_owned(), site);
    }

    fn depart(&mut self) {
        let sites = self.sites.iter();
        let members = self.roster.sites.iter();
        let pinned = members.filter(|(_, member)| {
            member.heard.is_some() && member.pin.protection != Protection::Exposed
        });
        self.leavers.push(Leaver {
            roster: self.roster.clone(),
            backups: sites
                .map(|(name, site)| (name.clone(), site.record.clone()))
                .collect(),
            pair: new_key_pair().unwrap(),
            pinned: pinned.map(|(name, _)| name.clone()).collect(),
            seen: BTreeMap::new(),
        });
        let generation = self.roster.generation + 1;
        Signer::replace(&mut self.roster, &self.recovery, generation).unwrap();
        let wall = self.wall();
        for name in self.sites.keys() {
            self.roster.rekey_site(name, new_site_key().unwrap(), wall);
        }
        self.publish();
    }

    fn publish(&mut self) {
        self.roster.settle(self.wall()).unwrap();
        let signer = Signer::of(&self.roster).unwrap();
        for (name, member) in &self.roster.sites {
            let order = signer
                .write_order(name, &member.key, &self.roster.order(member))
                .unwrap();
            for leaver in &self.leavers {
                if leaver.pinned.contains(name) {
                    leaver.try_to_read(name, &order, &self.sites[name]);
                } else if leaver.backups.contains_key(name) && !member.pin.is_sealed() {
                    let message = self.roster.standing(member, self.wall()).message;
                    assert!(message.contains("exposed"), "{name}: {message}");
                }
            }
            self.server.put(order_path(name), order);
        }
    }

    fn let_leavers_act(&mut self) {
        for leaver in &mut self.leavers {
            for name in &leaver.pinned {
                if let Some(file) = self.server.get(&report_path(name), &mut self.rng) {
                    leaver.seen.entry(name.clone()).or_default().push(file);
                }
                let forged = leaver.forge(name, &self.sites[name], &self.server, &mut self.rng);
                if let Some(file) = forged.filter(|_| self.rng.percent(30)) {
                    self.server.put(report_path(name), file);
                }
            }
        }
    }

    /// Reads the reports, and accepts the fingerprints that the sites' own boards show.
    fn step(&mut self) {
        let wall = self.wall();
        let signer = Signer::of(&self.roster).unwrap();
        for (name, member) in &mut self.roster.sites {
            let before = member.heard.clone();
            let file = self.server.get(&report_path(name), &mut self.rng);
            if let Some(Ok(report)) = file.map(|file| signer.open_report(&file, name, member)) {
                member.hear(report, wall);
            }
            if let Some(heard) = &member.heard {
                assert_ne!(heard.report.swarm, FORGED, "a leaver passes for {name}");
                let last = before
                    .filter(|last| member.pin.is_sealed() && member.pin.believes(&last.report));
                assert!(
                    last.is_none_or(|last| last.report.rank() <= heard.report.rank()),
                    "an old report of {name} counts again"
                );
            }
            let own = fingerprint(&self.sites[name].pair.public);
            let is_open =
                !member.pin.is_sealed() || member.pin.fingerprint().as_ref() != Some(&own);
            if is_open && self.rng.percent(30) && member.accept_key(&own).is_ok() {
                self.acceptances += 1;
            }
            member.cards.accept_loss();
        }
    }

    fn rotate_secret(&mut self) {
        let wall = self.wall();
        let earlier = self.roster.earlier_settings();
        self.roster
            .defaults
            .secrets
            .insert("token".to_owned(), wall.to_string());
        let named = Named {
            defaults: ["token".to_owned()].into(),
            ..Named::default()
        };
        self.roster
            .change_values(&earlier, &named, None, wall)
            .unwrap();
    }

    fn run_round(&mut self) {
        self.server.lies = if self.has_faults { 4 } else { 0 };
        if self.has_faults && self.rng.percent(15) {
            let name = format!("shop-{}", self.rng.below(self.sites.len() as u64));
            let is_restored = !self.leavers.is_empty() && self.rng.percent(50);
            self.put_in_card(&name, is_restored);
        }
        self.now += ROUND_MS;
        for site in self.sites.values_mut() {
            if self.has_faults && self.rng.percent(3) {
                site.cut_power(site.wake_at, self.rng.below(120 * MINUTE_MS));
            }
            while site.wake_at < self.now {
                site.run(site.wake_at, &mut self.server, &mut self.rng);
            }
        }
        if self.has_faults {
            self.let_leavers_act();
        }
        self.step();
        if self.has_faults && self.rng.percent(30) {
            self.rotate_secret();
        }
        self.publish();
    }
}

#[test]
fn nothing_that_a_leaver_has_copied_opens_a_later_order_or_passes_for_a_site() {
    let name = "nothing_that_a_leaver_has_copied_opens_a_later_order_or_passes_for_a_site";
    replay::run_seeds(name, 3, |seed| {
        let mut world = World::new(seed);
        world.publish();
        world.run_round();
        world.has_faults = true;
        for _ in 0..DEPARTURES {
            (0..FAULTY_ROUNDS).for_each(|_| world.run_round());
            // This site has never reported at the departure, and the next is added after it.
            world.add_site();
            world.depart();
            world.add_site();
        }
        (0..FAULTY_ROUNDS).for_each(|_| world.run_round());
        world.has_faults = false;
        world.rotate_secret();
        (0..CALM_ROUNDS).for_each(|_| world.run_round());

        assert!(
            world.acceptances >= DEPARTURES,
            "the faults have not occurred"
        );
        for (name, site) in &world.sites {
            let standing = world
                .roster
                .standing(&world.roster.sites[name], world.wall());
            assert_eq!(
                standing.state,
                SiteState::Running,
                "{name}: {}",
                standing.message
            );
            let deployment = site.record.order.deployment.as_ref().unwrap();
            assert_eq!(deployment.secrets, world.roster.defaults.secrets, "{name}");
        }
    });
}
