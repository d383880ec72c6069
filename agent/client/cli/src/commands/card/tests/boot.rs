//! Runs the hook of a finished image against a scratch root, with a stand-in for systemd.

use super::{CMDLINE, IMAGER_WORDS, Workshop, elf, put, sh};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const CMDLINE_PATH: &str = "boot/firmware/cmdline.txt";
const UNIT_PATH: &str = "etc/systemd/system/skep-card.service";
const LINK_PATH: &str = "etc/systemd/system/multi-user.target.wants/skep-card.service";

/// Records its arguments, and keeps the tests from the machine's own systemd.
const SYSTEMCTL: &str = "#!/bin/sh\necho \"$*\" >>\"$DESTDIR/run/systemctl\"\n";

/// Stands in for a program. Copies the root to `states/N` first, and notes in `states/list` the
/// program's name. It does not sync the machine's disks.
const RECORDER: &str = r#"#!/bin/sh
PATH=${PATH#*:}
if [ -d "$DESTDIR/../states" ]; then
    cp -a "$DESTDIR" "$DESTDIR/../states/$(wc -l <"$DESTDIR/../states/list")"
    echo "${0##*/}" >>"$DESTDIR/../states/list"
fi
[ "${0##*/}" = sync ] || exec "${0##*/}" "$@"
"#;

/// A card in a board: the root file system, with the FAT partition's files in `boot/firmware`.
struct Board {
    root: PathBuf,
    stubs: PathBuf,
}

impl Board {
    fn new(shop: &Workshop) -> Self {
        shop.extract("board/boot/firmware");
        shop.put("board/etc/group", "sudo:x:27:pi\n");
        let users = "pi:x:1000:1000::/:/bin/sh\nguest:x:1001:1001::/:/bin/sh\n";
        shop.put("board/etc/passwd", users);
        shop.put("scripts/systemctl", SYSTEMCTL);
        shop.put("scripts/recorder", RECORDER);
        // Another process writes the programs: a descriptor that is open for writing in this one
        // could leak into a child of another test, and would make them fail with ETXTBSY.
        shop.sh("mkdir -p stubs board/etc/systemd/system board/proc
            install scripts/* stubs
            for name in cat cp dd ln mkdir mv rm sync tar; do ln -s recorder stubs/$name; done");
        Self {
            root: shop.path("board"),
            stubs: shop.path("stubs"),
        }
    }

    fn text(&self, name: &str) -> String {
        fs::read_to_string(self.root.join(name)).unwrap_or_default()
    }

    fn sh(&self, script: &str) -> String {
        sh(&self.root, script)
    }

    /// Runs a script of the board by its absolute path there.
    fn run(&self, script_and_arguments: &str) {
        let mut words = script_and_arguments.split(' ');
        let script = self.root.join(&words.next().unwrap()[1..]);
        let path = std::env::var("PATH").unwrap();
        let path = format!("{}:{path}:/usr/sbin", self.stubs.display());
        let mut command = Command::new("sh");
        command.arg(script).args(words);
        command.env("PATH", path).env("DESTDIR", &self.root);
        command.output().unwrap();
    }

    /// Starts what systemd would: the first `systemd.run=` command, and the unit if it is wanted.
    fn boot(&self) {
        let cmdline = self.text(CMDLINE_PATH);
        put(&self.root.join("proc/cmdline"), &cmdline);
        put(&self.root.join("run/systemctl"), "");
        let is_normal_boot = !cmdline.contains("kernel-command-line.target");
        let is_wanted = is_normal_boot && !self.text(LINK_PATH).is_empty();
        let mut words = cmdline.split_whitespace();
        if let Some(hook) = words.find_map(|word| word.strip_prefix("systemd.run=-")) {
            self.run(&hook.replace("\\x2f", "/"));
        }
        if is_wanted || self.text("run/systemctl").contains("skep-card.service") {
            let unit = self.text(UNIT_PATH);
            let mut lines = unit.lines();
            let start = lines.find_map(|line| line.strip_prefix("ExecStart=/bin/sh "));
            self.run(start.unwrap());
        }
    }

    #[track_caller]
    fn assert_installed(&self, more_words: &str) {
        let context = format!("{:?}: {}", self.root, self.text("run/skep-card.log"));
        let binary = fs::read(self.root.join("usr/local/bin/skep")).ok();
        assert_eq!(binary, Some(elf("amd64")), "{context}");
        let cmdline = self.text(CMDLINE_PATH);
        let words: Vec<&str> = cmdline.split_whitespace().collect();
        let expected = format!("{CMDLINE} cgroup_enable=memory{more_words}");
        assert_eq!(words.join(" "), expected, "{context}");
        assert_eq!(self.text(LINK_PATH), "", "{context}");
        let watchdog = self.text("etc/systemd/system.conf.d/10-skep-watchdog.conf");
        assert!(watchdog.ends_with("RuntimeWatchdogSec=1min\n"), "{context}");
        assert!(self.root.join("boot/firmware/skep/skep.toml").exists());
    }
}

fn new_board() -> (Workshop, Board) {
    let shop = Workshop::new("amd64");
    shop.build().make(|_| {}).unwrap();
    let board = Board::new(&shop);
    (shop, board)
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn the_first_boot_installs_this_program_with_all_units_and_leaves_no_hook() {
    let shop = Workshop::new("amd64");
    shop.build().make(|options| options.release = None).unwrap();
    let board = Board::new(&shop);
    let place = format!("stat -c '%i %s' {CMDLINE_PATH}");
    let place_before = board.sh(&place);

    board.boot();

    board.assert_installed("");
    assert_eq!(board.sh(&place), place_before);
    assert_eq!(board.sh("find . -name 'skep-card*' ! -path './run/*'"), "");
    let started = board.text("run/systemctl");
    assert!(started.ends_with("daemon-reload\nrestart --no-block skep.service\n"));
    assert!(board.text("etc/group").ends_with(":pi\n"));
    assert!(board.text("etc/group").contains("\ndocker:"));
    board.sh("test -L etc/systemd/system/multi-user.target.wants/skep.service");
    let cross = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../cross");
    assert_eq!(
        board.sh("cat usr/local/lib/systemd/system/* usr/local/lib/udev/rules.d/*"),
        sh(&cross, "cat *.service *.rules"),
        "SUPPORT_FILES must list every unit and rule"
    );
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn a_raspberry_pi_keeps_the_log_of_a_panic_from_its_first_boot_on() {
    let shop = Workshop::new("amd64");
    shop.put("boot/overlays/ramoops.dtbo", "overlay");
    shop.build().make(|_| {}).unwrap();
    let board = Board::new(&shop);
    let config = board.text("boot/firmware/config.txt");
    assert!(config.contains("arm_64bit=1\n") && config.ends_with("\ndtoverlay=ramoops\n"));

    board.boot();

    assert_eq!(board.text("boot/firmware/config.txt"), config);
    let settings = board.text("etc/sysctl.d/10-skep-panic.conf");
    assert!(settings.contains("kernel.panic_on_oops = 1"));
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn a_release_that_a_browser_has_unpacked_is_installed() {
    let shop = Workshop::new("amd64");
    shop.build().sh("gunzip release.tar.gz");
    let plain = Some(shop.path("release.tar"));
    shop.make(|options| options.release = plain.clone())
        .unwrap();
    let board = Board::new(&shop);
    board.boot();
    board.assert_installed("");
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn the_hook_survives_imager_customising_the_output() {
    // Imager's own clean-up, and the one that Raspberry Pi OS's imager_fixup puts in its place.
    for clean_up in [r"s| systemd.run.*||g", r"s| systemd\.[^ ]*||g"] {
        let (_shop, board) = new_board();
        let cmdline = board.text(CMDLINE_PATH).trim().to_owned() + IMAGER_WORDS;
        put(&board.root.join(CMDLINE_PATH), cmdline);
        // imager_fixup has run, and then the power was cut.
        board.sh(&format!(
            "sed -i 's|/boot/|/boot/firmware/|g' {CMDLINE_PATH}"
        ));

        board.boot();
        assert_eq!(board.text("run/systemctl"), "", "the name is not set yet");
        let imager_words = IMAGER_WORDS.replace("/boot/", "/boot/firmware/");
        assert!(board.text(CMDLINE_PATH).ends_with(&imager_words));
        board.sh(&format!("sed -i '{clean_up}' {CMDLINE_PATH}"));
        board.boot();
        board.assert_installed(" cfg80211.ieee80211_regdom=GB");
    }

    let (_shop, board) = new_board();
    let cloud_init_words = " ds=nocloud;i=rpi-imager-1766772000000";
    let cmdline = board.text(CMDLINE_PATH).trim().to_owned() + cloud_init_words;
    put(&board.root.join(CMDLINE_PATH), cmdline);
    board.boot();
    board.assert_installed(cloud_init_words);
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn a_failed_installation_is_reported_on_the_card_and_repeated() {
    let (_shop, board) = new_board();
    let archive = "boot/firmware/skep-card/release.tar.gz";
    board.sh(&format!("mv {archive} good; head -c -4 good >{archive}"));
    board.boot();
    let report = board.text("boot/firmware/skep-card/error.txt");
    assert!(report.contains("not installed") && report.contains("gzip"));
    assert!(!board.text("run/systemctl").contains("skep.service"));

    board.sh(&format!("rm {archive}"));
    board.boot();
    let report = board.text("boot/firmware/skep-card/error.txt");
    assert!(report.contains("is missing: write the card again"));

    board.sh(&format!("mv good {archive}"));
    board.boot();
    board.assert_installed("");
}

/// After a cut, each of the two file systems may have lost what was written since the last sync.
#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn a_power_cut_before_any_command_is_survived() {
    let (shop, board) = new_board();
    shop.put("states/list", "");
    board.boot();
    board.assert_installed("");
    shop.sh("mv states recorded");
    let commands = shop.sh("cat recorded/list");
    assert!(commands.lines().count() > 20, "{commands}");

    let mut synced = 0;
    for (now, command) in commands.lines().enumerate() {
        for (ext4, fat) in [(now, now), (synced, now), (now, synced)] {
            let name = format!("before-{command}-{ext4}-{fat}");
            shop.sh(&format!(
                "rm -rf {name}; cp -a recorded/{ext4} {name}
                rm -r {name}/boot; cp -a recorded/{fat}/boot {name}"
            ));
            let board = Board {
                root: shop.path(&name),
                stubs: board.stubs.clone(),
            };
            board.boot();
            board.assert_installed("");
        }
        if command == "sync" {
            synced = now;
        }
    }
}
