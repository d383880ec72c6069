//! Measures the daily verbs of `skep compose` from a laptop to one board, beside Compose on its own
//! machine.

use crate::report::{Budget, Report, median};
use skep_tests::{Background, Dockerd, Owner, run, until};
use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

const ROUNDS: usize = 7;
const PORT: u16 = 8080;
const IDLE: &str = "image: busybox, command: [sleep, 1d], stop_signal: KILL";
const WEB: &str = "image: busybox, stop_signal: KILL, ports: ['8080:80'], environment: [TEXT], \
    command: [sh, -c, 'mkdir -p /www; echo $$TEXT >/www/index.html; exec httpd -f -h /www'], \
    develop: {watch: [{action: sync, path: www, target: /www}]}";

struct Site {
    owner: Owner,
    dockerd: Dockerd,
}

impl Site {
    /// Returns the time until a command has returned, and the page has `text`.
    fn time(&self, is_skep: bool, line: &str, text: &str) -> Duration {
        let line = format!("compose {line}");
        let mut command = if is_skep {
            self.owner.command("admin", &line)
        } else {
            let mut docker = Command::new(skep_tests::docker());
            docker
                .args(line.split(' '))
                .env("DOCKER_CONFIG", self.owner.laptop.path("docker"));
            docker
        };
        command.current_dir(self.owner.path("")).env("TEXT", text);
        let start = Instant::now();
        run(command.env("DOCKER_HOST", self.dockerd.host())).ok();
        self.wait_for_page(is_skep, text);
        start.elapsed()
    }

    fn wait_for_page(&self, is_skep: bool, text: &str) {
        let start = Instant::now();
        loop {
            let page = if is_skep {
                self.owner.get(PORT, "")
            } else {
                self.dockerd.http_get(PORT)
            };
            if page.out.trim() == text {
                return;
            }
            assert!(start.elapsed() < Duration::from_secs(60), "{page}");
        }
    }
}

pub(crate) fn measure(report: &mut Report) {
    let mut owner = Owner::new(1, 0);
    owner.install_plugins();
    let dockerd = owner.start_docker();
    owner.write("www/other", "");
    owner.write(
        "compose.yaml",
        &format!("services: {{web: {{{WEB}}}, db: {{{IDLE}}}}}"),
    );
    let site = Site { owner, dockerd };
    let last = (ROUNDS - 1).to_string();
    for is_skep in [true, false] {
        site.time(is_skep, "up -d", "first");
    }
    for (label, line, changes) in [
        ("up -d after a changed variable", "up -d", true),
        ("an unchanged up -d", "up -d", false),
        ("restart", "restart", false),
        ("run --rm", "run --rm -T db true", false),
    ] {
        let [ours, theirs] = [true, false].map(|is_skep| {
            let texts = (0..ROUNDS).map(|round| {
                if changes {
                    round.to_string()
                } else {
                    last.clone()
                }
            });
            median(texts.map(|text| site.time(is_skep, line, &text)).collect())
        });
        report.add_time(
            &format!("compose: {label}"),
            ours,
            Some(theirs),
            Budget::faster(2.0),
        );
    }
    measure_watch(&site, report);
    let [few, many] = [10, 100].map(|count| deploy_ticks(&site.owner, count));
    let label = "compose: up -d of 100 services, against 10";
    report.add_row(
        label,
        "CPU ticks",
        many,
        Some(few),
        Budget::AtMostTimesPeer(12.0),
    );
}

fn measure_watch(site: &Site, report: &mut Report) {
    let watch = Background::start(&mut site.owner.command("admin", "compose watch --no-up"));
    until("it watches", || {
        watch.output().contains("Watch enabled").then_some(())
    });
    let times = (0..ROUNDS).map(|round| {
        let text = format!("saved {round}");
        let start = Instant::now();
        site.owner.write("www/index.html", &text);
        site.wait_for_page(true, &text);
        start.elapsed()
    });
    let label = "compose: watch, from a saved file until it is served";
    report.add_time(
        label,
        median(times.collect()),
        None,
        Budget::AtMost(1_000.0),
    );
}

/// Returns the CPU time that the whole machine takes to deploy a new project of that many services.
fn deploy_ticks(owner: &Owner, count: usize) -> f64 {
    let busy_ticks = || -> f64 {
        let stat = fs::read_to_string("/proc/stat").expect("read /proc/stat");
        // The first three numbers are the user, nice and system times of all cores.
        let times = stat.split_whitespace().skip(1).take(3);
        times
            .map(|ticks| ticks.parse::<f64>().expect("a number"))
            .sum()
    };
    let services: String = (0..count)
        .map(|number| format!("  s{number}: {{{IDLE}}}\n"))
        .collect();
    owner.write("many.yaml", &format!("name: many\nservices:\n{services}"));
    let before = busy_ticks();
    owner.skep("compose -f many.yaml up -d").ok();
    let ticks = busy_ticks() - before;
    owner.skep("compose -f many.yaml down").ok();
    ticks
}
