//! Measures what a site costs its link and its card, and what 10,000 sites cost their owner.

use crate::report::{Budget, Report};
use skep_tests::sites::{Channel, SHARED_URLS};
use skep_tests::{CmdOutput, Node, noise_image, until, within};
use std::fs;
use std::time::Duration;

const MEGABYTE: f64 = 1e6;
const MONTH_SECONDS: f64 = 30.0 * 86_400.0;
/// Long enough that the site frees its HTTP client between two polls, as it does at 15 minutes.
const POLL: &str = "31s";
/// One in eight reports is read back.
const POLLS: u32 = 8;
const COUNTERS: [&str; 6] = ["ip", "-j", "-s", "link", "show", "eth0"];
const CUTS: u64 = 10;
const TIMEOUT: Duration = Duration::from_secs(900);

pub(crate) fn measure(report: &mut Report) {
    idle(report);
    cut_download(report);
    delta(report);
    owner(report);
}

/// Returns the bytes that have crossed a site's router in both directions, with Ethernet's headers.
fn link_bytes(board: &Node) -> u64 {
    counted_bytes(&board.lan().run(&COUNTERS))
}

fn counted_bytes(listed: &CmdOutput) -> u64 {
    let links: serde_json::Value = serde_json::from_str(listed.ok()).expect("ip prints JSON");
    let counter = |direction: &str| links[0]["stats64"][direction]["bytes"].as_u64();
    ["rx", "tx"]
        .map(counter)
        .into_iter()
        .sum::<Option<u64>>()
        .expect("it has counters")
}

fn reports(channel: &Channel) -> u32 {
    let log = fs::read_to_string(channel.path("access.log")).unwrap_or_default();
    log.matches("PUT /shops/reports/").count() as u32
}

fn idle(report: &mut Report) {
    let channel = Channel::start_shared();
    channel.web_bundle(1);
    channel.sites("add", "berlin").ok();
    channel.publish("release", "shop.1.skep");
    let mut board = channel.flash(&channel.new_lan(), "berlin", "founder");
    board.use_disk(200);
    board.start_agent();
    channel.wait_for("berlin", &["running"]);
    channel.publish("set", &format!("berlin --poll {POLL}"));
    let await_polls = |count: u32| {
        let goal = reports(&channel) + count;
        within(TIMEOUT, "the site reports", || {
            (reports(&channel) >= goal).then_some(())
        });
        std::thread::sleep(Duration::from_secs(2));
        rustix::fs::sync();
    };
    await_polls(3);
    let bytes = link_bytes(&board);
    let written = board.disk_written_bytes();
    await_polls(POLLS);
    let per_poll = (link_bytes(&board) - bytes) as f64 / f64::from(POLLS);
    let written = (board.disk_written_bytes() - written) as f64 / f64::from(POLLS);
    for (what, seconds, budget) in [
        ("every 15 minutes", 900.0, 25.0),
        ("once a day", 86_400.0, 1.0),
    ] {
        let label = format!("site: a month of HTTPS, polling {what}");
        let month = per_poll * MONTH_SECONDS / seconds / MEGABYTE;
        report.add_row(&label, "MB", month, None, Budget::AtMost(budget));
    }
    report.add_row(
        "site: written by an unchanged poll",
        "B",
        written,
        None,
        Budget::AtMost(0.0),
    );
}

/// Writes a bundle of the image `noise:1` in `archive`.
fn noise_bundle(channel: &Channel, number: u32, archive: &str) -> f64 {
    channel.write(
        "stack.yml",
        "services: {web: {image: 'noise:1', init: true, command: sleep 9999}}",
    );
    let name = format!("shop.{number}.skep");
    channel
        .sh(&format!(
            "skep bundle create stack.yml -o {name} --from docker-archive:{archive}"
        ))
        .ok();
    fs::metadata(channel.path(&name))
        .expect("the bundle exists")
        .len() as f64
}

/// The router drops all packets for three seconds, and then resets the connection, as a modem that
/// dials again does. The link has 8 Mbit/s.
fn cut_download(report: &mut Report) {
    let channel = Channel::start();
    let image = noise_image(&channel.path(""), 40, 1 << 20);
    let size = noise_bundle(&channel, 1, &image.to_string_lossy());
    channel.publish("add", "berlin --poll 10s");
    let board = channel.boot("berlin");
    channel.wait_for("berlin", &["idle"]);
    let router = board.lan();
    let shape = "tc qdisc add dev $(ip -o link show type veth | grep -v eth0@ | grep -o '^[0-9]*: [^@]*' | cut -d' ' -f2) \
        root tbf rate 8mbit burst 32k latency 100ms";
    router.run(&["sh", "-ec", shape]).ok();
    // What the router drops has not crossed the slow link.
    let slow_link_bytes = || counted_bytes(&board.run(&COUNTERS));
    let before = slow_link_bytes();
    channel.publish("release", "shop.1.skep");
    let dir = board.data_dir().join("site");
    let received = || {
        let files = fs::read_dir(&dir).into_iter().flatten().flatten();
        files
            .flat_map(|file| file.metadata())
            .map(|file| file.len())
            .sum::<u64>()
    };
    for cut in 1..=CUTS {
        let goal = size as u64 * cut / (CUTS + 2);
        until("more has arrived", || (received() > goal).then_some(()));
        router
            .run(&[
                "nft",
                "flush chain ip router pass; add rule ip router pass drop",
            ])
            .ok();
        std::thread::sleep(Duration::from_secs(3));
        board.run(&["ss", "-K", "dport", "=", "80"]).ok();
        router.run(&["nft", "flush chain ip router pass"]).ok();
    }
    channel.wait_for("berlin", &["running"]);
    let ratio = (slow_link_bytes() - before) as f64 / size;
    let log = board.log();
    report.add_row(
        "site: a download cut 10 times, over its size",
        "x",
        ratio,
        None,
        Budget::AtMost(1.1),
    );
    let resumed = log.matches("download is paused").count() as f64;
    report.add_row("  its interruptions", "", resumed, None, Budget::None);
    let rollbacks = log.matches("is rolled back").count() as f64;
    report.add_row("  its rollbacks", "", rollbacks, None, Budget::AtMost(0.0));
}

