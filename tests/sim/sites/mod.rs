//! Two hundred sites and their owner, through a good release, one that crashes, one that cuts the
//! link, and a good one again. Links die, the power fails, and the server lies to both sides.
//!
//! Invariants:
//! - A wave opens only when the earlier sites have truly run the release for the soak time.
//! - A bad release reaches only the first wave, and each of those sites returns by itself.
//! - A good release is blamed only if an outage ended just as it was rolled back.
//! - Without faults, every site comes to run what it should, and then writes nothing.

mod leavers;
mod owners;
mod server;
mod site;
mod stack;

use crate::replay;
use crate::rng::Rng;
use server::Server;
use site::SimSite;
use skep_channel::{Signer, new_site_key, open_report, order_path, report_path};
use skep_images::bundle::SecretKey;
use skep_model::site::{Blob, Stage};
use skep_site_control::{Release, RolloutPlan, Roster, Settings, SiteState, Tolerance, Wave};
use std::collections::BTreeMap;

const SITES: usize = 200;
const FIRST_WAVE: usize = 6;
const TOLERATED: usize = 12;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// How often the owner's cron runs `step`, and the sites poll.
const STEP_MS: u64 = 15 * MINUTE_MS;
const SOAK_MS: u64 = 30 * MINUTE_MS;
const START_SECONDS: i64 = 1_800_000_000;

struct World {
    rng: Rng,
    now: u64,
    roster: Roster,
    server: Server,
    sites: BTreeMap<String, SimSite>,
    /// The serial of each order on the server.
    uploaded: BTreeMap<String, u64>,
    has_faults: bool,
}

impl World {
    fn new(seed: u64) -> Self {
        let (recovery, _) = SecretKey::generate().unwrap();
        let mut roster = Roster {
            url: "http://server".to_owned(),
            recovery_key: recovery.public().to_string(),
            ..Roster::default()
        };
        Signer::replace(&mut roster, &recovery, 0).unwrap();
        let mut sites = BTreeMap::new();
        for name in (0..SITES).map(|number| format!("site-{seed}-{number}")) {
            roster.add(&name, new_site_key().unwrap(), Settings::default());
            let enrolment = roster.enrolment(&name, &roster.sites[&name]);
            sites.insert(name, SimSite::new(enrolment));
        }
        Self {
            rng: Rng::new(seed),
            now: 0,
            roster,
            server: Server::default(),
            sites,
            uploaded: BTreeMap::new(),
            has_faults: false,
        }
    }

    fn wall(&self) -> i64 {
        START_SECONDS + (self.now / 1000).cast_signed()
    }

    fn set_faults(&mut self, has_faults: bool) {
        self.has_faults = has_faults;
        self.server.lies = if has_faults { 3 } else { 0 };
        for site in self.sites.values_mut() {
            site.cut_percent = if has_faults { 10 } else { 0 };
        }
    }

    fn release(&mut self, name: &str) {
        let bundle = Blob {
            digest: name.to_owned(),
            size: 20 << 20,
        };
        let release = Release {
            name: name.to_owned(),
            bundle,
            ..Release::default()
        };
        self.roster.releases.insert(name.to_owned(), release);
        let plan = RolloutPlan {
            target: name.to_owned(),
            waves: vec![Wave::Count(FIRST_WAVE), Wave::Percent(25)],
            soak_seconds: SOAK_MS / 1000,
            tolerance: Tolerance::Count(TOLERATED),
            ..RolloutPlan::default()
        };
        self.roster.start(plan, self.wall()).unwrap();
        self.upload();
    }

    fn upload(&mut self) {
        self.roster
            .settle(self.wall())
            .expect("there is one roster");
        let signer = Signer::of(&self.roster).unwrap();
        for (name, member) in &self.roster.sites {
            if self.uploaded.insert(name.clone(), member.serial) != Some(member.serial) {
                let order = signer.write_order(name, &member.key, &self.roster.order(member));
                self.server.put(order_path(name), order.unwrap());
            }
        }
    }

