//! A USB stick as the channel of a site that has no network. The stick is a loop device here.

use super::assert_serves;
use skep_tests::sites::Channel;
use skep_tests::{CmdOutput, Node, run, skep};
use std::process::Command;

struct Stick<'a> {
    channel: &'a Channel,
    device: String,
}

impl<'a> Stick<'a> {
    fn new(channel: &'a Channel) -> Self {
        let script =
            "mkdir at; touch fstab; mkfs.ext4 -q stick 60M >&2; losetup --find --show stick";
        let device = channel.sh(script).ok().to_owned();
        Self { channel, device }
    }

    /// Runs a script on the owner's computer, with the stick at `at`.
    #[track_caller]
    fn edit(&self, script: &str) {
        let device = &self.device;
        let script = format!("unshare --mount sh -ec 'mount {device} at; {script}; umount at'");
        self.channel.sh(&script).ok();
    }

    /// Does what the udev rule does.
    fn plug(&self, board: &Node) -> CmdOutput {
        self.channel.sh(&format!(
            "LIBMOUNT_FSTAB=fstab unshare --mount {} agent --run-dir {} --deploy-stick {}",
            skep().display(),
            board.run_dir().display(),
            self.device
        ))
    }

    /// Takes the current channel to a board, and brings its report home.
    fn visit(&self, board: &Node) -> CmdOutput {
        self.edit("rm -rf at/public; cp -r shops/public at");
        let plugged = self.plug(board);
        self.edit("cp -r at/public/reports shops/public");
        plugged
    }
}

impl Drop for Stick<'_> {
    fn drop(&mut self) {
        run(Command::new("losetup").args(["--detach", &self.device]));
    }
}

#[test]
fn a_stick_carries_orders_to_a_site_without_a_network_and_reports_back() {
    let channel = Channel::prepare();
    channel.sites("init", "--url none").ok();
    channel.sites("add", "farm --set CITY=Ulm").ok();
    let mut board = channel.flash(&channel.new_lan(), "farm", "founder");
    board.disconnect();
    board.drop_lease("eth0");
    board.start_agent();
    channel.web_bundle(1);
    channel.bundle("shop.2.skep", "echo out of milk; exit 3", "");
    channel.sites("release", "shop.1.skep").ok();
    let stick = Stick::new(&channel);
    // Without a bundle key, a site takes no loose bundle.
    stick.edit("cp -r shops/public old; cp shop.2.skep at");
    assert!(
        stick
            .visit(&board)
            .exits(0)
            .err
            .contains("shop.1.skep: running")
    );
    channel.wait_for("farm", &["running runs shop.1.skep"]);
    channel.sites("ls", "").ok();

    channel.sites("release", "shop.2.skep").ok();
    channel.sites("ls", "farm --doctor").ok();
    stick.visit(&board).fails_with("shop.2.skep: failed");
    channel.wait_for("farm", &["failed runs shop.1.skep", "out of milk"]);
    assert!(
        channel
            .sites("ls", "farm")
            .exits(1)
            .out
            .contains("$ skep doctor")
    );

    channel.sites("rollback", "").ok();
    channel.sites("set", "farm CITY=Kiel").ok();
    for (content, reason) in [
        ("cp -r old at/public", "is older than"),
        (
            "cp -r shops/public at; rm at/public/blobs/*",
            "has no file blobs/",
        ),
        (
            "cp -r shops/public at; truncate -s 1000 at/public/blobs/*",
            "ends early",
        ),
        ("ln -s $PWD/shops/public at", "has no file orders/farm"),
    ] {
        stick.edit(&format!("rm -rf at/public; {content}"));
        stick.plug(&board).fails_with(reason);
    }
    stick.visit(&board).exits(0);
    // A network that comes later works too.
    board.reconnect();
    board.lease("eth0");
    assert_serves(&board, "1 Kiel");
}
