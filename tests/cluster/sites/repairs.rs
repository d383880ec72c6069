//! Each condition is caused at a site, and ends by what `ls` prints. The example for a VPN is used as
//! `docs/guides/repair-a-site.md` says, and that for backups as the manual of 0.5.0 does.

use super::assert_serves;
use skep_tests::sites::{Channel, SERVER, manual_block};
use skep_tests::{Background, Node, root, until, within};
use std::sync::Arc;
use std::time::Duration;

const GUIDE: &str = "guides/repair-a-site.md";
const TIMEOUT: Duration = Duration::from_secs(300);

/// Waits for a condition of Berlin that has `text`, and returns the commands of its remedy.
#[track_caller]
fn remedies(channel: &Channel, text: &str) -> Vec<String> {
    within(TIMEOUT, text, || {
        std::thread::sleep(Duration::from_secs(1));
        let shown = channel.sites("ls", "berlin").out;
        let line = shown
            .lines()
            .find(|line| line.starts_with("Condition:") && line.contains(text))?;
        println!("{line}");
        let commands = line.split('`').filter(|part| part.starts_with("skep "));
        Some(commands.map(str::to_owned).collect())
    })
}

#[track_caller]
fn run_all(channel: &Channel, commands: &[String]) {
    channel.sh(&commands.join("\n")).ok();
    let shown = channel.await_commands("berlin");
    assert!(!shown.contains("has failed with"), "{shown}");
}

#[track_caller]
fn await_end_of(channel: &Channel, kind: &str) {
    within(TIMEOUT, &format!("{kind} ends"), || {
        std::thread::sleep(Duration::from_secs(1));
        let listed = channel.sites("ls", &format!("-q --filter condition={kind}"));
        listed.out.is_empty().then_some(())
    });
}

/// Returns the mounts that give busybox these programs of this machine. The test has no registry.
fn programs(channel: &Channel, names: &[&str]) -> String {
    let mut mounts = Vec::new();
    for name in names {
        let path = channel.sh(&format!("readlink -f \"$(command -v {name})\""));
        mounts.push(format!("'{}:/usr/bin/{name}:ro'", path.ok()));
    }
    let libraries = ["/lib", "/lib64"]
        .into_iter()
        .filter(|path| std::fs::exists(path).unwrap());
    mounts.extend(libraries.map(|path| format!("'{path}:{path}:ro'")));
    mounts.join(", ")
}

/// Releases the example's project with its backup services. Returns the repository's server.
fn release_with_backups(channel: &Channel) -> Background {
    let server = Background::start(
        &mut channel.shell("mkdir restic; exec rclone serve restic --addr :8080 restic"),
    );
    channel
        .sh(&format!(
            "cp -r {} backup; mv backup/project.yaml compose.yaml",
            root().join("tests/compat/released/site-backup").display()
        ))
        .ok();
    let restic = format!(
        "{{image: busybox, volumes: [{}]}}",
        programs(channel, &["restic"])
    );
    channel.write(
        "compose.override.yaml",
        &format!("services: {{restore: {restic}, nightly: {restic}}}"),
    );
    channel.write("shops/passphrase", "the passphrase of Berlin");
    let values =
        "--set REPOSITORY=rest:http://$SERVER:8080/berlin --secret passphrase=shops/passphrase";
    channel.sites("add", &format!("berlin {values}")).ok();
    channel.write(
        ".env",
        &format!(
            "PROGRAM={}\nSOCKET=/mnt/run/skep.sock\n",
            skep_tests::skep().display()
        ),
    );
    channel.release_project("").ok();
    server
}

/// Each board of a test has its socket at another path, and the project needs one for all.
fn boot(channel: &Channel, lan: &Arc<skep_tests::Lan>, role: &str) -> Node {
    let mut board = channel.flash(lan, "berlin", role);
    let link = format!(
        "mount -t tmpfs none /mnt; ln -s {} /mnt/run",
        board.run_dir().display()
    );
    board.set_board_mounts(&link);
    board.start_agent();
    board
}

/// Writes a sale. Returns the index of the board that has it.
fn sell(channel: &Channel, boards: &[Node]) -> usize {
    channel.wait_for("berlin", &["running"]);
    let task = |board: &Node| {
        board
            .skep(&["ps", "-q", "-f", "name=shop_till"])
            .out
            .trim()
            .to_owned()
    };
    let holder = boards
        .iter()
        .position(|board| !task(board).is_empty())
        .unwrap();
    let till = task(&boards[holder]);
    boards[holder]
        .skep(&["exec", &till, "sh", "-c", "echo one sale >/data/index.html"])
        .ok();
    holder
}