/// Changes a line in the layer of `noise-image.tar`.
const EDIT: &str = r#"mkdir edit; cd edit; tar -xf ../noise-image.tar
    echo "a changed line $RANDOM" | dd of=noise.tar bs=1 seek=$((NUMBER * 40000000 + 5000)) conv=notrunc status=none
    jq --arg id "sha256:$(sha256sum noise.tar | cut -c-64)" '.rootfs.diff_ids[-1] = $id' noise.json >new; mv new noise.json
    tar -cf ../noise-image.tar *; cd ..; rm -r edit"#;

fn delta(report: &mut Report) {
    let channel = Channel::start();
    noise_image(&channel.path(""), 220, 1 << 20);
    noise_bundle(&channel, 1, "noise-image.tar");
    channel.sites("add", "berlin --poll 10s").ok();
    channel.publish("release", "shop.1.skep");
    let mut board = channel.boot("berlin");
    channel.wait_for("berlin", &["running"]);
    board.power_off();
    for number in 2..=4 {
        channel
            .sh(&format!("NUMBER={number}; rm shop.*.skep; {EDIT}"))
            .ok();
        noise_bundle(&channel, number, "noise-image.tar");
        channel.publish("release", &format!("shop.{number}.skep"));
    }
    let before = link_bytes(&board);
    board.power_on();
    channel.wait_for("berlin", &["running runs shop.4.skep"]);
    let bytes = (link_bytes(&board) - before) as f64 / MEGABYTE;
    let label = "site: three releases behind, each a line of a 230 MB layer";
    report.add_row(label, "MB", bytes, None, Budget::AtMost(2.0));
}

/// Runs a command, and returns its seconds, its CPU seconds and its peak memory in MB.
fn cost(channel: &Channel, command: &str) -> [f64; 3] {
    let timed = format!(
        "/usr/bin/time -q -o cost -f '%e %U %S %M' \"$SKEP\" sites {command} >output; cat cost"
    );
    let printed = channel.sh(&timed);
    let numbers: Vec<_> = printed
        .ok()
        .split(' ')
        .flat_map(str::parse::<f64>)
        .collect();
    [
        numbers[0],
        numbers[1] + numbers[2],
        numbers[3] * 1024.0 / MEGABYTE,
    ]
}

/// Writes what each site would report after a day with its order.
fn write_reports(channel: &Channel) {
    use skep_model::site::{Board, JobState, JobStatus, Report};
    let roster = fs::read(channel.path("shops/roster.json")).expect("read the roster");
    let roster: skep_site_control::Roster = serde_json::from_slice(&roster).expect("parse it");
    fs::create_dir_all(channel.path("srv/shops/reports")).expect("make the directory");
    for (name, member) in &roster.sites {
        let deployment = JobStatus {
            id: member.release.as_ref().map_or(0, |job| job.id),
            state: JobState::Running,
            working_seconds: 86_400,
            ..JobStatus::default()
        };
        let report = Report {
            serial: member.serial,
            deployment,
            boards: vec![Board::default(); 3],
            ..Report::default()
        };
        let file = skep_channel::seal_report(&roster.enrolment(name, member), report);
        let path = channel
            .path("srv/shops")
            .join(skep_channel::report_path(name));
        fs::write(path, file.expect("seal a report")).expect("write a report");
    }
}

/// Every site has a value of its own. The step opens a wave of nine tenths of them.
fn owner(report: &mut Report) {
    const COMMANDS: [&str; 3] = ["release", "step", "ls"];
    let [few, many] = [1_000, 10_000].map(|count| {
        let channel = Channel::prepare_shared();
        channel.sites("init", SHARED_URLS).ok();
        channel.web_bundle(1);
        let rows = (0..count).map(|number| format!("shop-{number},city {number}\n"));
        channel.write(
            "sites.csv",
            &format!("name,CITY\n{}", rows.collect::<String>()),
        );
        let added = skep_tests::run_with_timeout(
            TIMEOUT,
            &mut channel.shell("skep sites add shops --from sites.csv"),
        );
        added.ok();
        write_reports(&channel);
        let release = cost(&channel, "release shops shop.1.skep --waves 10%");
        write_reports(&channel);
        let step = cost(&channel, "step shops");
        assert!(channel.sh("cat output").ok().contains("in wave 2 of 2"));
        write_reports(&channel);
        [release, step, cost(&channel, "ls shops")]
    });
    for (command, ([_, few_cpu, _], [seconds, cpu, memory])) in
        COMMANDS.iter().zip(few.into_iter().zip(many))
    {
        let label = format!("sites {command}, 10,000 sites, with the upload over HTTPS");
        report.add_row(&label, "s", seconds, None, Budget::AtMost(60.0));
        report.add_row("  its memory", "MB", memory, None, Budget::AtMost(500.0));
        report.add_row(
            "  its CPU time, over that of 1,000",
            "x",
            cpu / few_cpu,
            None,
            Budget::AtMost(15.0),
        );
    }
}
