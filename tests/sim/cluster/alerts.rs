//! Runs `skep_control::health` on every node, and checks what the webhook receives.

use super::node::id;
use super::wifi::cluster_with_service;
use super::{Cluster, Event};
use crate::replay::run_seeds;
use crate::single_node::random_spec;
use skep_control::engine::{Input, Request, Ticket};
use skep_control::health::{AlertRequest, INTERVAL_MS, Monitor, Notifier, Role};
use skep_model::WallTime;

const STEP_MS: u64 = 500;
const NOTHING: [&str; 0] = [];

struct Site {
    cluster: Cluster,
    agents: Vec<(Monitor, Notifier)>,
    has_uplink: bool,
    /// The node whose cable is out, so that it reaches neither the others nor the webhook.
    unplugged: Option<usize>,
    /// The receiver answers 400 to a message that has this text.
    refuses: Option<&'static str>,
    /// The `text` of each accepted message.
    texts: Vec<String>,
    steps: u64,
    truncated: u64,
}

impl Site {
    fn new(seed: u64) -> Self {
        Self::with_managers(seed, 3)
    }

    fn with_managers(seed: u64, managers: usize) -> Self {
        let mut site = Self {
            cluster: cluster_with_service(seed, managers, 5 - managers),
            unplugged: None,
            refuses: None,
            texts: Vec::new(),
            agents: (0..5).map(|_| Default::default()).collect::<Vec<_>>(),
            has_uplink: true,
            steps: seed,
            truncated: 0,
        };
        let request = AlertRequest::Configure {
            webhook: Some("hook".into()),
            heartbeat: None,
        };
        site.submit(site.leader(), Request::Alerts(request));
        site.cluster.run(1_000);
        let name = AlertRequest::Name("shop".into());
        site.submit(site.leader(), Request::Alerts(name));
        assert_eq!(site.run(30_000), NOTHING);
        site
    }

    fn leader(&self) -> usize {
        self.cluster.leader().expect("there is a quorum")
    }

    fn submit(&mut self, n: usize, operation: Request) {
        let ticket = self
            .cluster
            .operators
            .register(n, super::operators::Subject::Other);
        self.cluster
            .input(n, Input::request(Ticket(ticket), operation));
    }

    fn power_on(&mut self, n: usize) {
        self.agents[n] = Default::default();
        self.cluster.nodes[n].is_kept_off = false;
        self.cluster.start(n);
    }

    /// Returns each message as its status and the names of its alerts.
    fn run(&mut self, ms: u64) -> Vec<String> {
        let mut received = Vec::new();
        for _ in 0..ms / STEP_MS {
            self.cluster.run(STEP_MS);
            self.steps += 1;
            let n = (self.steps * 3 % (INTERVAL_MS / STEP_MS)) as usize;
            if let Some(request) = self.tick(n, &mut received) {
                self.submit(n, Request::Alerts(request));
            }
            self.hand_over(n);
        }
        received
    }

    fn hand_over(&mut self, n: usize) -> Option<()> {
        let (_, notifier) = self.agents.get(n)?;
        self.cluster.view_of(n)?.leader()?;
        let sent = notifier.handover()?;
        let leader = self.cluster.leader()?;
        let (_, notifier) = &mut self.agents[leader];
        (notifier.role() == Role::Leader).then(|| notifier.adopt(sent.clone()))?;
        let (_, notifier) = &mut self.agents[n];
        notifier.on_handed_over(&sent);
        Some(())
    }

    /// Creates a service that only node `n` may run.
    fn pin_service(&mut self, name: &str, image: &str, n: usize) {
        let mut spec = random_spec(name, 1, image, &mut self.cluster.rng);
        let placement = spec.task_template.placement.get_or_insert_default();
        placement.constraints.push(format!("node.id=={}", id(n)));
        self.submit(self.leader(), Request::ServiceCreate(Box::new(spec)));
        self.cluster.run(100);
    }

    fn pull_cable(&mut self, n: usize, ms: u64) -> Vec<String> {
        self.cluster.isolate(n);
        self.unplugged = Some(n);
        let during = self.run(ms);
        // The webhook answers before the other nodes do.
        self.unplugged = None;
        let early = self.run(10_000);
        self.cluster.heal();
        [during, early, self.run(240_000)].concat()
    }

