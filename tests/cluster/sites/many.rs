//! Many sites take a good release, refuse a bad one after its first wave, and upgrade skep.

use super::{assert_serves, history};
use crate::membership::self_upgrade::{marked, release, runs};
use skep_tests::sites::Channel;
use skep_tests::{Background, Node, until, within};
use std::time::Duration;

const MARK: &str = "the next release";
/// The policy that the manual of 0.3.0 gives a bucket.
const PUBLIC_POLICY: &str = r#"{"Version": "2012-10-17", "Statement": [
    {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::shops/*"},
    {"Effect": "Allow", "Principal": "*", "Action": "s3:PutObject", "Resource": "arn:aws:s3:::shops/reports/*"}]}"#;
const SIGNED_PUT: &str = "curl -fsS --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u owner:se/cr+et \
    -H x-amz-content-sha256:UNSIGNED-PAYLOAD -X PUT";

/// The first `first_wave` sites have the label `ring=test`.
fn run_rollouts(channel: &Channel, count: usize, first_wave: usize) {
    let names: Vec<_> = (0..count).map(|number| format!("shop-{number}")).collect();
    let ring = |number| if number < first_wave { "test" } else { "" };
    let rows = names
        .iter()
        .enumerate()
        .map(|(number, name)| format!("{name};{name};{}\r\n", ring(number)));
    channel.write(
        "sites.csv",
        &format!(
            "\u{feff}Name;CITY;label.ring\r\n{}",
            rows.collect::<String>()
        ),
    );
    channel.publish("add", "--from sites.csv --poll 5s");
    let boot = |(number, name): (usize, &String)| {
        let mut board = channel.flash(&channel.new_lan(), name, "founder");
        if number == 1 {
            super::set_clock_to_1970(&mut board);
        }
        board.start_agent();
        board
    };
    let boards: Vec<_> = names.iter().enumerate().map(boot).collect();
    names
        .iter()
        .for_each(|name| drop(channel.wait_for(name, &["idle"])));

    channel.web_bundle(1);
    channel.publish("release", "shop.1.skep --waves ring=test,50% --soak 5s");
    channel.step_until("shop.1.skep is rolled out");
    channel.sites("ls", "").ok();

    // It works for longer than the leader waits before it calls a release deployed.
    let script = "echo 2 >index.html; httpd -p 8000; sleep 20; echo out of memory; exit 1";
    channel.bundle("shop.2.skep", script, "ports: ['8000:8000']");
    channel.publish("release", "shop.2.skep --waves ring=test,50% --soak 30s");
    channel
        .step_until("shop.2.skep is halted in wave 1")
        .exits(1);
    for (number, (name, board)) in names.iter().zip(&boards).enumerate() {
        if number < first_wave {
            channel.wait_for(name, &["failed runs shop.1.skep", "out of memory"]);
        }
        assert_eq!(
            history(board).contains("shop.2"),
            number < first_wave,
            "{name}"
        );
        assert_serves(board, &format!("1 {name}"));
    }
    assert!(channel.sites("ls", "").exits(1).lines()[1].contains("failed"));
    channel.publish("rollback", "");

    let archive = release(&boards[0], "next", &marked(MARK));
    let flags = "--waves ring=test,25%,50%,75% --soak 2s --monitor 2s --timeout 5m";
    channel.publish("upgrade", &format!("{archive} {flags}"));
    channel.step_until("next.tar.gz is rolled out");
    for (name, board) in names.iter().zip(&boards) {
        until("the new binary runs", || {
            runs(Node::agent_pid(board), MARK).then_some(())
        });
        assert_serves(board, &format!("1 {name}"));
    }
}

#[test]
fn twenty_sites_behind_nat_follow_nginx() {
    run_rollouts(&Channel::start_shared(), 20, 2);
}

/// Starts SeaweedFS with the bucket `shops`, its owner, and one `other` identity.
fn start_bucket(channel: &mut Channel, other: &str) -> Background {
    channel.stop_server();
    let owner = r#"{"name": "owner", "actions": ["Admin", "Read", "Write", "List"],
        "credentials": [{"accessKey": "owner", "secretKey": "se/cr+et"}]}"#;
    channel.write(
        "s3.json",
        &format!(r#"{{"identities": [{owner}, {other}]}}"#),
    );
    // Its own log takes seven volumes, which would leave none of the usual eight for the bucket.
    let server = "mkdir bucket; exec ${SKEP_S3_SERVER:?} server -dir=bucket -ip=$SERVER -s3 -s3.config=s3.json \
        -master.volumeSizeLimitMB=100 -volume.max=64 -master.telemetry=false";
    let server = Background::start(&mut channel.shell(server));
    // SeaweedFS answers before it can store anything, and may make the bucket despite an error.
    let store = format!(
        "{SIGNED_PUT} -m 10 http://$SERVER:8333/shops || true
         {SIGNED_PUT} -m 10 -d ready http://$SERVER:8333/shops/ready"
    );
    within(Duration::from_secs(300), "the bucket takes a file", || {
        (channel.sh(&store).code == 0).then_some(())
    });
    server
}

#[test]
fn three_sites_follow_a_private_bucket() {
    let mut channel = Channel::prepare();
    let site = r#"{"name": "site", "actions": ["Read:shops", "Write:shops/reports/*"],
        "credentials": [{"accessKey": "site", "secretKey": "other"}]}"#;
    let _server = start_bucket(&mut channel, site);
    let init = |secret: &str| {
        let upload = format!("--upload s3+http://owner:{secret}@$SERVER:8333/shops");
        channel.sites(
            "init",
            &format!("--url s3+http://site:other@$SERVER:8333/shops {upload}"),
        )
    };
    init("wrong").fails_with("SignatureDoesNotMatch");
    init("se/cr+et").ok();
    let checked = channel.sites("check", "");
    let warnings = checked.ok().lines().filter(|line| !line.starts_with("ok"));
    assert!(
        matches!(warnings.collect::<Vec<_>>()[..], [line] if line.contains("plain HTTP")),
        "{checked}"
    );
    super::colleagues::add_sites_at_once(&channel);
    channel
        .sh("skep sites rm shops $(skep sites ls shops -q)")
        .ok();
    run_rollouts(&channel, 3, 1);
}

#[test]
fn three_sites_follow_a_public_bucket_through_rclone() {
    let mut channel = Channel::prepare();
    let _server = start_bucket(&mut channel, r#"{"name": "anonymous"}"#);
    channel.write("policy.json", PUBLIC_POLICY);
    channel
        .sh(&format!(
            "{SIGNED_PUT} --data-binary @policy.json http://$SERVER:8333/shops?policy="
        ))
        .ok();
    channel.remote = format!(
        ":s3,provider=Other,access_key_id=owner,secret_access_key=se/cr+et,endpoint='http://{}:8333':",
        skep_tests::sites::SERVER
    );
    channel
        .sites("init", "--url http://$SERVER:8333/shops")
        .ok();
    let forged = "curl -fsS --noproxy '*' -X PUT -d x http://$SERVER:8333/shops/orders/shop-0";
    channel.sh(forged).fails_with("403");
    run_rollouts(&channel, 3, 1);
}
