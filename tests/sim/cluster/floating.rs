//! A floating address has one holder soon after faults end, and moves only when it must.
//!
//! The agents and the LAN are modelled here. ARP takes the same paths as all other packets.

use super::node::id;
use super::params::Params;
use super::{Cluster, Event, Rng};
use crate::replay;
use crate::single_node::random_spec;
use skep_control::engine::{Input, Request};
use skep_control::floating::*;
use skep_model::{Availability, EndpointSpec, PortConfig};
use std::net::{IpAddr, Ipv4Addr};

const ADDRESS: Target = Target::Address(IpAddr::V4(Ipv4Addr::new(192, 168, 1, 50)));
const FOREIGN: Station = Station::Mac([0xee; 6]);
const STEP_MS: u64 = 50;
const TICK_MS: u64 = 1_000;
const ANNOUNCING_MS: u64 = 8_000;
/// The longest that keepalived takes with its defaults.
const VRRP_MS: u64 = 3_600;

#[derive(Clone, Default)]
struct Agent {
    incarnation: u64,
    link: Link,
    stored: Plan,
    /// Its kernel has the address when it starts.
    inherits: bool,
    series: u32,
    announces_until: u64,
    tick_at: u64,
}

struct Site {
    cluster: Cluster,
    agents: Vec<Agent>,
    has_foreigner: bool,
    has_seen_conflict: bool,
}

fn mac(n: usize) -> Station {
    Station::Mac([n as u8; 6])
}

impl Site {
    /// Starts a swarm with a task on each node. The first `wireless` nodes are on Wi-Fi.
    fn new(seed: u64, wireless: usize) -> Self {
        let (managers, workers) = [(3, 0), (1, 1), (3, 2), (1, 3)][seed as usize % 4];
        let mut cluster = Cluster::with_params(Rng::new(seed), Params::plain(managers, workers));
        let mut agents = vec![Agent::default(); managers + workers];
        for (n, agent) in agents.iter_mut().enumerate() {
            agent.link = if n < wireless {
                Link::Wireless
            } else {
                Link::Wired
            };
        }
        let mut spec = random_spec("web", 1, "ok", &mut cluster.rng);
        spec.mode.replicated = None;
        spec.mode.global = Some(Default::default());
        spec.labels
            .insert("skep.address".into(), ADDRESS.to_string());
        let ports = vec![PortConfig {
            target_port: 80,
            ..PortConfig::default()
        }];
        spec.endpoint_spec = Some(EndpointSpec {
            ports,
            ..EndpointSpec::default()
        });
        cluster.write_via(0, &Request::ServiceCreate(Box::new(spec)));
        let mut site = Self {
            cluster,
            agents,
            has_foreigner: false,
            has_seen_conflict: false,
        };
        site.run(15_000 + seed * 130 % 3_000, |_| true);
        site
    }

    fn duty(&self, n: usize) -> Option<Duty> {
        self.cluster
            .view_of(n)?
            .election()
            .duties()
            .get(&ADDRESS)
            .copied()
    }

    fn holders(&self) -> Vec<usize> {
        (0..self.agents.len())
            .filter(|n| matches!(self.duty(*n), Some(Duty::Hold { .. })))
            .collect()
    }

    #[track_caller]
    fn holder(&self) -> usize {
        assert_eq!(self.holders().len(), 1, "{:?}", self.holders());
        self.holders()[0]
    }

    fn sight(&mut self, n: usize, station: Station, is_announcement: bool) {
        let sighting = Sighting {
            target: ADDRESS,
            station,
            is_announcement,
        };
        self.cluster
            .input(n, Input::Lan(LanInput::Sighted(sighting)));
    }

    fn step_agent(&mut self, n: usize) {
        let now = self.cluster.now;
        let duty = self.duty(n);
        let incarnation = self.cluster.nodes[n].incarnation;
        let agent = &mut self.agents[n];
        if std::mem::replace(&mut agent.incarnation, incarnation) != incarnation {
            let survey = Survey {
                stations: [mac(n)].into(),
                links: [(ADDRESS, agent.link.clone())].into(),
                inherited: agent.inherits.then_some(ADDRESS).into_iter().collect(),
            };
            for input in [
                LanInput::Stored(agent.stored.clone()),
                LanInput::Surveyed(survey),
            ] {
                self.cluster.input(n, Input::Lan(input));
            }
        }
        if let Some(plan) = self.cluster.view_of(n).and_then(|it| it.election().plan()) {
            agent.stored = Plan::clone(plan);
        }
        let Some(duty) = duty.filter(|_| agent.tick_at <= now) else {
            return;
        };
        agent.tick_at = now + TICK_MS;
        let mut announces = false;
        if let Duty::Hold { series, is_split } = duty {
            if std::mem::replace(&mut agent.series, series) != series {
                agent.announces_until = now + ANNOUNCING_MS;
            }
            announces = is_split || now < agent.announces_until;
        }
        for other in (0..self.agents.len()).filter(|other| *other != n) {
            let network = &self.cluster.network;
            let arrives = !network.is_cut(n, other);
            let returns = !network.is_cut(other, n);
            if announces && arrives {
                self.sight(other, mac(n), true);
            } else if duty == Duty::Probe && arrives && returns && self.holders().contains(&other) {
                self.sight(n, mac(other), false);
            }
        }
        if self.has_foreigner {
            self.sight(n, FOREIGN, false);
        }
    }

