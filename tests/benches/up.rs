//! Measures `skep up` from a laptop to three nodes: without a change, with one line of a mounted
//! file changed, and with one line in a large built layer.

use crate::report::{Budget, Report, median};
use skep_tests::{Cluster, Dockerd, Laptop, noise_tar, run_with_timeout, until};
use std::fs;
use std::time::{Duration, Instant};

const ROUNDS: usize = 5;
const PORT: u16 = 8080;
const TIMEOUT: Duration = Duration::from_secs(900);
const WEB: &str = "command: [httpd, -f, -p, '80', -h, /www], stop_signal: KILL, restart: always";

struct Site {
    cluster: Cluster,
    laptop: Laptop,
    dockerd: Dockerd,
}

impl Site {
    fn write(&self, name: &str, text: &str) {
        fs::write(self.laptop.path("shop").join(name), text).expect("write a file of the project");
    }

    /// Returns how long a command took, and the bytes that the laptop sent for it.
    fn run(&self, line: &str) -> (Duration, u64) {
        let mut command = self.laptop.command("admin", line);
        command.current_dir(self.laptop.path("shop"));
        command.env("DOCKER_HOST", self.dockerd.host());
        let sent = self.laptop.node.sent_bytes();
        let start = Instant::now();
        run_with_timeout(TIMEOUT, &mut command).ok();
        (start.elapsed(), self.laptop.node.sent_bytes() - sent)
    }

    /// Returns the time from the start of a command until a page has this text.
    fn time_until_served(&self, line: &str, page: &str, text: &str) -> Duration {
        let url = format!("http://{}:{PORT}/{page}", self.cluster[0].address());
        let start = Instant::now();
        std::thread::scope(|scope| {
            scope.spawn(|| self.run(line));
            while self.cluster[0].lan().get(&url).out.trim() != text {
                assert!(start.elapsed() < TIMEOUT, "{url} never has {text}");
                std::thread::sleep(Duration::from_millis(20));
            }
            start.elapsed()
        })
    }
}

pub(crate) fn measure(report: &mut Report) {
    let cluster = Cluster::start(3, 0);
    let laptop = Laptop::new(cluster[0].lan());
    laptop.add_key(&cluster[0], "admin");
    until("the managers know the key", || {
        (laptop.skep("admin", "version").code == 0).then_some(())
    });
    let dockerd = Dockerd::start_in(cluster[0].lan());
    dockerd.load("busybox");
    for directory in ["shop/www", "shop/app"] {
        fs::create_dir_all(laptop.path(directory)).expect("make the project");
    }
    let site = Site {
        cluster,
        laptop,
        dockerd,
    };
    let web =
        format!("web: {{image: busybox, {WEB}, ports: ['{PORT}:80'], volumes: ['./www:/www:ro']}}");
    site.write("compose.yaml", &format!("services: {{{web}}}"));
    site.write("www/page", "first");
    site.run("up");
    measure_unchanged(&site, report, "up", "no build");
    measure_mounted_file(&site, report);

    site.write(
        "compose.yaml",
        &format!("services: {{{web}, app: {{build: app, {WEB}}}}}"),
    );
    site.write("app/Dockerfile", "FROM busybox\nCOPY . /www");
    site.write("app/page", "one");
    noise_tar(&site.laptop.path("shop/app/noise.tar"), 460, 500_000);
    site.run("up");
    measure_unchanged(&site, report, "up --no-build", "230 MB image, --no-build");
    site.write("app/page", "two");
    let (_, bytes) = site.run("up");
    let label = "up, one line in a layer of 230 MB: sent";
    report.add_row(label, "MB", bytes as f64 / 1e6, None, Budget::AtMost(2.0));
}

fn measure_unchanged(site: &Site, report: &mut Report, line: &str, case: &str) {
    let tasks = || {
        site.laptop
            .skep("admin", "stack ps -q shop")
            .ok()
            .to_owned()
    };
    let before = tasks();
    let (times, bytes): (Vec<_>, Vec<_>) = (0..ROUNDS).map(|_| site.run(line)).unzip();
    assert_eq!(tasks(), before, "a task was restarted");
    let label = format!("up, nothing changed ({case})");
    report.add_time(&label, median(times), None, Budget::AtMost(1_000.0));
    let most = bytes.into_iter().max().unwrap_or_default();
    report.add_row(
        &format!("{label}: sent"),
        "kB",
        most as f64 / 1e3,
        None,
        Budget::AtMost(100.0),
    );
}

/// The task's own stop and start are what a change of its host name takes.
fn measure_mounted_file(site: &Site, report: &mut Report) {
    let mut own = Vec::new();
    let mut whole = Vec::new();
    std::os::unix::fs::symlink("/etc/hostname", site.laptop.path("shop/www/name")).expect("link");
    for round in 0..ROUNDS {
        let text = format!("round{round}");
        site.write("www/page", &text);
        whole.push(site.time_until_served("up", "page", &text));
        own.push(site.time_until_served(
            &format!("service update -q --hostname {text} shop_web"),
            "name",
            &text,
        ));
    }
    let beyond = median(whole).saturating_sub(median(own));
    let label = "up, one line of a mounted file: until served, beyond a restart";
    report.add_time(label, beyond, None, Budget::AtMost(2_000.0));
}
