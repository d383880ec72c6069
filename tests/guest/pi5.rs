//! The tutorial's application and `cross/acceptance` on an emulated Raspberry Pi 5, with the binary that boards get.

use skep_tests::{
    Background, CmdOutput, Dockerd, Fleet, GUEST_TIMEOUT, Guest, Packages, System, dist, root,
    run_with_timeout, sample_for, skep, within,
};
use std::fs;
use std::process::Command;
use std::time::Duration;

/// A free address of the guest's LAN, in place of the tutorial's.
const ADDRESS: &str = "10.77.0.50";

/// How long `cross/acceptance` may take.
const HALF_AN_HOUR: Duration = Duration::from_secs(1800);

/// The owner's computer, on the board's LAN.
struct Computer {
    home: Fleet,
}

impl Computer {
    fn new() -> Self {
        Self {
            home: Fleet::prepare(),
        }
    }

    fn command(&self, board: &Guest, script: &str) -> Command {
        let script = format!("skep() {{ \"$SKEP\" \"$@\"; }}; {script}");
        let mut shell = board.lan().command(&["sh", "-ec", &script]);
        shell.env("SKEP", skep()).current_dir(self.home.path("."));
        shell.env("SKEP_CONFIG", self.home.path("config"));
        shell.env("DOCKER_CONFIG", self.home.path("docker"));
        shell.env_remove("DOCKER_HOST");
        shell
    }

    #[track_caller]
    fn shell(&self, board: &Guest, script: &str) -> CmdOutput {
        let output = run_with_timeout(GUEST_TIMEOUT, &mut self.command(board, script));
        eprintln!("{output}");
        output
    }

    /// Writes a founder's card, boots the board from it, and waits until it leads.
    fn found_fleet(&self, board: &mut Guest) {
        let release = Packages::of(&dist("aarch64"), &board.files()).archive;
        let card = format!(
            "skep fleet init shop; skep card --from {} --release {} --provision shop/founder -o {}",
            System::Pi5.image().display(),
            release.display(),
            board.disk().display()
        );
        self.shell(board, &card).ok();
        board.power_on();
        let status = self.shell(board, "skep status --wait 9m");
        assert!(status.ok().contains("leader"), "{status}");
    }

    /// Saves the tutorial's two files.
    fn write_application(&self) {
        let page = fs::read_to_string(root().join("docs/start/three-boards.md")).unwrap();
        fs::create_dir(self.home.path("app")).unwrap();
        for (language, name) in [("python", "app/shop.py"), ("yaml", "app/compose.yaml")] {
            let (_, rest) = page.split_once(&format!("```{language}\n")).unwrap();
            let (text, _) = rest.split_once("```").unwrap();
            fs::write(self.home.path(name), text.replace("192.168.1.50", ADDRESS)).unwrap();
        }
    }
}

/// Returns the number of the visitor that the shop greets.
fn visit(board: &Guest) -> u32 {
    let url = format!("http://{ADDRESS}/");
    within(GUEST_TIMEOUT, "the shop answers", || {
        std::thread::sleep(Duration::from_secs(1));
        let page = board.lan().get(&url).out;
        page.trim().strip_prefix("Hello, visitor ")?.parse().ok()
    })
}

#[test]
fn the_tutorial_runs_on_a_pi_5_and_survives_a_power_cut() {
    let [mut board] = Guest::without_disks_of(System::Pi5);
    let computer = Computer::new();
    let python = sample_for("python", "arm64");
    // The computer's Docker has pulled the image.
    let dockerd = Dockerd::start();
    dockerd
        .docker(&["load", "-i", &python.to_string_lossy()])
        .ok();
    dockerd
        .docker(&["tag", "python:sample", "python:3-slim"])
        .ok();
    computer.write_application();
    computer.found_fleet(&mut board);
    let up = format!(
        "cd app; DOCKER_HOST={} skep compose up -d --wait",
        dockerd.host()
    );
    computer.shell(&board, &up).ok();
    let before = visit(&board);
    // The deploy prints only a URL that answers, and the emulated Python starts too slowly for that.
    let status = computer.shell(&board, "skep status");
    assert!(
        status.out.contains(&format!("http://{ADDRESS}")),
        "{status}"
    );
    let probe = "import os; os.sync(); print(os.uname().machine, os.sysconf('SC_PAGESIZE'))";
    let machine = computer.shell(
        &board,
        &format!("skep exec shop_web python3 -c \"{probe}\""),
    );
    assert_eq!(machine.ok(), "aarch64 16384");

    board.cut_power();
    board.power_on();
    assert!(visit(&board) > before, "the visits were lost");

    let crash =
        "skep service create -d --name crash --restart-delay 0s python:3-slim python3 -S -c 1/0";
    computer
        .shell(&board, &format!("skep status --wait 5m; {crash}"))
        .ok();
    let loops = within(GUEST_TIMEOUT, "the crash loop is listed", || {
        std::thread::sleep(Duration::from_secs(5));
        let conditions = computer
            .shell(&board, "skep alert ls --format '{{.Kind}} {{.Remedy}}'")
            .out;
        conditions
            .lines()
            .find(|line| line.starts_with("CrashLoop"))
            .map(str::to_owned)
    });
    assert!(
        loops.contains("16 KiB pages") && loops.contains("kernel8.img"),
        "{loops}"
    );
}

#[test]
fn the_acceptance_script_passes_on_a_pi_5_with_a_reboot() {
    let [mut board] = Guest::without_disks_of(System::Pi5);
    let computer = Computer::new();
    let busybox = sample_for("busybox", "arm64");
    computer.found_fleet(&mut board);

    let script = format!(
        "{} --reboot --image-archive {}",
        root().join("cross/acceptance").display(),
        busybox.display()
    );
    let mut run = Background::start(&mut computer.command(&board, &script));
    let mut reboots = 0;
    within(HALF_AN_HOUR, "the script ends", || {
        if board.is_off() {
            reboots += 1;
            board.power_on();
        }
        run.has_exited().then_some(())
    });
    let report = run.output();
    println!("{report}");
    // The overlay and the volume's move need a second board.
    assert!(report.contains("\n6 ok, 0 failed, 2 skipped"), "{report}");
    assert!(report.contains("(aarch64, "), "{report}");
    assert_eq!(reboots, 1);
    let left = computer.shell(&board, "skep ps -aq; skep images -q; skep volume ls -q");
    assert_eq!(left.ok(), "");
}
