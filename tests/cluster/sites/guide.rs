//! Follows the three guides on sites. The soak time and the poll interval are seconds here, and one
//! site's clock is in 1970.

use crate::fleet::tutorial::DOWNLOADS;
use skep_tests::manual::{Reader, follow};
use skep_tests::sites::{Channel, SERVER};
use skep_tests::{CmdOutput, Node, dir_contains, sample, until, within};
use std::time::Duration;

const SITES: [&str; 3] = ["berlin", "paris", "rome"];

struct Operator<'a> {
    channel: &'a Channel,
    boards: Vec<Node>,
}

impl Reader for Operator<'_> {
    fn reach_section(&mut self, heading: &str) {
        if heading == "Let colleagues, CI and cron in" {
            make_card_image(self.channel);
            self.boards
                .extend(SITES.map(|site| switch_on(self.channel, site)));
            for site in SITES {
                self.channel.wait_for(site, &["idle"]);
            }
        }
    }

    fn see_block(&mut self, language: &str, code: &str) {
        match language {
            "csv" => {
                self.channel.write("shops/sites.csv", code);
                for site in SITES {
                    self.channel
                        .write(&format!("shops/{site}.txt"), &format!("token of {site}"));
                }
            }
            "yaml" => self.channel.write("compose.yaml", code),
            // `Channel` and the tests of repairs run these.
            other => assert!(["nginx", "sh", "text", "ini"].contains(&other), "{other}"),
        }
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.channel.path(name)
    }

    fn type_in(&mut self, line: &str, expected: &str) -> CmdOutput {
        let from = format!(
            "sites release --from docker-archive:{}",
            sample("busybox").display()
        );
        let typed = format!("exec 2>&1; {line}")
            .replace("sites init", "sites init --poll 2s")
            .replace("files.example", SERVER)
            .replace("--soak 1h", "--soak 3s")
            .replace("sites release", &from);
        if !line.contains("sites step") && !line.contains("sites ls") {
            return self.channel.sh(&typed);
        }
        within(Duration::from_secs(300), line, || {
            std::thread::sleep(Duration::from_secs(1));
            let output = self.channel.sh(&typed);
            let is_settled = !output.out.contains("waiting") && !output.out.contains("deploying");
            (output.code == 0 && is_settled && output.out.contains(expected)).then_some(output)
        })
    }

    fn as_on_the_page(&self, output: &str) -> String {
        let home = self.channel.path("");
        let output = output.replace(home.to_string_lossy().trim_end_matches('/'), "~");
        let output = output.replace(&sample("busybox").display().to_string(), "busybox.tar");
        let mut output = output
            .replace(SERVER, "files.example")
            .replace("for 3s", "for 1h0m0s")
            .replace("every 2 s", "every 900 s");
        for board in &self.boards {
            output = output.replace(&board.host(), "unix:///run/skep/skep.sock");
            output = output.replace(&board.data_dir().display().to_string(), "/var/lib/skep");
        }
        output
    }
}

/// Replaces `shops/card` with what the image has of it, from which the boards then start.
fn make_card_image(channel: &Channel) {
    let arch = skep_images::release::OWN_ARCHITECTURE;
    let version = env!("CARGO_PKG_VERSION");
    let made = channel.sh(&format!(
        "VERSION={version} ARCH={arch}{DOWNLOADS}
         skep card --from raspios-lite.img.xz --provision shops/card -o site.img
         rm -r shops/card; mcopy -s -i site.img@@1M ::skep shops/card"
    ));
    assert!(!made.exits(0).err.contains("join-token"), "{made}");
}

fn switch_on(channel: &Channel, site: &str) -> Node {
    let mut board = channel.flash(&channel.new_lan(), site, "founder");
    if site == "paris" {
        super::set_clock_to_1970(&mut board);
    }
    board.start_agent();
    board
}

#[test]
fn every_command_of_the_guide_does_what_it_says() {
    let channel = Channel::prepare_shared();
    let mut operator = Operator {
        channel: &channel,
        boards: Vec::new(),
    };
    for page in ["sites", "release-to-sites", "repair-a-site"] {
        follow(&format!("guides/{page}.md"), &mut operator);
    }
    let boards = operator.boards;
    for (board, (site, city)) in boards
        .iter()
        .zip(SITES.into_iter().zip(["Berlin", "Paris", "Rome"]))
    {
        until("the site serves its value", || {
            (board.http_get(80).out.trim() == format!("Hello, {city}")).then_some(())
        });
        let task = board.skep(&["ps", "-q"]);
        let token = board.skep(&["exec", task.ok(), "cat", "/run/secrets/token"]);
        assert_eq!(token.ok(), format!("token of {site}"));
        assert!(!board.card().join("site.json").exists());
    }
    for private in ["Berlin", "token of", "dG9rZW4gb2Yg"] {
        assert!(!dir_contains(&channel.path("srv"), private), "{private}");
    }
    let authorities =
        channel.sh("sha256sum shops/sites/*/founder/founder.pem | cut -c-64 | sort -u");
    assert_eq!(authorities.lines().len(), SITES.len());
    channel.sites("ls", "berlin --doctor").ok();
    until("the site has answered", || {
        channel
            .sites("ls", "berlin")
            .ok()
            .contains("$ skep service logs")
            .then_some(())
    });
    let details = channel.sh("skep sites step shops; skep sites ls colleague berlin");
    assert!(details.ok().contains("$ skep service logs"), "{details}");
    assert!(details.ok().contains("  ID  "), "{details}");
}
