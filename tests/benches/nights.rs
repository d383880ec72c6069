//! Measures the nightly backup beside Debian 13's restic. Both save the same volume of one board to a directory on its machine.

use crate::process::anonymous_if_running;
use crate::report::{Budget, Report};
use skep_tests::shop::{Place, Shop};
use skep_tests::{Background, run_with_timeout};
use std::fs;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(3_600);
const PHRASE: &str = "--passphrase-file ../passphrase";

/// Returns a shop whose board has the directory `usb` of the laptop at `/srv/usb`.
fn shop_with_disk() -> Shop {
    let mut shop = Shop::prepare(Place::NamedVolume, false);
    shop.card_megabytes = 6_000;
    shop.start(1);
    let disk = shop.laptop.path("usb").display().to_string();
    let script = format!("mkdir -p {disk} /srv/usb; mount --bind {disk} /srv/usb");
    let pid = shop.boards[0].agent_pid().to_string();
    shop.boards[0]
        .run(&["nsenter", "-t", &pid, "-m", "sh", "-ec", &script])
        .ok();
    shop
}

fn time(shop: &Shop, script: &str) -> Duration {
    shop.run("sync").ok();
    let start = Instant::now();
    let output = run_with_timeout(TIMEOUT, &mut shop.shell(script));
    output.ok();
    let took = start.elapsed();
    println!("{script}: {took:.2?}\n{}", output.err);
    took
}

fn megabytes(shop: &Shop, dir: &str) -> f64 {
    let sum = shop.run(&format!("find ../usb/{dir} -type f -printf '%s\\n' | awk '{{sum += $1}} END {{printf \"%.0f\", sum}}'"));
    sum.ok().parse::<f64>().expect("awk prints a number") / 1e6
}

pub(crate) fn measure_memories(report: &mut Report) {
    for gigabytes in [10, 100] {
        measure_memory(report, gigabytes);
    }
}

pub(crate) fn measure(report: &mut Report) {
    let program = skep_tests::target().join("docker-trixie/usr/bin/restic");
    let restic = format!(
        "{} -q --cache-dir ../cache -p ../passphrase -r ../usb/restic",
        program.display()
    );
    let shop = shop_with_disk();
    let data = shop
        .on_card(0, "volumes/shop_data/_data")
        .display()
        .to_string();
    // Base64 compresses by a quarter, as the pages of a database may.
    let fill = format!(
        "cd {data}; for album in $(seq 100); do mkdir $album; head -c 10000000 /dev/urandom | split -b 50000 - $album/; done
         head -c 225000000 /dev/urandom | base64 -w0 >database; sleep 2"
    );
    time(&shop, &fill);
    // It writes 4 kB a second.
    shop.skep("exec -d shop-till-1 sh -c 'while sleep 1; do dd if=/dev/urandom of=/data/database bs=4k count=1 seek=7 conv=notrunc; done'").ok();
    let peer = format!("{restic} backup {data}");
    shop.run(&format!("{restic} init")).ok();
    let first = time(
        &shop,
        &format!("skep backup schedule {PHRASE} /srv/usb/skep"),
    );
    report.add_time(
        "the first night",
        first,
        Some(time(&shop, &peer)),
        Budget::AtMostTimesPeer(1.0),
    );
    let stored = || ["skep", "restic"].map(|dir| megabytes(&shop, dir));
    let before = stored();
    report.add_row(
        "  stored",
        "MB",
        before[0],
        Some(before[1]),
        Budget::AtMostTimesPeer(1.2),
    );

    let change = format!(
        "cd {data}; for album in $(seq 5 5 100); do head -c 50000 /dev/urandom >$album/aa; done
         for page in $(shuf -i 0-73000 -n 73); do dd status=none if=/dev/urandom of=database bs=4k count=1 seek=$page conv=notrunc; done; sleep 2"
    );
    time(&shop, &change);
    let later = time(&shop, "skep backup schedule --now");
    report.add_time(
        "a night after 0.1 % has changed",
        later,
        Some(time(&shop, &peer)),
        Budget::faster(2.0),
    );
    let after = stored();
    report.add_row(
        "  stored",
        "MB",
        after[0] - before[0],
        Some(after[1] - before[1]),
        Budget::AtMostTimesPeer(1.2),
    );

    let one = time(
        &shop,
        &format!("skep backup extract {PHRASE} -o ../one /srv/usb/skep shop_data/50/ab"),
    );
    let peer = time(
        &shop,
        &format!("{restic} dump latest {data}/50/ab >../photo"),
    );
    report.add_time(
        "one photo back",
        one,
        Some(peer),
        Budget::AtMostTimesPeer(1.0),
    );
    let copy = shop.on_card(0, "copy").display().to_string();
    let peer = time(
        &shop,
        &format!("{restic} restore latest --target {copy}; sync -f {copy}"),
    );
    shop.run(&format!("rm -r {copy}")).ok();
    let socket = shop.boards[0].socket().display().to_string();
    let restore = time(
        &shop,
        &format!("skep -H unix://{socket} backup restore --force {PHRASE} ../usb/skep"),
    );
    report.add_time(
        "a whole restore",
        restore,
        Some(peer),
        Budget::AtMostTimesPeer(1.0),
    );
}

/// The files are sparse, but each piece of them is another one, so the night has as many to remember as with photos.
fn measure_memory(report: &mut Report, gigabytes: u64) {
    use std::os::unix::fs::FileExt as _;
    const FILE_BYTES: u64 = 4 << 20;
    let shop = shop_with_disk();
    let data = shop.on_card(0, "volumes/shop_data/_data");
    for number in 0..gigabytes * 1_000_000_000 / FILE_BYTES {
        let file = fs::File::create(data.join(number.to_string())).expect("the card has room");
        file.set_len(FILE_BYTES).expect("ext4 has holes");
        for offset in (0..FILE_BYTES).step_by(256 << 10) {
            file.write_all_at(format!("{number} {offset}").as_bytes(), offset)
                .expect("the card has room");
        }
    }
    let agent = shop.boards[0].agent_pid();
    let script = format!(
        "sleep 2; skep backup schedule {PHRASE} /srv/usb/skep; skep backup schedule --now; echo succeeded"
    );
    let mut nights = Background::start(&mut shop.shell(&script));
    let mut most = 0.0_f64;
    while !nights.has_exited() {
        let night = shop
            .run(&format!("pgrep -P {agent} -f __night"))
            .out
            .trim()
            .parse()
            .ok();
        let both = night
            .into_iter()
            .chain([agent])
            .filter_map(anonymous_if_running);
        most = most.max(both.sum());
        std::thread::sleep(Duration::from_millis(100));
    }
    assert!(nights.output().contains("succeeded"), "{}", nights.output());
    report.add_row(
        &format!("two nights of {gigabytes} GB: most memory"),
        "MiB",
        most,
        None,
        Budget::AtMost(122.0),
    );
}
