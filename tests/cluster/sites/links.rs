//! Links that break, that a release breaks, and that lead only through a proxy.

use super::{assert_serves, history};
use skep_tests::sites::{Channel, SERVER};
use skep_tests::{Background, noise_image, until};
use std::fs;

#[test]
fn a_release_that_cuts_the_link_is_rolled_back_and_blamed() {
    let channel = Channel::start();
    channel.web_bundle(1);
    let route = format!("blackhole {SERVER}/32");
    let script =
        format!("trap 'ip route del {route}; exit' TERM; ip route add {route}; sleep 9999 & wait");
    channel.bundle(
        "shop.2.skep",
        &script,
        "network_mode: host, cap_add: [NET_ADMIN]",
    );
    channel.sites("add", "berlin").ok();
    // As a first release, it has nothing to return to.
    channel.publish("release", "shop.2.skep");
    let board = channel.boot("berlin");
    channel.wait_for("berlin", &["failed runs :", "lost its channel"]);
    assert_eq!(board.skep(&["service", "ls", "-q"]).ok(), "");
    channel.publish("release", "shop.1.skep");
    channel.wait_for("berlin", &["running runs shop.1.skep"]);
    channel.publish("release", "shop.2.skep");
    channel.wait_for("berlin", &["failed runs shop.1.skep", "lost its channel"]);
    assert_serves(&board, "1 nowhere");
    assert!(channel.sites("step", "").exits(1).out.contains("halted"));
}

#[test]
fn an_outage_rolls_a_release_back_without_blame() {
    let mut channel = Channel::start();
    channel.web_bundle(1);
    channel.web_bundle(2);
    channel.sites("add", "berlin").ok();
    channel.publish("release", "shop.1.skep");
    let board = channel.boot("berlin");
    channel.wait_for("berlin", &["running runs shop.1.skep"]);
    // The site must return to what ran last, and not to a release that was withdrawn.
    channel.web_bundle(3);
    channel.publish("release", "shop.3.skep");
    channel.wait_for("berlin", &["running runs shop.3.skep"]);
    assert!(
        channel
            .publish("rollback", "")
            .contains("Back to shop.1.skep")
    );
    channel.wait_for("berlin", &["running runs shop.1.skep"]);
    channel.publish("release", "shop.2.skep");
    assert_serves(&board, "2 nowhere");
    channel.stop_server();
    channel.sites("ls", "").fails_with("reports are not read");
    assert_serves(&board, "1 nowhere");
    skep_tests::within(
        std::time::Duration::from_secs(200),
        "the site acquits it",
        || board.log().contains("which stayed away").then_some(()),
    );
    channel.start_server();
    channel.wait_for("berlin", &["running runs shop.2.skep"]);
    assert_serves(&board, "2 nowhere");
}

#[test]
fn a_portal_or_a_gateway_in_the_servers_place_rolls_a_release_back() {
    for response in ["200 '<html>Log in</html>'", "502"] {
        let mut channel = Channel::start();
        channel.web_bundle(1);
        channel.web_bundle(2);
        channel.sites("add", "berlin").ok();
        channel.publish("release", "shop.1.skep");
        let board = channel.boot("berlin");
        channel.wait_for("berlin", &["running runs shop.1.skep"]);
        channel.publish("release", "shop.2.skep");
        assert_serves(&board, "2 nowhere");
        let portal = format!("server {{ listen 80; return {response}; }}");
        channel.write("shops.conf", &portal);
        channel.stop_server();
        channel.start_server();
        assert_serves(&board, "1 nowhere");
    }
}

