//! The dashboard in headless Chromium, which the scripts in this directory drive.
//!
//! Invariant: the browser and its server run in a network namespace of their own.

use skep_tests::{
    Background, Cluster, Fleet, Lan, Laptop, Node, give_led, give_systemctl, reboots, root, run,
    sample, skep, tool, until, within,
};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for a script. Each step has its own, shorter one.
const RUN_TIMEOUT: Duration = Duration::from_secs(400);
/// As in `browser.js`.
const MARKUP: &str = "<img src=x onerror=window.injected=1><b>bold</b>";

/// A running script.
struct Script {
    process: Background,
}

impl Script {
    /// Starts a script of this directory on `node`. Each setting is `NAME=VALUE`.
    fn start(node: &Node, name: &str, settings: &[&str]) -> Self {
        let dir = root().join("tests/browser");
        let tools = tool("page");
        let find = "command -v chromium || { echo 'install chromium' >&2; exit 1; }";
        let chromium = run(Command::new("sh").args(["-c", find]));
        let rest = [
            format!("SKEP_PAGE_TOOLS={}", tools.display()),
            format!("SKEP_CHROMIUM={}", chromium.ok()),
            // The browser's profile is removed with the node.
            format!("HOME={}", node.dir().display()),
            format!("TMPDIR={}", node.dir().display()),
            format!("{}/node", tools.display()),
            dir.join(name).display().to_string(),
        ];
        let rest = rest.each_ref().map(String::as_str);
        Self {
            process: node.spawn(&[&["env"], settings, &rest].concat()),
        }
    }

    /// Waits until the script prints `line`. Fails with its output if it ends first.
    fn wait_for(&mut self, line: &str) {
        within(RUN_TIMEOUT, line, || {
            (self.process.has_exited() || self.process.output().contains(line)).then_some(())
        });
        assert!(
            self.process.output().contains(line),
            "the script ended before it printed '{line}'"
        );
    }

    fn finish(mut self) {
        self.wait_for("all steps passed");
        until("the browser closes", || {
            self.process.has_exited().then_some(())
        });
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        eprintln!("{}", self.process.output());
    }
}

/// Creates the machine that runs the browser. It has only a loopback interface, because Chromium
/// aborts its requests whenever an interface or an address changes.
fn desk() -> Node {
    let desk = Node::prepare(&Arc::new(Lan::new()), "desk");
    desk.run(&["ip", "link", "delete", "eth0"]).ok();
    desk
}

/// Starts `skep ui` for `host`, and returns it with its link.
fn start_ui(desk: &Node, host: &str) -> (Background, String) {
    start_ui_with(desk, &["-H", host, "ui"])
}

fn start_ui_with(desk: &Node, args: &[&str]) -> (Background, String) {
    let ui = desk.spawn(&[&[&*skep().to_string_lossy()], args].concat());
    let link = until("skep ui prints its link", || {
        let output = ui.output();
        let mut lines = output.split_inclusive('\n');
        let link = lines.find(|line| line.starts_with("http://"))?;
        link.strip_suffix('\n').map(str::to_owned)
    });
    (ui, link)
}

#[test]
fn the_page_shows_and_changes_a_real_swarm() {
    let mut cluster = Cluster::start(1, 2);
    cluster[0].load("busybox");
    cluster[1].load("busybox");
    let bound = cluster[1].dir().join("photos");
    std::fs::create_dir(&bound).expect("a directory can be made");
    let files = Fleet::prepare();
    let passphrase = files.path("backup.passphrase");
    std::fs::write(&passphrase, "a passphrase for the backup").expect("a file can be written");
    files.create_bundle("services: {web: {image: 'web:1', stop_signal: KILL}}", &[]);
    let binary = skep().display().to_string();
    let host = cluster[0].host();
    let desk = desk();
    let (_ui, link) = start_ui(&desk, &host);
    let settings = [
        format!("SKEP_LINK={link}"),
        format!("SKEP_BIN={binary}"),
        format!("SKEP_HOST={host}"),
        format!("SKEP_BUNDLE={}", files.path("shop.skep").display()),
        format!("SKEP_BOUND={}", bound.display()),
        format!("SKEP_PASSPHRASE={}", passphrase.display()),
    ];
    let settings = settings.each_ref().map(String::as_str);
    let mut script = Script::start(&desk, "cluster.js", &settings);
    script.wait_for("request: power off n2");
    cluster[2].power_off();
    script.wait_for("request: kill n0");
    cluster[0].kill_agent();
    script.finish();
}