#[test]
fn an_owners_copy_of_the_restic_example_still_restores_a_new_card() {
    let channel = Channel::start_shared();
    let _repository = release_with_backups(&channel);
    let lan = channel.new_lan();
    let board = boot(&channel, &lan, "founder");
    sell(&channel, std::slice::from_ref(&board));
    let shown = channel.run_at("berlin", "service update --force shop_nightly");
    let log = board.skep(&["service", "logs", "shop_nightly"]);
    assert!(shown.contains("has succeeded"), "{shown}{log}");
    within(TIMEOUT, "the backup is stored", || {
        (!channel.sh("ls restic/berlin/snapshots").out.is_empty()).then_some(())
    });
    drop(board);
    let board = boot(&channel, &lan, "founder");
    assert_serves(&board, "one sale");
    channel.wait_for("berlin", &["replaced runs shop.1.skep"]);
    assert!(
        channel
            .run_at("berlin", "service logs shop_restore")
            .contains("restoring")
    );
    channel.sites("set", "berlin --accept-new-card").ok();
    channel.wait_for("berlin", &["running"]);

    channel.sites("pin", "berlin").ok();
    channel.run_at("berlin", "service scale shop_nightly=0");
    channel.wait_for("berlin", &["changed", "pin it again"]);
    channel.sites("pin", "berlin").ok();
    channel.wait_for("berlin", &["running"]);
    channel.sites("pin", "berlin --remove").ok();
}

#[test]
fn a_site_of_two_boards_gets_over_the_card_that_had_its_volume() {
    let channel = Channel::start_shared();
    let lan = channel.new_lan();
    let project = "name: shop
services:
  till:
    image: busybox
    command: [httpd, -f, -p, '8000', -h, /data]
    init: true
    restart: always
    ports: ['8000:8000']
    volumes: ['sales:/data']
    deploy: {placement: {constraints: [node.role==worker]}}
volumes: {sales: {}}";
    channel.write("compose.yaml", project);
    channel.sites("add", "berlin").ok();
    let url = format!("https://owner:OWNER_PASSWORD@{SERVER}/shops/backups");
    channel.sites("set", &format!("--all --backup {url}")).ok();
    channel.release_project("").ok();
    let mut boards = vec![
        boot(&channel, &lan, "founder"),
        boot(&channel, &lan, "member"),
    ];
    assert_eq!(sell(&channel, &boards), 1);
    let shown = channel.run_at("berlin", "backup schedule --now");
    assert!(shown.contains("has succeeded"), "{shown}");
    boards[1].power_off();
    remedies(&channel, "check its power");
    boards[1] = boot(&channel, &lan, "member");

    let mut steps = remedies(&channel, "node rm");
    let page = std::fs::read_to_string(root().join("docs").join(GUIDE)).unwrap();
    let restore = page.lines().find(|line| line.ends_with("nightly shop"));
    steps.push(restore.unwrap().to_owned());
    run_all(&channel, &steps);
    assert_serves(&boards[0], "one sale");
    await_end_of(&channel, "NodeDown");
    channel.wait_for("berlin", &["running"]);

    // The data must wait for the worker, although the founder comes first.
    boards.clear();
    let founder = boot(&channel, &lan, "founder");
    remedies(&channel, "has joined yet");
    let _member = boot(&channel, &lan, "member");
    within(TIMEOUT, "the till runs", || {
        let listed = founder.skep(&["service", "ls"]);
        listed.out.contains("1/1").then_some(())
    });
    assert_serves(&founder, "one sale");
}

