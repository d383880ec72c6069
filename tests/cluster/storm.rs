//! Sends random commands while nodes crash, and checks that every acknowledged command takes
//! effect.

use skep_tests::{Board, Cluster, within};
use std::collections::BTreeMap;
use std::time::Duration;

/// Number of commands to send.
const COMMANDS: usize = 200;
/// A node fails or returns once per this many commands.
const DEATH_EVERY: usize = 12;
/// Timeout for reaching the expected state once all nodes are back.
const SETTLING: Duration = Duration::from_secs(90);
/// Maximum number of services at a time, which bounds the number of containers.
const SERVICES_MAX: usize = 8;

/// The possible replica counts of each service. `None` means that the service does not exist. There
/// are several possibilities after an unacknowledged command.
type Wanted = BTreeMap<String, Vec<Option<usize>>>;

#[test]
fn nothing_acknowledged_is_lost_while_nodes_die() {
    let mut cluster = Cluster::of(3, 2);
    cluster.load("busybox");
    let mut chance = Chance(0x5eed);
    let mut wanted = Wanted::new();
    let mut down = None;
    let mut acknowledged = 0;
    for number in 0..COMMANDS {
        if number % DEATH_EVERY == DEATH_EVERY - 1 {
            down = die_or_return(&mut cluster, &mut chance, down);
        }
        let ask = chance.of(&cluster.running().collect::<Vec<_>>());
        acknowledged += usize::from(command(&cluster[ask], &mut chance, number, &mut wanted));
    }
    if let Some(number) = down {
        come_back(&mut cluster, number);
    }
    eprintln!("{acknowledged} of {COMMANDS} commands were acknowledged");
    assert!(acknowledged > COMMANDS / 2, "most are: {acknowledged}");
    within(SETTLING, "all is as it was said to be", || {
        let told = told(&cluster)?;
        let is_so = |(name, may): (&String, &Vec<_>)| may.contains(&told.get(name).copied());
        let nothing_else = told.keys().all(|name| wanted.contains_key(name));
        (wanted.iter().all(is_so) && nothing_else).then_some(())
    });
    within(SETTLING, "and runs", || {
        let told = told(&cluster)?;
        let lives = |(name, count): (&String, &usize)| {
            let live: usize = (0..5).map(|number| cluster.live_on(number, name)).sum();
            live == *count
        };
        told.iter().all(lives).then_some(())
    });
}

/// Sends one random command. Returns whether it was acknowledged.
fn command(board: &Board, chance: &mut Chance, number: usize, wanted: &mut Wanted) -> bool {
    let names: Vec<String> = wanted
        .iter()
        .filter(|(_, may)| may.iter().any(Option::is_some))
        .map(|(name, _)| name.clone())
        .collect();
    let choice = chance.below(3);
    if names.is_empty() || (choice == 0 && names.len() < SERVICES_MAX) {
        let name = format!("s{number}");
        let words = [
            "service",
            "create",
            "-d",
            "--name",
            &name,
            "--stop-signal",
            "KILL",
        ];
        let rest = ["--restart-delay", "0s", "busybox", "sleep", "1d"];
        let done = board.docker(&[&words[..], &rest].concat()).code == 0;
        let may = if done {
            vec![Some(1)]
        } else {
            vec![None, Some(1)]
        };
        wanted.insert(name, may);
        return done;
    }
    let name = chance.of(&names);
    let (done, next) = if choice == 1 && names.len() > 2 {
        (board.docker(&["service", "rm", &name]), None)
    } else {
        let replicas = chance.below(3);
        let scale = format!("{name}={replicas}");
        (
            board.docker(&["service", "scale", "-d", &scale]),
            Some(replicas),
        )
    };
    let may = wanted.entry(name).or_default();
    if done.code == 0 {
        *may = vec![next];
    } else if !may.contains(&next) {
        may.push(next);
    }
    done.code == 0
}

/// Restores the failed node, or fails a random one if all are up. Three managers tolerate only one
/// failure.
fn die_or_return(cluster: &mut Cluster, chance: &mut Chance, down: Option<usize>) -> Option<usize> {
    if let Some(number) = down {
        come_back(cluster, number);
        return None;
    }
    let number = chance.below(5);
    if chance.below(2) == 0 {
        cluster[number].kill_agent();
    } else {
        cluster[number].power_off();
    }
    Some(number)
}

fn come_back(cluster: &mut Cluster, number: usize) {
    // This also works for a node whose agent was only killed.
    cluster[number].power_off();
    cluster[number].power_on();
}

/// Returns the desired replica count of each service, as the swarm reports it.
fn told(cluster: &Cluster) -> Option<BTreeMap<String, usize>> {
    let ran = cluster[0].docker(&["service", "ls", "--format", "{{.Name}} {{.Replicas}}"]);
    let parsed = ran.lines().into_iter().map(|line| {
        let (name, replicas) = line.split_once(' ')?;
        let wanted = replicas.split(['/', ' ']).nth(1)?.parse().ok()?;
        Some((name.to_owned(), wanted))
    });
    let all: Option<BTreeMap<_, _>> = parsed.collect();
    all.filter(|_| ran.code == 0)
}

/// A seeded xorshift random number generator.
struct Chance(u64);

impl Chance {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 >> 33).unwrap_or(0) % end
    }
    fn of<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())].clone()
    }
}
