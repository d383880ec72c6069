//! Tests the installation of the client alone, from the archive of a node.

use super::{VERSION, board_with_packages};

/// Lists all that an installation could have made.
const LIST: &str = "find /usr/local /etc /var/lib/skep /pi ! -type d -printf '%p %s\\n' | sort";

#[test]
fn the_client_installs_without_an_agent_and_leaves_nothing_behind() {
    let board = board_with_packages();
    // The stub of `sync` writes `/synced` unless it exists, which only root could.
    let prepare = "tar -xf /skep.tar.gz -C /tmp; touch /synced; install -d -o pi /pi";
    board.sh(prepare).ok();
    let install = format!("/tmp/skep_{VERSION}_*/install");
    let as_pi = "HOME=/pi setpriv --reuid 1000 --regid 1000 --clear-groups";
    let before = board.sh(LIST);
    for (user, prefix) in [("", "/usr/local"), (as_pi, "/pi/.local")] {
        let client = format!("{user} {install} --client");
        let remove = format!("{client} --remove");
        board.sh(&remove).fails_with("no client is installed");
        // The second replaces the first.
        for _ in 0..2 {
            let output = board.sh(&client);
            let has_advice = output.ok().contains("to your PATH");
            assert_eq!(has_advice, user == as_pi, "{output}");
        }
        let version = board.sh(&format!("{user} {prefix}/bin/skep --version"));
        assert_eq!(version.ok(), format!("skep version {VERSION}"));
        let after = board.sh(LIST);
        assert!(after.ok().contains("/share/man/man1/skep.1 "), "{after}");
        let allowed = [format!("{prefix}/bin/skep "), format!("{prefix}/share/")];
        for file in after.lines() {
            let is_allowed = allowed.iter().any(|start| file.starts_with(start));
            assert!(is_allowed || before.lines().contains(&file), "{file}");
        }
        board.sh(&remove).ok();
        assert_eq!(board.sh(LIST).ok(), before.ok());
        assert_eq!(board.take_calls(), [""; 0]);
    }

    let refused = |command: String, reason| board.sh(&command).fails_with(reason);
    refused(format!("{as_pi} {install}"), "add --client");
    refused(format!("{install} --remove"), "only for the client");
    // A laptop can become a node. Its agent is then neither replaced nor removed as a client.
    let promote = format!("{install} --client; {install} --no-start");
    board.sh(&promote).ok();
    refused(format!("{install} --client"), "is a node");
    refused(format!("{install} --client --remove"), "is a node");
    board.sh("test -x /usr/local/bin/skep").ok();
}