#[test]
fn the_page_reboots_a_board_and_makes_one_blink() {
    let mut cluster = Cluster::unjoined(3);
    give_systemctl(&mut cluster[0], true);
    give_systemctl(&mut cluster[1], true);
    let led = give_led(&mut cluster[2]);
    cluster.init();
    cluster.join(1, "worker").ok();
    cluster.join(2, "worker").ok();
    let desk = desk();
    let (_ui, link) = start_ui(&desk, &cluster[0].host());
    let settings = [
        format!("SKEP_LINK={link}"),
        format!("SKEP_LED={}", led.display()),
    ];
    let settings = settings.each_ref().map(String::as_str);
    Script::start(&desk, "boards.js", &settings).finish();
    assert_eq!(reboots(&cluster[0]), 0);
    assert_eq!(reboots(&cluster[1]), 1);
}

#[test]
fn the_page_copes_with_a_large_generated_swarm() {
    let desk = desk();
    Script::start(&desk, "generated.js", &[]).finish();
}

#[test]
fn the_page_says_what_a_role_may_not_do_and_shows_the_rest() {
    let cluster = Cluster::start(1, 0);
    cluster.load("busybox");
    let create = "service create -d --name sick --restart-condition none --stop-signal KILL \
        --health-cmd false --health-interval 1s --health-retries 1 busybox tail -f /proc/version";
    cluster[0].skep(&create.split(' ').collect::<Vec<_>>()).ok();
    let file = cluster[0].dir().join("shop.yml").display().to_string();
    for variables in ["[]", "[TOKEN=hunter2]"] {
        let stack = format!(
            "services: {{idle: {{image: busybox, command: [sleep, 1d], stop_signal: KILL, \
             environment: {variables}}}}}"
        );
        std::fs::write(&file, stack).expect("a file can be written");
        let deploy = ["stack", "deploy", "--detach=true", "-c", &file, "shop"];
        cluster[0].skep(&deploy).ok();
    }
    let laptop = Laptop::new(cluster[0].lan());
    let desk = desk();
    // The desk has no network, so the laptop's proxy holds the key.
    for role in ["operator", "reader"] {
        laptop.add_key(&cluster[0], role);
        let host = format!("unix://{}.sock", laptop.path(role).display());
        let _proxy = laptop.proxy(role);
        let (_ui, link) = start_ui(&desk, &host);
        let link = format!("SKEP_LINK={link}");
        let role = format!("SKEP_ROLE={role}");
        Script::start(&desk, "roles.js", &[&link, &role]).finish();
    }
}

