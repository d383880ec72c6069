//! Sends random commands while nodes crash, and checks that every acknowledged command takes
//! effect.

use skep_tests::{Cluster, Node, within};
use std::collections::BTreeMap;
use std::time::Duration;

/// Number of commands to send.
const COMMANDS: usize = 200;
/// A node fails or returns once per this many commands.
const FAILURE_INTERVAL: usize = 12;
/// Timeout for reaching the expected state once all nodes are back.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum number of services at a time, which bounds the number of containers.
const SERVICES_MAX: usize = 8;

/// The possible replica counts of each service. `None` means that the service does not exist. There
/// are several possibilities after an unacknowledged command.
type ExpectedReplicas = BTreeMap<String, Vec<Option<usize>>>;

#[test]
fn nothing_acknowledged_is_lost_while_nodes_die() {
    let mut cluster = Cluster::start(3, 2);
    cluster.load("busybox");
    let mut rng = Rng { state: 0x5eed };
    let mut expected = ExpectedReplicas::new();
    let mut down = None;
    let mut acknowledged = 0;
    for number in 0..COMMANDS {
        if number % FAILURE_INTERVAL == FAILURE_INTERVAL - 1 {
            down = fail_or_restore(&mut cluster, &mut rng, down);
        }
        let via = rng.choose(&cluster.running().collect::<Vec<_>>());
        acknowledged += usize::from(send_random_command(
            &cluster[via],
            &mut rng,
            number,
            &mut expected,
        ));
    }
    if let Some(number) = down {
        restore_node(&mut cluster, number);
    }
    eprintln!("{acknowledged} of {COMMANDS} commands were acknowledged");
    assert!(acknowledged > COMMANDS / 2, "most are: {acknowledged}");
    within(
        CONVERGE_TIMEOUT,
        "every acknowledged command took effect",
        || {
            let actual = desired_replicas(&cluster)?;
            let is_allowed = |(name, possible): (&String, &Vec<_>)| {
                possible.contains(&actual.get(name).copied())
            };
            let nothing_else = actual.keys().all(|name| expected.contains_key(name));
            (expected.iter().all(is_allowed) && nothing_else).then_some(())
        },
    );
    within(CONVERGE_TIMEOUT, "all tasks run", || {
        let actual = desired_replicas(&cluster)?;
        let is_running = |(name, count): (&String, &usize)| {
            let live: usize = (0..5)
                .map(|number| cluster.container_count(number, name))
                .sum();
            live == *count
        };
        actual.iter().all(is_running).then_some(())
    });
}

/// Sends one random command. Returns whether it was acknowledged.
fn send_random_command(
    node: &Node,
    rng: &mut Rng,
    number: usize,
    expected: &mut ExpectedReplicas,
) -> bool {
    let names: Vec<String> = expected
        .iter()
        .filter(|(_, possible)| possible.iter().any(Option::is_some))
        .map(|(name, _)| name.clone())
        .collect();
    let choice = rng.below(3);
    if names.is_empty() || (choice == 0 && names.len() < SERVICES_MAX) {
        let name = format!("s{number}");
        let args = [
            "service",
            "create",
            "-d",
            "--name",
            &name,
            "--stop-signal",
            "KILL",
        ];
        let rest = ["--restart-delay", "0s", "busybox", "sleep", "1d"];
        let done = node.docker(&[&args[..], &rest].concat()).code == 0;
        let possible = if done {
            vec![Some(1)]
        } else {
            vec![None, Some(1)]
        };
        expected.insert(name, possible);
        return done;
    }
    let name = rng.choose(&names);
    let (done, next) = if choice == 1 && names.len() > 2 {
        (node.docker(&["service", "rm", &name]), None)
    } else {
        let replicas = rng.below(3);
        let scale = format!("{name}={replicas}");
        (
            node.docker(&["service", "scale", "-d", &scale]),
            Some(replicas),
        )
    };
    let possible = expected.entry(name).or_default();
    if done.code == 0 {
        *possible = vec![next];
    } else if !possible.contains(&next) {
        possible.push(next);
    }
    done.code == 0
}

/// Restores the failed node, or fails a random one if all are up. Three managers tolerate only one
/// failure.
fn fail_or_restore(cluster: &mut Cluster, rng: &mut Rng, down: Option<usize>) -> Option<usize> {
    if let Some(number) = down {
        restore_node(cluster, number);
        return None;
    }
    let number = rng.below(5);
    if rng.below(2) == 0 {
        cluster[number].kill_agent();
    } else {
        cluster[number].power_off();
    }
    Some(number)
}

fn restore_node(cluster: &mut Cluster, number: usize) {
    // This also works for a node whose agent was only killed.
    cluster[number].power_off();
    cluster[number].power_on();
}

/// Returns the desired replica count of each service, as the swarm reports it.
fn desired_replicas(cluster: &Cluster) -> Option<BTreeMap<String, usize>> {
    let output = cluster[0].docker(&["service", "ls", "--format", "{{.Name}} {{.Replicas}}"]);
    let parsed = output.lines().into_iter().map(|line| {
        let (name, replicas) = line.split_once(' ')?;
        let desired = replicas.split(['/', ' ']).nth(1)?.parse().ok()?;
        Some((name.to_owned(), desired))
    });
    let all: Option<BTreeMap<_, _>> = parsed.collect();
    all.filter(|_| output.code == 0)
}

/// A seeded xorshift random number generator.
struct Rng {
    state: u64,
}

impl Rng {
    fn below(&mut self, end: usize) -> usize {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        usize::try_from(self.state >> 33).unwrap_or(0) % end
    }
    fn choose<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())].clone()
    }
}