    fn tick(&mut self, n: usize, received: &mut Vec<String>) -> Option<AlertRequest> {
        let (monitor, notifier) = self.agents.get_mut(n)?;
        let cluster = &self.cluster;
        let view = cluster.view_of(n)?;
        let now = cluster.nodes[n].clock(cluster.now);
        monitor.assess(now, view, &[]);
        notifier.advance(now, WallTime(cluster.now as i64 * 1_000_000), view, monitor);
        let has_uplink = self.has_uplink && self.unplugged != Some(n);
        if notifier.wants_probe() {
            notifier.on_probe(now, has_uplink);
        }
        while let Some(message) = notifier.next_message(now) {
            let json = message.to_json();
            assert!(json.to_string().len() <= 4_096, "{json}");
            let text = json["text"].as_str().unwrap();
            if has_uplink && self.refuses.is_some_and(|word| text.contains(word)) {
                notifier.on_refusal(now, &message);
                continue;
            }
            notifier.on_outcome(now, &message, has_uplink);
            self.texts.extend(has_uplink.then(|| text.to_owned()));
            let names = json["alerts"]
                .as_array()
                .unwrap()
                .iter()
                .map(|it| &it["labels"]["alertname"]);
            let words = [&json["status"]]
                .into_iter()
                .chain(names)
                .map(|it| it.as_str().unwrap());
            received.extend(has_uplink.then(|| words.collect::<Vec<_>>().join(" ")));
            self.truncated = json["truncatedAlerts"].as_u64().unwrap();
        }
        notifier.unsaved()
    }

    fn reboot_leader(&mut self) -> Vec<String> {
        let leader = self.leader();
        self.cluster.power_off_permanently(leader);
        let received = self.run(5_000);
        self.power_on(leader);
        [received, self.run(90_000)].concat()
    }
}

#[test]
fn a_dead_board_is_one_message_within_a_minute_and_a_stall_is_none() {
    run_seeds(
        "a_dead_board_is_one_message_within_a_minute_and_a_stall_is_none",
        6,
        |seed| {
            let mut site = Site::new(seed);
            for n in (0..5).filter(|_| seed % 2 == 1) {
                site.cluster
                    .schedule(n as u64 * 3_000, Event::LinkStalls(n));
            }
            assert_eq!(site.run(300_000), NOTHING);
            let leader = site.cluster.leader().unwrap_or(0);
            let dead = [leader, (leader + 1) % 3, 4][seed as usize % 3];
            site.cluster.power_off_permanently(dead);
            assert_eq!(site.run(60_000), ["firing NodeDown"]);
            assert_eq!(site.run(120_000), NOTHING);
            site.power_on(dead);
            assert_eq!(site.run(180_000), ["resolved NodeDown"]);
        },
    );
}

#[test]
fn the_queue_outlives_its_leader_and_a_new_leader_repeats_nothing() {
    run_seeds(
        "the_queue_outlives_its_leader_and_a_new_leader_repeats_nothing",
        2,
        |seed| {
            let mut site = Site::new(seed);
            site.has_uplink = false;
            for _ in 0..3 {
                site.cluster.power_off_permanently(4);
                site.run(60_000);
                site.power_on(4);
                site.run(60_000);
            }
            site.reboot_leader();
            site.has_uplink = true;
            assert_eq!(site.run(40_000), ["firing NodeDown", "resolved NodeDown"]);
            let spec = random_spec("broken", 1, "bad", &mut site.cluster.rng);
            site.submit(site.leader(), Request::ServiceCreate(Box::new(spec)));
            assert_eq!(site.run(120_000), ["firing ReplicasMissing"]);
            assert_eq!(site.reboot_leader(), NOTHING);
        },
    );
}

#[test]
fn the_last_manager_reports_the_lost_quorum_and_its_return() {
    run_seeds(
        "the_last_manager_reports_the_lost_quorum_and_its_return",
        3,
        |seed| {
            let mut site = Site::new(seed);
            let dead = [seed as usize % 3, (seed as usize + 1) % 3];
            dead.iter()
                .for_each(|n| site.cluster.power_off_permanently(*n));
            assert_eq!(site.run(60_000), ["firing NoQuorum"]);
            assert!(
                site.texts[0].contains("Affected: node pi"),
                "{:?}",
                site.texts
            );
            dead.iter().for_each(|n| site.power_on(*n));
            assert_eq!(site.run(120_000), ["resolved NoQuorum"]);
        },
    );
}

#[test]
fn a_crash_loop_that_gives_up_is_one_alert_and_is_not_resolved() {
    let mut site = Site::new(0);
    let mut spec = random_spec("loop", 1, "crashing", &mut site.cluster.rng);
    let policy = spec.task_template.restart_policy.get_or_insert_default();
    policy.max_attempts = Some(8);
    policy.delay = Some(0);
    site.submit(site.leader(), Request::ServiceCreate(Box::new(spec)));
    assert_eq!(site.run(300_000), ["firing CrashLoop"]);
}

#[test]
fn a_task_is_missing_only_after_its_start_period() {
    let mut site = Site::new(0);
    let mut spec = random_spec("slow", 1, "never-ready", &mut site.cluster.rng);
    let check = spec
        .task_template
        .container_spec
        .healthcheck
        .get_or_insert_default();
    check.start_period = 300 * 1_000_000_000;
    site.submit(site.leader(), Request::ServiceCreate(Box::new(spec)));
    assert_eq!(site.run(300_000), [""; 0]);
    assert_eq!(site.run(150_000), ["firing ReplicasMissing"]);
}

