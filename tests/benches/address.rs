//! Measures how fast a floating address moves, beside keepalived with its defaults on the same
//! nodes. A move is over when a client's neighbour cache names another node.

use crate::report::{Budget, Report, median};
use skep_tests::{Background, Cluster, Node, until};
use std::time::{Duration, Instant};

const OURS: &str = "10.77.0.50";
const THEIRS: &str = "10.77.0.51";
const ROUNDS: u32 = 5;
/// Longer than a stall, after which skep would be more patient with the link.
const PARTITION: Duration = Duration::from_secs(16);
const SETTLE: Duration = Duration::from_secs(6);
const TIMEOUT: Duration = Duration::from_secs(30);

fn keepalived(node: &Node) -> Background {
    let config = node.dir().join("keepalived.conf");
    let text = format!(
        "vrrp_instance bench {{\nstate BACKUP\nnopreempt\ninterface eth0\nvirtual_router_id 51\n\
         virtual_ipaddress {{\n{THEIRS}\n}}\n}}\n"
    );
    std::fs::write(&config, text).expect("the node has a directory");
    let [config, pid, child] =
        ["conf", "pid", "vrrp"].map(|it| config.with_extension(it).display().to_string());
    node.spawn(&[
        "keepalived",
        "-nlGP",
        "-f",
        &config,
        "-p",
        &pid,
        "-r",
        &child,
    ])
}

fn holders(cluster: &Cluster, address: &str) -> Vec<usize> {
    let has = |n: &usize| {
        !cluster[*n]
            .run(&["ip", "-o", "addr", "show", "to", address])
            .out
            .is_empty()
    };
    (0..3).filter(has).collect()
}

fn time(start: Instant, is_done: impl Fn() -> bool) -> Duration {
    while !is_done() {
        assert!(start.elapsed() < TIMEOUT, "the address does not move");
        std::thread::sleep(Duration::from_millis(5));
    }
    start.elapsed()
}

/// Returns the holder, and the time from `fault` on it until the client has followed.
fn time_move(
    cluster: &mut Cluster,
    address: &str,
    fault: impl FnOnce(&mut Node, usize) + Send,
) -> (usize, Duration) {
    std::thread::sleep(SETTLE);
    let [holder] = until("there is one holder", || {
        <[usize; 1]>::try_from(holders(cluster, address)).ok()
    });
    let lan = cluster[0].lan().clone();
    lan.run(&["ip", "neigh", "flush", address]).ok();
    until("it answers", || {
        (lan.get(&format!("http://{address}:8000/")).code == 0).then_some(())
    });
    let mac = || {
        lan.run(&["ip", "neigh", "show", address])
            .out
            .split(' ')
            .nth(4)
            .map(str::to_owned)
    };
    let before = mac();
    let node = &mut cluster[holder];
    let start = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| fault(node, holder));
        (
            holder,
            time(start, || {
                mac().is_some_and(|it| it.contains(':') && Some(it) != before)
            }),
        )
    })
}

/// Makes the switch pass or drop a node's frames. Its link stays up.
fn set_switched(node: &Node, number: usize, is_switched: bool) {
    let port = number + 2;
    let cut = format!(
        "table bridge cut {{ \
         chain pre {{ type filter hook prerouting priority 0; iifname p{port} drop; }}; \
         chain post {{ type filter hook postrouting priority 0; oifname p{port} drop; }}; }}"
    );
    let rules = if is_switched {
        "delete table bridge cut"
    } else {
        &cut
    };
    node.lan().run(&["nft", rules]).ok();
}

/// Returns the times of the failover, and from the holder's return until there is only one.
fn partition(cluster: &mut Cluster, address: &str) -> [Duration; 2] {
    let (holder, failover) = time_move(cluster, address, |node, n| set_switched(node, n, false));
    std::thread::sleep(PARTITION.saturating_sub(failover));
    set_switched(&cluster[holder], holder, true);
    [
        failover,
        time(Instant::now(), || holders(cluster, address).len() == 1),
    ]
}

pub(crate) fn measure(report: &mut Report) {
    // The fourth node is the only manager. It is switched off, so there is no quorum.
    let mut cluster = Cluster::unjoined(4);
    cluster[3].skep(&["swarm", "init"]).ok();
    let token = cluster[3].skep(&["swarm", "join-token", "-q", "worker"]);
    for n in 0..3 {
        cluster[n]
            .skep(&[
                "swarm",
                "join",
                "--token",
                token.ok(),
                &cluster.join_address(3),
            ])
            .ok();
    }
    cluster.load("web1");
    let create = format!(
        "service create -d --name web --mode global -p 8000:8000 -l skep.address={OURS} web:1"
    );
    cluster[3].skep(&create.split(' ').collect::<Vec<_>>()).ok();
    cluster.wait_for_tasks(3, "web", 4, &[]);
    let mut daemons: Vec<_> = (0..3).map(|n| Some(keepalived(&cluster[n]))).collect();
    let (mut ours, mut theirs): ([Vec<Duration>; 3], [Vec<Duration>; 3]) = Default::default();
    cluster[3]
        .skep(&["node", "update", "--availability", "drain", "n3"])
        .ok();
    for _ in 0..ROUNDS {
        let (n, elapsed) = time_move(&mut cluster, OURS, |node, _| node.stop_agent());
        ours[2].push(elapsed);
        cluster[n].start_agent();
        let (n, elapsed) = time_move(&mut cluster, THEIRS, |_, n| {
            drop(daemons[n].take().map(Background::interrupt))
        });
        theirs[2].push(elapsed);
        daemons[n] = Some(keepalived(&cluster[n]));
    }
    cluster[3].power_off();
    std::thread::sleep(SETTLE);
    for round in 0..ROUNDS {
        for (address, times) in [(OURS, &mut ours), (THEIRS, &mut theirs)] {
            // Faults come at every phase of the two protocols' timers.
            std::thread::sleep(Duration::from_secs(1) * round / ROUNDS);
            let [failover, healed] = partition(&mut cluster, address);
            eprintln!("{address}: moved in {failover:?}, one holder in {healed:?}");
            times[0].push(failover);
            times[1].push(healed);
        }
    }
    daemons
        .into_iter()
        .flatten()
        .for_each(|it| drop(it.interrupt()));
    let rows = [
        (
            "holder lost, no quorum -> address moved",
            Budget::AtMostTimesPeer(1.0),
        ),
        ("partition healed -> one holder", Budget::AtMost(3000.0)),
        ("holder stopped -> address moved", Budget::AtMost(300.0)),
    ];
    for ((label, budget), (ours, theirs)) in rows.into_iter().zip(ours.into_iter().zip(theirs)) {
        report.add_time(label, median(ours), Some(median(theirs)), budget);
    }
}
