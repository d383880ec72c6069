//! The first boot: founding, joining and deploying happen once, whatever interrupts them.

use super::*;
use skep_tests::{Fleet, Lan, dir_contains};
use std::sync::Arc;
use std::time::Instant;

/// A minisign key pair generated only for tests.
pub(super) const SECRET_KEY: &str = "untrusted comment: minisign encrypted secret key\n\
    RWQAAEIyAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA1f43sQniOKIBCALWAtk55q+cDpjjBLcy38eoZcloywS+4LYSs+/PxTyVSJc2s0B9tt0bxiC3uRXK88PMbOQkxRDfjAAFbuTrAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n";
pub(super) const PUBLIC_KEY: &str = "RWTV/jexCeI4ojyVSJc2s0B9tt0bxiC3uRXK88PMbOQkxRDfjAAFbuTr";
const STACK_WITH_SECRET: &str = "
services:
  web: {image: 'web:1', ports: ['8000:8000'], secrets: [password], deploy: {mode: global}}
secrets: {password: {file: password}}
";

/// Prepares a signed bundle with an encrypted secret.
fn with_signed_bundle() -> Fleet {
    let fleet = Fleet::prepare();
    for (name, text) in [
        ("key", SECRET_KEY),
        ("password", "s3"),
        ("phrase", "open sesame"),
    ] {
        fs::write(fleet.path(name), text).unwrap();
    }
    let flags = [
        "--sign",
        "key",
        "--with-secrets",
        "--passphrase-file",
        "phrase",
    ];
    fleet.create_bundle(STACK_WITH_SECRET, &flags);
    fleet
}

#[test]
fn five_nodes_form_a_fleet_and_serve_its_bundle() {
    let machine =
        || ["/proc/sys/kernel/hostname", "/etc/hostname", "/etc/hosts"].map(|it| fs::read(it).ok());
    let machine_before = machine();
    let fleet = with_signed_bundle();
    let flags = format!(
        "--managers 5 --bundle shop.skep --bundle-key {PUBLIC_KEY} --passphrase-file phrase \
         --token-expires 720h --token-uses 9"
    );
    fleet.init(&flags.split(' ').collect::<Vec<_>>()).ok();
    let token = fs::read_to_string(fleet.path("member/join-token")).unwrap();
    let lan = Arc::new(Lan::new());
    let mut nodes =
        ["member", "member", "member", "member", "founder"].map(|it| fleet.flash(&lan, it));
    assert_eq!(card_files(&nodes[0]), ["join-token", "skep.toml"]);
    nodes.iter_mut().for_each(Node::boot);

    let founder = &nodes[4];
    let mut names = wait_for_nodes(founder, 5);
    names.dedup();
    assert_eq!(names.len(), 5, "{names:?}");
    wait("each node runs a task", || {
        founder
            .skep(&["service", "ls", "--format", "{{.Replicas}}"])
            .ok()
            == "5/5"
    });
    for node in &nodes {
        wait_for_page(node);
        let name = info(node, "{{.Name}}");
        assert!(name.starts_with("skep-") && names.contains(&name), "{name}");
        let etc = |file: &str| fs::read_to_string(node.dir().join("etc").join(file)).unwrap();
        assert_eq!(etc("hostname").trim(), name);
        assert!(etc("hosts").contains(&name));
        let uts = format!("--uts=/proc/{}/ns/uts", node.agent_pid());
        assert_eq!(node.run(&["nsenter", &uts, "hostname"]).ok(), name);
    }
    assert_eq!(machine(), machine_before);

    let labels = &founder.api("GET", "/swarm", None).json["Spec"]["Labels"];
    for (label, value) in [
        ("skep.autopilot", "5"),
        ("skep.worker-access", "none"),
        ("skep.bundle.keys", PUBLIC_KEY),
        ("skep.join.worker.uses", "9"),
        ("skep.join.worker.expires-after", "720h"),
    ] {
        assert_eq!(labels[label], value, "{labels}");
    }
    assert!(!labels.to_string().contains("SWMTKN"), "{labels}");
    assert_eq!(
        founder.skep(&["swarm", "join-token", "-q", "worker"]).ok(),
        token.trim()
    );

    assert_eq!(card_files(founder), ["shop.skep", "skep.toml"]);
    assert_eq!(card_files(&nodes[0]), ["skep.toml"]);
    assert!(!dir_contains(&nodes[0].data_dir(), token.trim()));
    let record = fs::read_to_string(founder.data_dir().join("provision")).unwrap();
    assert!(!record.contains("PRIVATE KEY") && !record.contains("sesame"));
}