#[test]
fn a_download_resumes_after_cuts_and_a_power_failure() {
    const MEGABYTE: u64 = 1 << 20;
    let mut channel = Channel::start();
    let image = noise_image(&channel.path(""), 12, MEGABYTE);
    channel.write(
        "stack.yml",
        "services: {web: {image: 'noise:1', init: true, command: sleep 9999}}",
    );
    let create = format!(
        "skep bundle create stack.yml -o shop.1.skep --from docker-archive:{}",
        image.display()
    );
    channel
        .sh(&format!(
            "{create}; sed -i 's/root /limit_rate 1m; root /' shops.conf"
        ))
        .ok();
    channel.stop_server();
    channel.start_server();
    channel.sites("add", "berlin").ok();
    channel.publish("release", "shop.1.skep");
    let mut board = channel.flash(&channel.new_lan(), "berlin", "founder");
    board.use_disk(300);
    board.start_agent();
    let dir = board.data_dir().join("site");
    let received = || {
        let files = fs::read_dir(&dir).into_iter().flatten().flatten();
        files
            .flat_map(|file| file.metadata())
            .map(|file| file.len())
            .sum::<u64>()
    };
    for megabytes in [2, 5] {
        until("more has arrived", || {
            (received() > megabytes * MEGABYTE).then_some(())
        });
        channel.stop_server();
        channel.start_server();
    }
    until("more has arrived", || {
        (received() > 8 * MEGABYTE).then_some(())
    });
    board.pull_plug();
    board.power_on();
    channel.wait_for("berlin", &["running runs shop.1.skep"]);
    assert_eq!(history(&board).matches("order for").count(), 1);
    // nginx logs a request when it ends, so this is the last one.
    let log = fs::read_to_string(channel.path("access.log")).unwrap();
    let last = log.lines().rfind(|line| line.contains("/blobs/")).unwrap();
    let sent: u64 = last.split(' ').nth(9).unwrap().parse().unwrap();
    let whole = fs::metadata(channel.path("shop.1.skep")).unwrap().len();
    assert!(
        last.contains(" 206 ") && sent <= whole - 6 * MEGABYTE,
        "{last}"
    );
}

#[test]
fn a_site_polls_through_a_proxy_and_follows_its_channel_to_https() {
    let channel = Channel::start();
    channel.web_bundle(1);
    channel.write("proxy.conf", "Port 3128\nBasicAuth shop secret\n");
    let _proxy = Background::start(&mut channel.shell("exec tinyproxy -d -c proxy.conf"));
    channel
        .sites("add", "berlin --proxy http://shop:secret@$SERVER:3128")
        .ok();
    channel.publish("release", "shop.1.skep");
    let lan = channel.new_lan();
    lan.run(&["nft", "add rule ip router pass tcp dport { 80, 443 } drop"])
        .ok();
    let mut board = channel.flash(&lan, "berlin", "founder");
    board.start_agent();
    channel.wait_for("berlin", &["running runs shop.1.skep"]);
    // The site keeps its server while the new one does not work.
    channel.publish("set", "--all --url http://$SERVER/mistyped CITY=Ulm");
    assert_serves(&board, "1 Ulm");
    until("the site names the URL", || {
        board
            .info("{{.Warnings}}")
            .contains("mistyped")
            .then_some(())
    });
    channel.wait_for("berlin", &["blocked", "keeps its old server"]);
    channel.publish("set", "--all --url https://$SERVER/shops CITY=Kiel");
    assert_serves(&board, "1 Kiel");
    let no_http = "add table ip t; add chain ip t in { type filter hook input priority 0; }; add rule ip t in tcp dport 80 reject";
    channel.internet.run(&["nft", no_http]).ok();
    channel.publish("set", "berlin CITY=Bonn");
    assert_serves(&board, "1 Bonn");
    assert!(!board.log().contains("shop:secret"));
}

#[test]
fn a_site_moves_to_a_server_that_takes_no_report_only_if_it_has_no_other() {
    let channel = Channel::start();
    channel.web_bundle(1);
    channel.publish("add", "berlin");
    channel.publish("release", "shop.1.skep");
    let board = channel.boot("berlin");
    channel.wait_for("berlin", &["running runs shop.1.skep"]);
    // nginx allows PUT only below /shops.
    channel
        .sh("mkdir srv/new; ln -s ../shops/orders ../shops/blobs srv/new")
        .ok();
    channel.publish("set", "--all --url http://$SERVER/new");
    channel.wait_for("berlin", &["blocked", "keeps its old server", "405"]);

    channel.sites("set", "berlin CITY=Ulm").ok();
    channel
        .sh("rm -r srv/new srv/shops/orders; cp -r shops/public srv/new")
        .ok();
    assert_serves(&board, "1 Ulm");
}
