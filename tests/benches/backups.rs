//! Measures a backup and a restore from a laptop beside `tar` through ssh, and what one board pays
//! for a release's restore point.

use crate::process::anonymous_if_running;
use crate::report::{Budget, Report, median};
use skep_tests::shop::{BACKUP, Migration, Place, RESTORE, Shop};
use skep_tests::{Background, run_with_timeout, until};
use std::process::Command;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(1_800);
const MEMORY_MAX: Budget = Budget::AtMost(64.0);
const DATA: &str = "volumes/shop_data/_data";

pub(crate) fn measure(report: &mut Report) {
    measure_transfers(report);
    measure_changes(report);
}

/// Returns a shop whose volume has that many files of 100 MiB.
fn shop_with_files(count: usize, is_replicated: bool) -> Shop {
    let mut shop = Shop::prepare(Place::NamedVolume, is_replicated);
    shop.card_megabytes = 9_000;
    shop.start(1);
    let data = shop.on_card(0, DATA).display().to_string();
    let fill = format!(
        "for number in $(seq {count}); do head -c 100M /dev/urandom >{data}/file$number; done; sync -f {data}"
    );
    shop.run(&fill).ok();
    shop
}

fn time(command: &mut Command) -> Duration {
    let start = Instant::now();
    run_with_timeout(TIMEOUT, command).ok();
    start.elapsed()
}

/// Returns the time of a command, and the most memory of the client and of the agent.
fn time_skep(shop: &Shop, line: &str) -> (Duration, [f64; 2]) {
    let start = Instant::now();
    let script = format!("skep {line} & echo $! >../pid; wait $!; echo succeeded");
    let mut shell = Background::start(&mut shop.shell(&script));
    let mut most = [0.0_f64; 2];
    while !shell.has_exited() {
        let client = std::fs::read_to_string(shop.laptop.path("pid")).unwrap_or_default();
        let pids = [client.trim().parse().ok(), Some(shop.boards[0].agent_pid())];
        for (most, pid) in most.iter_mut().zip(pids) {
            *most = most.max(pid.and_then(anonymous_if_running).unwrap_or_default());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    assert!(shell.output().contains("succeeded"), "{}", shell.output());
    (start.elapsed(), most)
}

/// Starts sshd on the board, and returns the command that reaches it from the laptop.
fn start_sshd(shop: &Shop) -> (Background, String) {
    let board = &shop.boards[0];
    shop.run("ssh-keygen -q -N '' -t ed25519 -f ../key").ok();
    let key = shop.laptop.path("key").display().to_string();
    let script = format!(
        "mount -t tmpfs none /run && mkdir /run/sshd && exec /usr/sbin/sshd -D -f /dev/null -h {key} \
         -o AuthorizedKeysFile={key}.pub -o StrictModes=no -o UsePAM=yes"
    );
    let server = board.spawn(&["unshare", "--mount", "sh", "-c", &script]);
    let ssh = format!(
        "ssh -F /dev/null -i {key} -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null root@{}",
        board.address()
    );
    until("sshd answers", || {
        (shop.run(&format!("{ssh} true")).code == 0).then_some(())
    });
    (server, ssh)
}

fn measure_transfers(report: &mut Report) {
    let shop = shop_with_files(20, false);
    let (_sshd, ssh) = start_sshd(&shop);
    let data = shop.on_card(0, DATA).display().to_string();
    let copy = shop.on_card(0, "copy").display().to_string();
    let save = format!("{ssh} tar -C {data} -c . >../data.tar; sync ../data.tar");
    let load = format!("{ssh} 'mkdir {copy}; tar -C {copy} -x; sync -f {copy}' <../data.tar");
    let peers = [save, load].map(|script| time(&mut shop.shell(&script)));
    shop.run(&format!("rm -r ../data.tar {copy}")).ok();
    let lines = [BACKUP.to_owned(), format!("{RESTORE} --force")];
    for ((name, line), peer) in ["backup", "restore"].iter().zip(lines).zip(peers) {
        let (took, [client, agent]) = time_skep(&shop, &line);
        let budget = Budget::AtMostTimesPeer(1.3);
        report.add_time(&format!("a {name} of 2 GB"), took, Some(peer), budget);
        report.add_row("  the client's memory", "MiB", client, None, MEMORY_MAX);
        report.add_row("  the agent's memory", "MiB", agent, None, MEMORY_MAX);
    }
    shop.assert_every_sale();
}

fn change_ten_megabytes(shop: &Shop) {
    shop.in_till("dd if=/dev/urandom of=/data/file1 bs=1M count=10 conv=notrunc,fsync");
}

/// Returns the time of a release after a change, and the megabytes that the board has written for it.
fn release(shop: &mut Shop) -> (Duration, f64) {
    let before = shop.boards[0].disk_written_bytes();
    change_ten_megabytes(shop);
    let start = Instant::now();
    shop.release(Migration::None).ok();
    let took = start.elapsed();
    shop.in_till("sync /data");
    let written = shop.boards[0].disk_written_bytes() - before;
    (took, written as f64 / 1e6)
}

fn measure_changes(report: &mut Report) {
    let [(plain_time, plain_writes), (time, writes)] = [false, true].map(|is_replicated| {
        let mut shop = shop_with_files(10, is_replicated);
        // The first point copies the whole volume.
        release(&mut shop);
        if is_replicated {
            shop.wait_for_text("volume points shop_data", "before revision 2");
        }
        let (times, writes): (Vec<_>, Vec<_>) = (0..3).map(|_| release(&mut shop)).unzip();
        let mean_writes = writes.iter().sum::<f64>() / 3.0;
        (median(times), mean_writes)
    });
    let longer = time.saturating_sub(plain_time);
    let label = "a release's point on one board: more time";
    report.add_time(label, longer, None, Budget::AtMost(1_000.0));
    let more = writes - plain_writes;
    report.add_row("  more written", "MB", more, None, Budget::AtMost(30.0));
}