#[test]
fn fleet_init_refuses_what_would_fail_on_the_boards() {
    let fleet = with_signed_bundle();
    fs::write(fleet.path("wrong"), "open barley").unwrap();
    fs::write(fleet.path("junk.skep"), "junk").unwrap();
    for (flags, error) in [
        ("--managers 0", "from 1 to 7"),
        ("--token-uses 0", "at least 1"),
        ("--token-expires 0s", "at least a second"),
        ("--bundle missing.skep", "missing.skep"),
        ("--bundle junk.skep", "junk.skep"),
        ("--bundle shop.skep", "--passphrase-file"),
        (
            "--bundle shop.skep --passphrase-file wrong",
            "wrong passphrase",
        ),
    ] {
        fleet
            .init(&flags.split(' ').collect::<Vec<_>>())
            .fails_with(error);
    }
    fleet.create_bundle(STACK_WITH_SECRET, &[]);
    fleet
        .init(&["--bundle", "shop.skep"])
        .fails_with("--with-secrets");
    fleet
        .init(&["--bundle", "shop.skep", "--bundle-key", PUBLIC_KEY])
        .fails_with("not signed");
    assert!(!fleet.path("founder").exists() && !fleet.path("member").exists());

    fleet.init(&[]).ok();
    let key = fs::read(fleet.path("founder/founder.pem")).unwrap();
    fleet.init(&[]).fails_with("may hold a fleet's keys");
    assert_eq!(fs::read(fleet.path("founder/founder.pem")).unwrap(), key);
}

/// Starts the agent, and cuts the power as soon as `is_due`.
fn boot_and_cut(node: &mut Node, what: &str, is_due: impl Fn(&Node) -> bool) {
    node.spawn_agent();
    let start = Instant::now();
    // The steps are milliseconds apart, which is less than `wait` sleeps.
    while !is_due(node) {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
    node.kill_agent();
    node.power_cycle();
}

#[test]
fn the_first_boot_resumes_after_power_cuts() {
    let fleet = Fleet::with_web_bundle();
    let lan = Arc::new(Lan::new());
    let [mut founder, mut member] = ["founder", "member"].map(|it| fleet.flash(&lan, it));
    let has = |file: &'static str| move |node: &Node| node.data_dir().join(file).exists();
    let has_keys = |node: &Node| {
        fs::read_to_string(node.data_dir().join("provision")).is_ok_and(|it| it.contains("SWMTKN"))
    };
    let log_size =
        |node: &Node| fs::metadata(node.data_dir().join("consensus/log")).map_or(0, |it| it.len());
    for node in [&mut founder, &mut member] {
        boot_and_cut(node, "the settings are kept", has("provision"));
        boot_and_cut(node, "the keys are kept", has_keys);
        boot_and_cut(node, "the keys are erased", |it| {
            !it.card().join("join-token").exists()
        });
    }
    let empty = log_size(&founder);
    boot_and_cut(&mut founder, "the Raft log is begun", |it| {
        log_size(it) > empty
    });
    boot_and_cut(&mut founder, "it has a certificate", has("node/member"));
    boot_and_cut(&mut founder, "it deploys", |it| {
        it.log().contains("deploying the bundle")
    });
    founder.boot();
    boot_and_cut(&mut member, "it is admitted", |_| {
        founder.log().contains("issued a certificate")
    });
    boot_and_cut(&mut member, "it has a certificate", has("node/member"));
    member.boot();

    let names = wait_for_nodes(&founder, 2);
    assert!(names.contains(&info(&member, "{{.Name}}")), "{names:?}");
    wait_for_page(&member);
    assert_eq!(card_files(&founder), ["shop.skep", "skep.toml"]);
    assert_eq!(card_files(&member), ["skep.toml"]);
}

#[test]
fn nothing_happens_twice_even_if_the_keys_cannot_be_erased() {
    const KEYS_STAY: &str = "the fleet's keys stay readable";
    let fleet = Fleet::with_web_bundle();
    let lan = Arc::new(Lan::new());
    let mut nodes = ["founder", "member", "member"].map(|it| fleet.flash(&lan, it));
    for node in &mut nodes {
        let card = node.card().display().to_string();
        node.set_board_mounts(&format!(
            "mount --bind {card} {card} && mount -o remount,bind,ro {card}"
        ));
    }
    let is_done = |node: &Node| {
        fs::read_to_string(node.data_dir().join("provision"))
            .is_ok_and(|it| it.contains("\"Done\""))
    };
    // The warning follows the decision about the keys.
    let wait_for_boot = |node: &Node| {
        wait("the keys are read", || {
            info(node, "{{.Warnings}}").contains(KEYS_STAY)
        });
    };
    let [founder, member, undecided] = &mut nodes;
    undecided.boot();
    wait_for_boot(undecided);
    undecided.skep(&["swarm", "leave"]).ok();
    founder.boot();
    member.boot();
    wait_for_page(member);
    wait("the founder has finished", || is_done(founder));
    wait_for_nodes(founder, 2);

    founder.skep(&["service", "rm", "shop_web"]).ok();
    let id = info(member, "{{.Swarm.NodeID}}");
    member.skep(&["swarm", "leave"]).ok();
    founder.skep(&["node", "rm", "--force", &id]).ok();
    for node in &mut nodes {
        node.reboot();
        wait_for_boot(node);
        assert!(is_done(node));
    }
    let [founder, member, undecided] = &mut nodes;
    wait_for_nodes(founder, 1);
    assert_eq!(
        [swarm_state(member), swarm_state(undecided)],
        ["inactive"; 2]
    );
    assert_eq!(founder.skep(&["service", "ls", "-q"]).ok(), "");

    founder.skep(&["swarm", "leave", "--force"]).ok();
    founder.reboot();
    wait_for_boot(founder);
    assert!(is_done(founder));
    assert_eq!(swarm_state(founder), "inactive");
}
