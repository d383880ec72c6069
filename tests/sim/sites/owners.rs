//! Two operators and cron share twelve sites. Their commands overlap and are killed, their
//! directories go back to old copies, the server returns old files, and sites get new cards.
//!
//! Invariants:
//! - No site returns to a secret that it has had replaced, and no stored change is lost.
//! - A bad value reaches only the first wave, and a rollback takes it back.
//! - No command runs twice. Without faults, each runs once.
//! - Without faults, all sites come to have the same release, value and secret.

use super::server::Server;
use super::site::SimSite;
use super::stack::CRASHES;
use super::{MINUTE_MS, START_SECONDS};
use crate::replay;
use crate::rng::Rng;
use skep_channel::{
    Files, Revisions, SharedKey, Signer, new_site_key, open_report, order_path, report_path,
};
use skep_images::bundle::SecretKey;
use skep_model::site::Blob;
use skep_site_control::{
    Named, Release, Rollback, RolloutPlan, Roster, Settings, SiteState, Tolerance, Undone, Wave,
};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

const SITES: usize = 12;
const CANARIES: usize = 2;
const ROUND_MS: u64 = 5 * MINUTE_MS;
const FAULTY_ROUNDS: usize = 250;
const CALM_ROUNDS: usize = 40;

struct Channel {
    server: RefCell<Server>,
    rng: RefCell<Rng>,
}

impl Files for Channel {
    fn read(&self, path: &str) -> Result<Option<Vec<u8>>, String> {
        Ok(self.server.borrow().get(path, &mut self.rng.borrow_mut()))
    }

    fn write(&self, path: &str, bytes: &[u8]) -> Result<(), String> {
        self.server
            .borrow_mut()
            .put(path.to_owned(), bytes.to_vec());
        Ok(())
    }