    /// Runs the sites until the owner's next step, and then that.
    fn run_one_step(&mut self) {
        let end = self.now + STEP_MS;
        for site in self.sites.values_mut() {
            let rng = &mut self.rng;
            let mut fault_at =
                (self.has_faults && rng.percent(3)).then(|| self.now + rng.below(STEP_MS));
            loop {
                if let Some(time) = fault_at.take_if(|time| *time <= site.wake_at) {
                    let length_ms = rng.below(HOUR_MS);
                    if rng.percent(50) {
                        site.link_at = time + length_ms;
                    } else {
                        site.cut_power(time, length_ms)
                    }
                }
                if site.wake_at >= end {
                    break;
                }
                site.run(site.wake_at, &mut self.server, rng);
            }
            site.count_run_time(end);
            let trial = &site.record.progress.deployment;
            let release = &trial.release.name;
            let is_blamed = trial.stage == Stage::Failed && release.starts_with("good");
            assert!(
                !is_blamed || site.unlucky.contains(release),
                "{}",
                trial.message
            );
        }
        self.now = end;
        self.step();
    }

    fn step(&mut self) {
        let wall = self.wall();
        for (name, member) in &mut self.roster.sites {
            let file = self.server.get(&report_path(name), &mut self.rng);
            match file.map(|file| open_report(&file, name, &member.key)) {
                Some(Ok(report)) => member.hear(report, wall),
                Some(Err(reason)) => member.report_problem = reason,
                None => {}
            }
        }
        let before = self.roster.rollout.clone().unwrap_or_default();
        self.roster.step(wall);
        if self
            .roster
            .rollout
            .as_ref()
            .is_some_and(|after| after.opened > before.opened)
        {
            let earlier = self.roster.sites.iter();
            let earlier = earlier.filter(|(_, member)| member.wave < Some(before.opened));
            let has_soaked =
                |name: &String| self.sites[name].run_ms.get(&before.target) >= Some(&SOAK_MS);
            let (soaked, others): (Vec<_>, Vec<_>) =
                earlier.partition(|(name, _)| has_soaked(name));
            assert!(!soaked.is_empty() && others.len() <= TOLERATED);
        }
        self.upload();
    }

    #[track_caller]
    fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let deadline = self.now + 72 * HOUR_MS;
        while !is_done(self) {
            assert!(
                self.now < deadline,
                "{what}: {:?}",
                self.roster.describe_rollout(self.wall())
            );
            self.run_one_step();
        }
    }

    fn all_run(&self, release: &str) -> bool {
        self.sites
            .values()
            .all(|site| site.stack.release() == release)
    }

    /// Rolls a good release out through the faults. A site that has blamed it gets it again.
    fn roll_out(&mut self, release: &str) {
        self.set_faults(true);
        self.release(release);
        self.run_until("the last wave opens", |world| {
            world.roster.common_release.as_deref() == Some(release)
        });
        (0..4).for_each(|_| self.run_one_step());
        self.set_faults(false);
        (0..6).for_each(|_| self.run_one_step());
        self.release(release);
        self.run_until("all sites say that they run it", |world| {
            let mut members = world.roster.sites.values();
            let state = |member| world.roster.standing(member, world.wall()).state;
            world.all_run(release) && members.all(|member| state(member) == SiteState::Running)
        });
    }

    fn refuse(&mut self, bad: &str, good: &str) {
        self.set_faults(true);
        self.release(bad);
        self.run_until("it is halted", |world| world.roster.is_halted());
        self.run_until("all sites have returned", |world| world.all_run(good));
        let reached = self
            .sites
            .values()
            .filter(|site| site.run_ms.contains_key(bad));
        assert!((1..=FIRST_WAVE).contains(&reached.count()));
    }
}

#[test]
fn only_good_releases_spread_whatever_fails_or_lies() {
    replay::run_seeds(
        "only_good_releases_spread_whatever_fails_or_lies",
        2,
        |seed| {
            let mut world = World::new(seed);
            world.upload();
            world.run_one_step();
            world.roll_out("good 1");
            world.refuse(stack::CRASHES, "good 1");
            world.refuse(stack::CUTS_LINK, "good 1");
            world.roll_out("good 2");
            (0..4).for_each(|_| world.run_one_step());
            let writes = |world: &World| world.sites.values().map(|site| site.writes).sum::<u64>();
            let before = writes(&world);
            (0..8).for_each(|_| world.run_one_step());
            assert_eq!(writes(&world), before);
        },
    );
}