#[test]
fn the_page_shows_a_projects_timeline_its_newer_image_and_its_crash() {
    let cluster = Cluster::start(1, 0);
    let board = &cluster[0];
    board.load("busybox");
    let path = |name: &str| board.dir().join(name).display().to_string();
    let write = |name: &str, text: &str| {
        std::fs::write(path(name), text).expect("a file can be written");
    };
    let config = format!(
        "{{version: 0.1, storage: {{filesystem: {{rootdirectory: {}}}}}, http: {{addr: '127.0.0.1:5000'}}}}",
        path("registry")
    );
    write("registry.yml", &config);
    let _registry = board.spawn(&["docker-registry", "serve", &path("registry.yml")]);
    let push = |name: &str| {
        let from = format!("docker-archive:{}", sample(name).display());
        let to = "docker://127.0.0.1:5000/web";
        until("the registry takes the image", || {
            let copy = board.run(&["skopeo", "copy", "--dest-tls-verify=false", &from, to]);
            (copy.code == 0).then_some(())
        });
    };
    let skep_on_board = |args: &[&str]| {
        let binary = skep().display().to_string();
        board
            .run(&[&[&binary, "-H", &board.host()], args].concat())
            .ok();
    };
    let deploy = |version: u32| {
        let project = format!(
            "name: shop
services:
  web: {{image: '127.0.0.1:5000/web', stop_signal: KILL, pull_policy: every_10s, x-skep-update: notify}}
  hub:
    image: busybox
    command: [sleep, 1d]
    stop_signal: KILL
    network_mode: host
    expose: [8123]
    environment: [VERSION={version}]
  worker:
    image: busybox
    command: [sh, -c, 'until [ -e /data/crash ]; do sleep 0.2; done; seq 30; echo $$0 no database; exit 1', '{MARKUP}']
    stop_signal: KILL
    restart: always
    volumes: ['data:/data']
volumes: {{data: {{}}}}"
        );
        write("compose.yaml", &project);
        skep_on_board(&["compose", "-f", &path("compose.yaml"), "up", "-d", "--wait"]);
    };
    push("web1");
    deploy(1);
    write("passphrase", "a passphrase for the backup");
    let passphrase = path("passphrase");
    skep_on_board(&[
        "backup",
        "create",
        "--passphrase-file",
        &passphrase,
        "-o",
        &path("shop.backup"),
    ]);
    deploy(2);
    push("web2");
    skep_on_board(&[
        "run",
        "--rm",
        "-v",
        "shop_data:/data",
        "busybox",
        "touch",
        "/data/crash",
    ]);
    within(RUN_TIMEOUT, "the fleet finds the newer image", || {
        let alerts = board.skep(&["alert", "ls"]);
        alerts.out.contains("has a newer image").then_some(())
    });
    let laptop = Laptop::new(board.lan());
    let desk = desk();
    let address = format!("SKEP_ADDRESS={}", board.address());
    for role in ["reader", "admin"] {
        laptop.add_key(board, role);
        let host = format!("unix://{}.sock", laptop.path(role).display());
        let _proxy = laptop.proxy(role);
        let (_ui, link) = start_ui(&desk, &host);
        let link = format!("SKEP_LINK={link}");
        let role = format!("SKEP_ROLE={role}");
        Script::start(&desk, "project.js", &[&link, &role, &address]).finish();
    }
}

#[test]
fn the_page_shows_four_hundred_sites_with_the_worst_first() {
    use skep_model::site::{JobState, JobStatus, Report};
    let channel = skep_tests::sites::Channel::prepare();
    channel.web_bundle(1);
    let setup = "skep sites init shops --url none; (echo name; seq -f shop-%g 400) >all.csv
        skep sites add shops --from all.csv; skep sites release shops shop.1.skep --waves 10,100%";
    channel.sh(setup).ok();
    let roster = std::fs::read(channel.path("shops/roster.json")).unwrap();
    let roster: skep_site_control::Roster = serde_json::from_slice(&roster).unwrap();
    for (name, member) in &roster.sites {
        let mut report = Report {
            serial: member.serial,
            deployment: JobStatus {
                id: member.release.as_ref().map_or(0, |job| job.id),
                state: JobState::Running,
                ..JobStatus::default()
            },
            ..Report::default()
        };
        if name == "shop-377" {
            report.problem = "<img src=x onerror=window.injected=1><b>bold</b>".to_owned();
        }
        let file = skep_channel::seal_report(&roster.enrolment(name, member), report).unwrap();
        std::fs::write(channel.path("shops/public/reports").join(name), file).unwrap();
    }
    let desk = desk();
    let dir = channel.path("shops");
    let (_ui, link) = start_ui_with(&desk, &["ui", "--sites", &dir.to_string_lossy()]);
    Script::start(&desk, "sites.js", &[&format!("SKEP_LINK={link}")]).finish();
}