    /// Lets time pass, in which the holders must always be `allowed`.
    #[track_caller]
    fn run(&mut self, ms: u64, allowed: impl Fn(&[usize]) -> bool) {
        for step in 0..ms / STEP_MS {
            let before = self.holders();
            self.cluster.run(STEP_MS);
            (0..self.agents.len()).for_each(|n| self.step_agent(n));
            let views = (0..self.agents.len()).filter_map(|n| self.cluster.view_of(n));
            let mut statuses = views.flat_map(|it| it.floating_addresses());
            self.has_seen_conflict |= statuses.any(|it| it.conflict.is_some());
            let holders = self.holders();
            if holders != before {
                self.cluster.log(format!("{holders:?} hold the address"));
            }
            assert!(
                allowed(&holders),
                "{holders:?} hold it after {} ms",
                step * STEP_MS
            );
        }
    }

    fn set_power(&mut self, n: usize, is_on: bool) {
        self.cluster.nodes[n].is_kept_off = !is_on;
        if is_on {
            self.cluster.start(n)
        } else {
            self.cluster.power_off(n)
        }
    }
}

#[test]
fn a_dead_holder_is_replaced_and_takes_nothing_back() {
    replay::run_seeds(
        "a_dead_holder_is_replaced_and_takes_nothing_back",
        8,
        |seed| {
            let mut site = Site::new(seed, 0);
            // Down to the last node, and so without a quorum.
            for _ in 1..site.agents.len() {
                site.set_power(site.holder(), false);
                site.run(VRRP_MS, |all| all.len() <= 1);
                let holder = site.holder();
                site.run(15_000, |all| all == [holder]);
            }
            // It boots alone, perhaps without a manager.
            let last = site.holder();
            site.set_power(last, false);
            site.set_power(last, true);
            site.run(30_000, |_| true);
            (0..site.agents.len()).for_each(|n| site.set_power(n, true));
            site.run(30_000, |all| all == [last]);
        },
    );
}

#[test]
fn a_node_that_was_cut_off_takes_no_address_back() {
    replay::run_seeds("a_node_that_was_cut_off_takes_no_address_back", 8, |seed| {
        let mut site = Site::new(seed, 0);
        let first = site.holder();
        let count = site.agents.len();
        let cut = (first + seed as usize / 4 % 2) % count;
        site.cluster.isolate(cut);
        site.run(15_000 + seed % 7 * 5_000, |_| true);
        // Two nodes cannot tell which of them was cut off.
        let rightful = site
            .holders()
            .into_iter()
            .find(|n| if count == 2 { *n == first } else { *n != cut });
        let rightful = rightful.expect("the other nodes have a holder");
        site.cluster.heal();
        site.run(3_000, |all| all.contains(&rightful));
        site.run(30_000, |all| all == [rightful]);
    });
}

#[test]
fn stalls_move_no_address() {
    replay::run_seeds("stalls_move_no_address", 4, |seed| {
        let mut site = Site::new(seed, usize::MAX);
        let holder = site.holder();
        site.cluster.network.loss = 5;
        for n in 0..site.agents.len() {
            let after = site.cluster.rng.below(20_000);
            site.cluster.schedule(after, Event::LinkStalls(n));
        }
        site.run(120_000, |all| all == [holder]);
    });
}

