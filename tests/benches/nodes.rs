//! Measures what each node pays in a swarm of 10 real agents, and in one of 100. All share the
//! machine's cores, so the CPU time counts and not the wall time.

use crate::process::{anonymous, cpu_time};
use crate::report::{Budget, Report};
use skep_tests::LargeSwarm;
use std::time::{Duration, Instant};

/// Time for gossip to end after a step.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const IDLE_TIME: Duration = Duration::from_secs(20);

/// A step, and how many times its cost for each node may grow with ten times the nodes.
type Step = (&'static str, fn(&mut LargeSwarm), Option<f64>);

const STEPS: [Step; 6] = [
    ("forming", |it| it.form("none"), None),
    (
        "the first start of a new image",
        LargeSwarm::start_services,
        Some(4.0),
    ),
    ("a rollout", LargeSwarm::roll_out, Some(4.0)),
    ("idling", |_| std::thread::sleep(IDLE_TIME), Some(1.5)),
    ("an overload", LargeSwarm::overload, None),
    (BLACKOUT, LargeSwarm::power_on, Some(4.0)),
];
const BLACKOUT: &str = "the return from a blackout";
const UNITS: [&str; 5] = [
    "ms of CPU",
    "kB sent",
    "s in all",
    "MiB anonymous",
    "connections opened",
];

pub(crate) fn measure(report: &mut Report) {
    let [few, many] = [10, 100].map(costs);
    for (step, (name, _, growth)) in STEPS.into_iter().enumerate() {
        for (index, unit) in UNITS.into_iter().enumerate() {
            let budget = growth
                .filter(|_| index == 0)
                .map_or(Budget::None, Budget::AtMostTimesPeer);
            let what = format!("{name}: each of 100 nodes, and of 10");
            report.add_row(
                &what,
                unit,
                many[step][index],
                Some(few[step][index]),
                budget,
            );
        }
    }
}

/// Returns the [`UNITS`] of each step.
fn costs(size: usize) -> [[f64; 5]; 6] {
    let mut swarm = LargeSwarm::boot(size);
    STEPS.map(|(name, step, _)| {
        let mut before = means(&swarm);
        let connections_before = mean_connections(&swarm);
        if name == BLACKOUT {
            swarm.power_off();
            before = [0.0; 3];
        }
        let start = Instant::now();
        step(&mut swarm);
        let seconds = start.elapsed().as_secs_f64();
        std::thread::sleep(SETTLE_TIME);
        let [cpu, sent, memory] = means(&swarm);
        let connections = mean_connections(&swarm) - connections_before;
        let cost = [
            cpu - before[0],
            sent - before[1],
            seconds,
            memory,
            connections,
        ];
        eprintln!("{size} nodes, {name}: {cost:.1?}");
        cost
    })
}

/// Returns the agents' mean CPU time, traffic and memory.
fn means(swarm: &LargeSwarm) -> [f64; 3] {
    let nodes = swarm.cluster.running().map(|number| &swarm.cluster[number]);
    let all: Vec<_> = nodes
        .map(|node| {
            let pid = node.agent_pid();
            [
                cpu_time(pid).as_secs_f64() * 1e3,
                node.sent_bytes() as f64 / 1e3,
                anonymous(pid),
            ]
        })
        .collect();
    [0, 1, 2].map(|index| all.iter().map(|it| it[index]).sum::<f64>() / all.len() as f64)
}

/// Returns the mean number of connections that an agent has logged.
fn mean_connections(swarm: &LargeSwarm) -> f64 {
    let nodes = swarm.cluster.running();
    let counts: Vec<usize> = nodes.map(|number| swarm.connections(number)).collect();
    counts.iter().sum::<usize>() as f64 / counts.len() as f64
}
