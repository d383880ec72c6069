//! `cross/acceptance`, run from a laptop that has only an admin key.

use skep_tests::{
    Background, Cluster, CmdOutput, Laptop, give_systemctl, reboots, root, run_with_timeout,
    sample, skep, within,
};
use std::process::Command;
use std::time::Duration;

/// A run takes about a minute on an idle machine.
const RUN_TIMEOUT: Duration = Duration::from_secs(420);

/// Drops what arrives for the ports that skep chooses, before it is translated.
const FIREWALL: &str = "add table ip wall; \
    add chain ip wall in { type filter hook prerouting priority -310; }; \
    add rule ip wall in iifname eth0 tcp dport 30000-32767 drop";

fn laptop_of(cluster: &Cluster) -> Laptop {
    let laptop = Laptop::new(cluster[0].lan());
    laptop.add_key(&cluster[0], "admin");
    laptop
}

fn script(laptop: &Laptop) -> Command {
    let path = root().join("cross/acceptance");
    let mut command = laptop.node.in_netns(&[&path.to_string_lossy()]);
    command
        .args(["-H", "skep://admin", "--image-archive"])
        .arg(sample("busybox"))
        .env("SKEP", skep())
        .env("SKEP_CONFIG", laptop.path("config"))
        .env("DOCKER_CONFIG", laptop.path("docker"));
    command
}

/// Counts the report's lines that have this result for this check.
fn count(run: &CmdOutput, result: &str, check: &str) -> usize {
    let is_match = |line: &&str| line.split_whitespace().take(2).eq([result, check]);
    run.out.lines().filter(is_match).count()
}

/// Lists the fleet's services and overlays, and each board's containers, volumes and images.
fn inventory(cluster: &Cluster) -> Vec<String> {
    let mut listings = vec![
        cluster[0].skep(&["service", "ls", "-q"]),
        cluster[0].skep(&["network", "ls", "-q", "--filter", "driver=overlay"]),
    ];
    for number in cluster.running() {
        let node = &cluster[number];
        listings.push(node.skep(&["ps", "-aq"]));
        listings.push(node.skep(&["volume", "ls", "-q"]));
        listings.push(node.skep(&["images", "-q"]));
    }
    let texts = listings.iter().map(|listing| listing.ok().to_owned());
    texts.collect()
}

#[test]
fn three_boards_pass_and_nothing_is_left_behind() {
    let cluster = Cluster::start(1, 2);
    let laptop = laptop_of(&cluster);
    let before = inventory(&cluster);

    let run = run_with_timeout(RUN_TIMEOUT, &mut script(&laptop));
    let report = run.ok();
    for check in ["memory", "cpu", "port", "overlay", "volume"] {
        assert_eq!(count(&run, "ok", check), 3, "{check}: {run}");
    }
    assert_eq!(count(&run, "skipped", "reboot"), 1, "{run}");
    for text in ["    model ", "    system ", "    kernel ", " MiB; "] {
        assert_eq!(report.matches(text).count(), 3, "{text}: {run}");
    }
    assert!(report.contains("until the task runs: "), "{run}");
    assert_eq!(inventory(&cluster), before);
}

#[test]
fn one_board_skips_what_needs_two_and_keeps_what_its_owner_has() {
    let cluster = Cluster::start(1, 0);
    cluster.load("busybox");
    cluster.create_sleepers(0, "payroll", 1);
    cluster.wait_for_tasks(0, "payroll", 1, &[]);
    cluster[0].skep(&["volume", "create", "payroll"]).ok();
    let laptop = laptop_of(&cluster);
    let before = inventory(&cluster);

    let run = run_with_timeout(RUN_TIMEOUT, &mut script(&laptop));
    assert!(!run.ok().contains("payroll"), "{run}");
    for check in ["memory", "cpu", "port"] {
        assert_eq!(count(&run, "ok", check), 1, "{check}: {run}");
    }
    for check in ["overlay", "volume"] {
        assert_eq!(count(&run, "skipped", check), 1, "{check}: {run}");
        assert_eq!(count(&run, "ok", check), 0, "{check}: {run}");
    }
    assert_eq!(inventory(&cluster), before);
}

#[test]
fn a_firewalled_port_fails_the_run_which_still_cleans_up() {
    let cluster = Cluster::start(1, 1);
    let laptop = laptop_of(&cluster);
    cluster[1].run(&["nft", FIREWALL]).ok();
    let before = inventory(&cluster);

    let run = run_with_timeout(RUN_TIMEOUT, &mut script(&laptop));
    let report = &run.exits(1).out;
    assert!(report.contains("FAILED   port     board 2:"), "{run}");
    assert!(report.contains(" 1 failed,"), "{run}");
    assert_eq!(count(&run, "ok", "volume"), 2, "{run}");
    for number in cluster.running() {
        let address = cluster[number].address().to_string();
        assert!(!report.contains(&address), "{run}");
    }
    assert_eq!(inventory(&cluster), before);
}

#[test]
fn a_refused_reboot_is_a_failure() {
    let mut cluster = Cluster::unjoined(1);
    give_systemctl(&mut cluster[0], false);
    cluster.init();
    let laptop = laptop_of(&cluster);

    let run = run_with_timeout(RUN_TIMEOUT, script(&laptop).arg("--reboot"));
    run.exits(1).fails_with("a machine that it shares");
    assert_eq!(count(&run, "FAILED", "reboot"), 1, "{run}");
    assert_eq!(count(&run, "ok", "cleanup"), 1, "{run}");
    assert_eq!(reboots(&cluster[0]), 0);
}

#[test]
fn a_run_that_is_terminated_cleans_up() {
    let cluster = Cluster::start(1, 0);
    let laptop = laptop_of(&cluster);
    let before = inventory(&cluster);

    let mut run = Background::start(&mut script(&laptop));
    within(RUN_TIMEOUT, "the stack runs", || {
        run.output().contains("ok       stack").then_some(())
    });
    // Not SIGINT, which a script cannot trap if the tests were started in the background.
    let kill = format!("kill -TERM {}", run.pid());
    laptop.node.run(&["sh", "-c", &kill]).ok();
    within(RUN_TIMEOUT, "the script ends", || {
        run.has_exited().then_some(())
    });
    let output = run.output();
    assert!(output.contains("FAILED   run "), "{output}");
    assert_eq!(inventory(&cluster), before);
}