#[test]
fn a_full_disk_a_dead_board_and_an_exposed_key_end_by_their_remedies() {
    let channel = Channel::start_shared();
    channel.web_bundle(1);
    channel.sites("add", "berlin").ok();
    channel.sites("release", "shop.1.skep").ok();
    let lan = channel.new_lan();
    let mut leader = channel.flash(&lan, "berlin", "founder");
    leader.use_disk(200);
    leader.start_agent();
    channel.wait_for("berlin", &["running"]);

    leader
        .skep(&[
            "run",
            "busybox",
            "sh",
            "-c",
            "cat /dev/zero >/junk; truncate -s $(($(stat -c %s /junk) - 6000000)) /junk",
        ])
        .ok();
    run_all(&channel, &remedies(&channel, "system prune")[..1]);
    await_end_of(&channel, "DiskFull");

    let mut others = ["member"; 2].map(|role| channel.flash(&lan, "berlin", role));
    others.iter_mut().for_each(Node::start_agent);
    within(TIMEOUT, "there are three managers", || {
        (leader
            .skep(&["node", "ls", "-q", "-f", "role=manager"])
            .lines()
            .len()
            == 3)
            .then_some(())
    });
    std::thread::sleep(Duration::from_secs(5));
    leader.power_off();
    run_all(&channel, &remedies(&channel, "node rm"));
    for kind in ["NodeDown", "KeysExposed", "RotationStalled"] {
        await_end_of(&channel, kind);
    }
    assert_serves(&others[0], "1 nowhere");

    let shown = channel.run_at("berlin", "service update --force shop_web");
    assert!(shown.contains("State:        running"), "{shown}");
    channel.sites("ls", "").ok();
}

#[test]
fn the_vpn_gives_a_live_shell_while_it_is_switched_on() {
    let channel = Channel::start_shared();
    channel
        .sh(&format!(
            "cp -r {} .",
            root().join("docs/examples/vpn").display()
        ))
        .ok();
    let project = "name: shop\nx-skep-site: [VPN, VPN_ADDRESS]\ninclude: [vpn/compose.yaml]\n\
        services: {web: {image: busybox, init: true, restart: always, command: sleep 9999}}";
    channel.write("compose.yaml", project);
    let mounts = programs(&channel, &["wg", "wireguard-go"]);
    let tools = format!("    image: busybox\n    volumes: [./vpn.sh:/vpn.sh:ro, {mounts}]\n");
    let example = std::fs::read_to_string(channel.path("vpn/compose.yaml")).unwrap();
    let example = example.replace("    volumes:\n      - ./vpn.sh:/vpn.sh:ro\n", &tools);
    channel.write("vpn/compose.yaml", &example);
    channel.sites("add", "berlin").ok();
    channel.release_project("").ok();
    let mut board = channel.flash(
        &Arc::new(channel.internet.behind_nat()),
        "berlin",
        "founder",
    );
    board.start_agent();
    channel.wait_for("berlin", &["running"]);

    // Its control socket is in /run, which all network namespaces share.
    let office = format!("wg{}", std::process::id());
    let _office = Background::start(&mut channel.shell(&format!("exec wireguard-go -f {office}")));
    until("the office has its interface", || {
        (channel.sh(&format!("wg show {office}")).code == 0).then_some(())
    });
    channel.write(
        "site.conf",
        &manual_block(GUIDE, "ini").replace("vpn.example", SERVER),
    );
    let keys = format!(
        "wg genkey >site.private; wg genkey >office.private
         wg set {office} listen-port 51820 private-key office.private peer $(wg pubkey <site.private) allowed-ips 10.8.0.2/32
         ip address add 10.8.0.1/24 dev {office}; ip link set {office} up
         sed \"s|SITE_PRIVATE_KEY|$(cat site.private)|; s|SERVER_PUBLIC_KEY|$(wg pubkey <office.private)|\" site.conf >shops/berlin.conf"
    );
    channel.sh(&keys).ok();
    let page = std::fs::read_to_string(root().join("docs").join(GUIDE)).unwrap();
    let steps = page
        .split("```sh\n")
        .find(|block| block.contains("VPN=1"))
        .unwrap();
    let [switch_on, import, shell, switch_off] = steps.lines().take(4).collect::<Vec<_>>()[..]
    else {
        panic!("{steps}");
    };
    channel.sh(switch_on).ok();
    let has_tunnel = || board.run(&["ip", "link", "show", "wg-site"]).code == 0;
    within(TIMEOUT, "the tunnel is up", || has_tunnel().then_some(()));
    channel.wait_for("berlin", &["running"]);
    channel.sh(import).ok();
    assert_eq!(
        channel
            .sh(&format!("echo 'echo $((6 * 7))' | {shell}"))
            .ok(),
        "42"
    );
    channel.sh(switch_off).ok();
    within(TIMEOUT, "the tunnel is gone", || {
        (!has_tunnel()).then_some(())
    });
    channel.wait_for("berlin", &["running"]);
}