#[test]
fn an_address_that_no_node_can_hold_is_an_alert_if_its_service_runs() {
    let mut site = Site::new(0);
    // No agent reports a link here.
    for (replicas, expected) in [(0, &[][..]), (1, &["firing AddressUnusable"])] {
        let mut spec = random_spec(
            &format!("web{replicas}"),
            replicas,
            "ok",
            &mut site.cluster.rng,
        );
        spec.labels
            .insert("skep.address".into(), format!("192.0.2.5{replicas}"));
        let ports = &mut spec.endpoint_spec.get_or_insert_default().ports;
        ports.push(skep_model::PortConfig {
            target_port: 80,
            ..Default::default()
        });
        site.submit(site.leader(), Request::ServiceCreate(Box::new(spec)));
        assert_eq!(site.run(150_000), expected);
    }
}

#[test]
fn a_full_queue_counts_the_rest_and_still_takes_a_dead_board() {
    let mut site = Site::new(0);
    for number in 0..140 {
        let mut spec = random_spec(&format!("s{number}"), 1, "ok", &mut site.cluster.rng);
        spec.task_template
            .placement
            .get_or_insert_default()
            .constraints
            .push("node.id==none".into());
        site.submit(site.leader(), Request::ServiceCreate(Box::new(spec)));
        site.cluster.run(100);
    }
    let alerts = site.run(60_000).concat().matches("ReplicasMissing").count();
    assert_eq!((alerts, site.truncated), (128, 12));
    site.cluster.power_off_permanently(4);
    assert_eq!(site.run(60_000), ["firing NodeDown"]);
}

#[test]
fn a_dead_board_with_twelve_services_is_one_alert_that_hides_no_later_one() {
    run_seeds("a_dead_board_with_twelve_services", 2, |seed| {
        let mut site = Site::new(seed);
        let dead = [4, site.leader()][seed as usize % 2];
        for number in 0..12 {
            site.pin_service(&format!("s{number}"), "ok", dead);
        }
        assert_eq!(site.run(30_000), NOTHING);
        site.cluster.power_off_permanently(dead);
        assert_eq!(site.run(400_000), ["firing NodeDown"]);
        let text = &site.texts[0];
        assert!(text.starts_with(&format!("shop: pi{dead} at ")), "{text}");
        assert!(
            text.contains("service s0, ") && text.contains("and 6 more"),
            "{text}"
        );
        site.pin_service("later", "ok", dead);
        assert_eq!(site.run(60_000), ["firing ReplicasMissing"]);
        site.power_on(dead);
        let mut ends = site.run(240_000);
        ends.sort();
        assert_eq!(ends, ["resolved NodeDown", "resolved ReplicasMissing"]);
    });
}

#[test]
fn a_loose_cable_is_one_alert_for_that_board() {
    run_seeds("a_loose_cable", 6, |seed| {
        let managers = [3, 3, 1][seed as usize % 3];
        let mut site = Site::with_managers(seed, managers);
        let loose = (site.leader() + seed as usize % 3) % managers;
        let received = site.pull_cable(loose, [32_000, 100_000][seed as usize / 3 % 2]);
        assert_eq!(received, ["firing NodeDown", "resolved NodeDown"]);
        let named = format!("shop: pi{loose} ");
        assert!(site.texts[0].starts_with(&named), "{:?}", site.texts);
    });
}

#[test]
fn a_leader_resolves_what_a_manager_sent_that_has_died_since() {
    run_seeds("a_leader_resolves", 2, |seed| {
        let mut site = Site::new(seed);
        let alone = (site.leader() + 1) % 3;
        site.cluster.isolate(alone);
        let mut received = site.run(60_000);
        received.sort();
        assert_eq!(received, ["firing NoQuorum", "firing NodeDown"]);
        site.cluster.heal();
        assert_eq!(site.run(15_000), NOTHING);
        site.cluster.power_off_permanently(alone);
        assert_eq!(site.run(120_000), ["resolved NoQuorum"]);
    });
}

#[test]
fn a_refused_alert_does_not_delay_one_that_shared_its_message() {
    let mut site = Site::new(0);
    site.refuses = Some("broken");
    site.pin_service("broken", "bad", 3);
    site.pin_service("other", "bad", 3);
    assert_eq!(site.run(60_000), ["firing ReplicasMissing"]);
}

#[test]
fn a_refused_alert_blocks_nothing_and_arrives_once_it_is_taken() {
    let mut site = Site::new(0);
    site.refuses = Some("broken");
    site.pin_service("broken", "bad", 3);
    assert_eq!(site.run(120_000), NOTHING);
    site.cluster.power_off_permanently(4);
    assert_eq!(site.run(60_000), ["firing NodeDown"]);
    site.refuses = None;
    assert_eq!(site.run(300_000), ["firing ReplicasMissing"]);
}