    fn create(&self, path: &str, bytes: &[u8], _draft: &str) -> Result<bool, String> {
        let is_new = !self.server.borrow().has(path);
        if is_new {
            self.write(path, bytes)?;
        }
        Ok(is_new)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Verb {
    Step,
    RotateSecret,
    SetValue,
    SetBadValue,
    Release,
    Run,
}

/// A command that has read the roster, and has not yet stored its change.
struct Draft {
    directory: usize,
    verb: Verb,
    roster: Roster,
    published: u64,
}

struct World {
    rng: Rng,
    now: u64,
    channel: Channel,
    key: SharedKey,
    /// The rosters of the operators and of cron, and every one that they ever had.
    directories: [Roster; 3],
    old_copies: Vec<Roster>,
    sites: BTreeMap<String, SimSite>,
    /// The number of the last secret that was stored, and of the newest that each card has had.
    secret: u64,
    secrets_of_cards: BTreeMap<String, u64>,
    /// What the cards that are gone have run.
    commands_run: Vec<u64>,
    has_faults: bool,
    overtaken: usize,
    rollbacks: usize,
}

fn secret_in(secrets: &BTreeMap<String, String>) -> u64 {
    secrets.get("token").map_or(0, |text| text.parse().unwrap())
}

fn is_canary(name: &str) -> bool {
    name.starts_with("canary")
}

fn waves(target: &str) -> RolloutPlan {
    RolloutPlan {
        target: target.to_owned(),
        waves: vec!["ring=true".parse().unwrap(), Wave::Percent(50)],
        soak_seconds: 600,
        tolerance: Tolerance::Count(1),
        ..RolloutPlan::default()
    }
}

fn add_release(roster: &mut Roster, name: &str) {
    let release = Release {
        name: name.to_owned(),
        bundle: Blob {
            digest: name.to_owned(),
            size: 1 << 20,
        },
        variables: ["PORT".to_owned()].into(),
        secrets: ["token".to_owned()].into(),
        ..Release::default()
    };
    roster.releases.insert(name.to_owned(), release);
}

impl World {
    fn new(seed: u64) -> Self {
        let (recovery, _) = SecretKey::generate().unwrap();
        let mut roster = Roster {
            url: "http://server".to_owned(),
            recovery_key: recovery.public().to_string(),
            ..Roster::default()
        };
        roster.defaults.poll_seconds = Some(120);
        roster
            .defaults
            .values
            .insert("PORT".to_owned(), "good".to_owned());
        Signer::replace(&mut roster, &recovery, 0).unwrap();
        let mut sites = BTreeMap::new();
        for number in 0..SITES {
            let name = format!(
                "{}-{number}",
                if number < CANARIES { "canary" } else { "shop" }
            );
            let mut settings = Settings::default();
            settings
                .labels
                .insert("ring".to_owned(), is_canary(&name).to_string());
            roster.add(&name, new_site_key().unwrap(), settings);
            sites.insert(
                name.clone(),
                SimSite::new(roster.enrolment(&name, &roster.sites[&name])),
            );
        }
        add_release(&mut roster, "first");
        let plan = RolloutPlan {
            target: "first".to_owned(),
            ..RolloutPlan::default()
        };
        roster.start(plan, START_SECONDS).unwrap();
        Self {
            rng: Rng::new(seed),
            now: 0,
            channel: Channel {
                server: RefCell::default(),
                rng: RefCell::new(Rng::new(!seed)),
            },
            key: SharedKey {
                key: new_site_key().unwrap(),
                ..SharedKey::default()
            },
            directories: [roster.clone(), roster.clone(), roster],
            old_copies: Vec::new(),
            sites,
            secret: 0,
            secrets_of_cards: BTreeMap::new(),
            commands_run: Vec::new(),
            has_faults: false,
            overtaken: 0,
            rollbacks: 0,
        }
    }

    fn wall(&self) -> i64 {
        START_SECONDS + (self.now / 1000).cast_signed()
    }

    fn revisions(&self) -> Revisions<'_> {
        Revisions {
            files: &self.channel,
            key: &self.key,
        }
    }

    fn is_unlucky(&mut self, percent: u64) -> bool {
        self.has_faults && self.rng.percent(percent)
    }

    fn any_site(&mut self) -> String {
        let index = self.rng.below(SITES as u64) as usize;
        self.sites.keys().nth(index).unwrap().clone()
    }

    /// Does what a command does before it stores the roster. Returns `None` if it fails.
    fn begin(&mut self, directory: usize, verb: Verb) -> Option<Draft> {
        let mut roster = self.directories[directory].clone();
        let newest = self.revisions().newest(roster.revision()).ok()?;
        if let Some(newest) = newest.roster {
            roster
                .catch_up(newest)
                .expect("the server loses no revision");
        }
        let wall = self.wall();
        for (name, member) in &mut roster.sites {
            let file = self.channel.read(&report_path(name)).unwrap();
            if let Some(Ok(report)) = file.map(|file| open_report(&file, name, &member.key)) {
                member.hear(report, wall);
            }
        }
        self.apply(&mut roster, verb)?;
        roster.settle(wall).ok()?;
        Some(Draft {
            directory,
            verb,
            roster,
            published: newest.published,
        })
    }

    fn apply(&mut self, roster: &mut Roster, verb: Verb) -> Option<()> {
        let wall = self.wall();
        let earlier = roster.earlier_settings();
        let named = |name: &str| Named {
            defaults: [name.to_owned()].into(),
            ..Named::default()
        };
        // An operator takes a bad value back before any other change.
        if roster.defaults.values["PORT"].starts_with(CRASHES)
            && ![Verb::Step, Verb::Run].contains(&verb)
        {
            roster.is_halted().then_some(())?;
            assert!(matches!(
                roster.roll_back(Rollback::default()),
                Ok(Undone::Values(_))
            ));
            self.rollbacks += 1;
            return Some(());
        }
        match verb {
            Verb::Step => roster.step(wall),
            Verb::RotateSecret => {
                let next = secret_in(&roster.defaults.secrets) + 1;
                roster
                    .defaults
                    .secrets
                    .insert("token".to_owned(), next.to_string());
                roster
                    .change_values(&earlier, &named("token"), None, wall)
                    .unwrap();
            }
            Verb::SetValue | Verb::SetBadValue => {
                let kind = if verb == Verb::SetValue {
                    "good"
                } else {
                    CRASHES
                };
                roster
                    .defaults
                    .values
                    .insert("PORT".to_owned(), format!("{kind}{wall}"));
                roster
                    .change_values(&earlier, &named("PORT"), Some(waves("")), wall)
                    .ok()?;
            }
            Verb::Release => {
                let name = format!("release{wall}");
                add_release(roster, &name);
                // It names the value, which bad luck may have halted.
                roster
                    .change_values(&earlier, &named("PORT"), Some(waves(&name)), wall)
                    .ok()?;
            }
            Verb::Run => roster
                .request_command(&self.any_site(), Vec::new(), wall)
                .ok()?,
        }
        Some(())
    }

    /// Stores a command's roster, and uploads its orders, unless it is killed.
    fn finish(&mut self, mut draft: Draft) {
        if !self.revisions().commit(&mut draft.roster).unwrap() {
            self.overtaken += 1;
            return;
        }
        let roster = draft.roster;
        let secret = secret_in(&roster.defaults.secrets);
        assert!(
            secret >= self.secret,
            "{:?} has undone a rotation",
            draft.verb
        );
        self.secret = secret;
        if self.is_unlucky(5) {
            return;
        }
        self.directories[draft.directory] = roster.clone();
        self.old_copies.push(roster.clone());
        let signer = Signer::of(&roster).unwrap();
        for (name, member) in roster.unpublished(draft.published) {
            if self.is_unlucky(1) {
                return;
            }
            let order = signer.write_order(name, &member.key, &roster.order(member));
            self.channel
                .write(&order_path(name), &order.unwrap())
                .unwrap();
        }
        self.revisions().mark_published(roster.revision()).unwrap();
    }

    fn command(&mut self, directory: usize, verb: Verb) {
        if let Some(draft) = self.begin(directory, verb) {
            self.finish(draft);
        }
    }

    fn replace_card(&mut self) {
        let name = self.any_site();
        let roster = &self.directories[0];
        let mut site = SimSite::new(roster.enrolment(&name, &roster.sites[&name]));
        site.swarm = format!("card of {}", self.now);
        site.wake_at = self.now;
        self.commands_run
            .extend(self.sites.insert(name.clone(), site).unwrap().commands_run);
        self.secrets_of_cards.remove(&name);
    }

    fn run_sites(&mut self) {
        self.now += ROUND_MS;
        let mut server = self.channel.server.borrow_mut();
        server.lies = if self.has_faults { 4 } else { 0 };
        for (name, site) in &mut self.sites {
            site.cut_percent = if self.has_faults { 10 } else { 0 };
            if self.has_faults && self.rng.percent(1) {
                site.cut_power(site.wake_at, self.rng.below(120 * MINUTE_MS));
            }
            while site.wake_at < self.now {
                site.run(site.wake_at, &mut server, &mut self.rng);
                let Some(deployment) = &site.record.order.deployment else {
                    continue;
                };
                let known = self.secrets_of_cards.entry(name.clone()).or_default();
                assert!(
                    secret_in(&deployment.secrets) >= *known,
                    "{name} has a revoked secret"
                );
                *known = secret_in(&deployment.secrets);
                assert!(
                    is_canary(name) || !deployment.values["PORT"].starts_with(CRASHES),
                    "{name}"
                );
            }
        }
    }

    fn run_faulty_round(&mut self) {
        const VERBS: [Verb; 7] = [
            Verb::RotateSecret,
            Verb::RotateSecret,
            Verb::SetValue,
            Verb::SetBadValue,
            Verb::Release,
            Verb::Run,
            Verb::Run,
        ];
        if self.is_unlucky(10) {
            let copy = self.rng.below(self.old_copies.len() as u64) as usize;
            self.directories[self.rng.below(3) as usize] = self.old_copies[copy].clone();
        }
        if self.is_unlucky(3) {
            self.replace_card();
        }
        let mut drafts = Vec::new();
        for directory in 0..2 {
            let verb = VERBS[self.rng.below(VERBS.len() as u64) as usize];
            if self.rng.percent(20) {
                drafts.extend(self.begin(directory, verb));
            }
        }
        drafts.extend(self.begin(2, Verb::Step));
        while !drafts.is_empty() {
            let next = self.rng.below(drafts.len() as u64) as usize;
            self.finish(drafts.remove(next));
        }
        self.run_sites();
    }

    fn run_calm_rounds(&mut self) {
        for _ in 0..CALM_ROUNDS {
            self.run_sites();
            self.command(2, Verb::Step);
        }
    }

    fn all_commands_run(&self) -> Vec<u64> {
        let present = self.sites.values().flat_map(|site| &site.commands_run);
        present.chain(&self.commands_run).copied().collect()
    }
}

#[test]
fn colleagues_undo_nothing_of_each_other() {
    replay::run_seeds("colleagues_undo_nothing_of_each_other", 3, |seed| {
        let mut world = World::new(seed);
        world.command(0, Verb::Step);
        world.run_calm_rounds();
        world.has_faults = true;
        (0..FAULTY_ROUNDS).for_each(|_| world.run_faulty_round());
        world.has_faults = false;
        world.run_calm_rounds();
        // The first takes back a bad value, if there is one. The second ends a halt by bad luck.
        for verb in [Verb::RotateSecret, Verb::Release] {
            world.command(0, verb);
            world.run_calm_rounds();
        }
        let before = world.all_commands_run().len();
        world.command(1, Verb::Run);
        world.run_calm_rounds();

        let run = world.all_commands_run();
        assert_eq!(run.len(), before + 1);
        assert_eq!(
            run.iter().collect::<BTreeSet<_>>().len(),
            run.len(),
            "a command ran twice"
        );
        assert!(
            world.overtaken > 0 && before > 0,
            "the faults have not occurred"
        );
        let roster = &world.directories[2];
        let release = roster.common_release.as_ref().unwrap();
        for (name, site) in &world.sites {
            let standing = roster.standing(&roster.sites[name], world.wall());
            assert_eq!(
                standing.state,
                SiteState::Running,
                "{name}: {}",
                standing.message
            );
            assert_eq!(
                site.stack.release(),
                format!("{} {release}", roster.defaults.values["PORT"])
            );
            assert_eq!(world.secrets_of_cards[name], world.secret);
        }
        println!(
            "{} rollbacks, {} overtaken, {before} commands",
            world.rollbacks, world.overtaken
        );
    });
}