#[test]
fn one_node_holds_the_address_soon_after_faults_end() {
    replay::run_seeds(
        "one_node_holds_the_address_soon_after_faults_end",
        8,
        |seed| {
            let mut site = Site::new(seed, seed as usize % 3);
            for _ in 0..12 {
                let cluster = &mut site.cluster;
                let count = site.agents.len() as u64;
                let [n, other] = [0; 2].map(|_| cluster.rng.below(count) as usize);
                match cluster.rng.below(7) {
                    0 => cluster.power_off(n),
                    1 => cluster.kill_agent(n),
                    2 => cluster.cut(n, other),
                    3 => cluster.partition(),
                    4 => cluster.network.loss = cluster.rng.below(30),
                    5 => cluster.kill_container(n),
                    _ => cluster.heal(),
                }
                let pause = cluster.rng.below(8_000);
                site.run(pause, |_| true);
            }
            site.cluster.stop_faults();
            site.run(20_000, |_| true);
            let holder = site.holder();
            site.run(20_000, |all| all == [holder]);
            for view in (0..site.agents.len()).filter_map(|n| site.cluster.view_of(n)) {
                assert_eq!(view.floating_addresses()[0].holder, Some(id(holder)));
            }
        },
    );
}

#[test]
fn a_drained_or_stopping_holder_hands_over_without_a_gap() {
    replay::run_seeds(
        "a_drained_or_stopping_holder_hands_over_without_a_gap",
        4,
        |seed| {
            let mut site = Site::new(seed, 1);
            let first = site.holder();
            let leader = site.cluster.wait_for_leader();
            assert_ne!(first, 0, "a wired node comes first");
            assert!(
                site.cluster
                    .set_availability(leader, first, Availability::Drain)
            );
            site.run(3_000, |all| !all.is_empty());
            let second = site.holder();
            assert_ne!(second, first);
            assert!(
                site.cluster
                    .set_availability(leader, first, Availability::Active)
            );
            site.run(15_000, |all| all == [second]);
            site.cluster.input(second, Input::BackSoon);
            site.run(300, |all| !all.is_empty());
            assert_ne!(site.holder(), second);
            let third = site.holder();
            site.cluster.kill_agent(second);
            site.run(10_000, |all| all == [third]);
            assert!(!site.has_seen_conflict, "a member is no foreign machine");
        },
    );
}

#[test]
fn the_holder_has_the_last_word_after_a_members_late_announcement() {
    let mut site = Site::new(2, 0);
    site.run(30_000, |holders| holders.len() == 1);
    let holder = site.holder();
    let member = (holder + 1) % site.agents.len();
    // The second and third come while the holder must still keep quiet.
    for _ in 0..3 {
        let before = site.duty(holder);
        site.sight(holder, mac(member), true);
        site.run(
            if before == site.duty(holder) {
                2_100
            } else {
                0
            },
            |holders| holders == [holder],
        );
        assert_ne!(site.duty(holder), before);
    }
    site.run(10_000, |holders| holders == [holder]);
    assert!(site.agents[holder].announces_until < site.cluster.now);
}

#[test]
fn no_node_fights_for_an_address_that_a_foreign_machine_uses() {
    let mut site = Site::new(2, 0);
    site.has_foreigner = true;
    site.run(TICK_MS, |_| true);
    site.run(90_000, <[usize]>::is_empty);
    for view in (0..site.agents.len()).filter_map(|n| site.cluster.view_of(n)) {
        assert_eq!(view.floating_addresses()[0].conflict, Some(FOREIGN));
    }
    site.has_foreigner = false;
    site.run(10_000, |_| true);
    site.holder();
}

#[test]
fn a_wired_node_gets_the_address_although_its_claim_is_late() {
    let mut site = Site::new(0, 2);
    let survey = |site: &mut Site, n: usize, link: Link| {
        site.agents[n].link = link;
        site.agents[n].incarnation = 0;
    };
    (0..3).for_each(|n| survey(&mut site, n, Link::Missing));
    site.run(1_000, |_| true);
    survey(&mut site, 0, Link::Wireless);
    site.run(1_000, <[usize]>::is_empty);
    survey(&mut site, 2, Link::Wired);
    site.run(10_000, |_| true);
    assert_eq!(site.holder(), 2);
}

#[test]
fn a_restarted_holder_takes_its_successor_for_no_foreign_machine() {
    let mut site = Site::new(0, 0);
    let first = site.holder();
    site.set_power(first, false);
    site.run(VRRP_MS, |_| true);
    let second = site.holder();
    site.agents[first].inherits = true;
    site.set_power(first, true);
    site.step_agent(first);
    assert!(site.holders().contains(&first));
    site.sight(first, mac(second), true);
    let view = site.cluster.view_of(first).unwrap();
    assert_eq!(view.floating_addresses()[0].conflict, None);
    site.run(15_000, |holders| holders == [second]);
    assert!(!site.has_seen_conflict);
}
