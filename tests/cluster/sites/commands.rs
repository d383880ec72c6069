//! `sites run`, and values that go in waves.

use super::assert_serves;
use skep_tests::sites::Channel;
use skep_tests::until;

#[test]
fn a_command_runs_at_most_once() {
    let channel = Channel::start_shared();
    channel.web_bundle(1);
    channel.sites("add", "berlin").ok();
    channel.sites("release", "shop.1.skep").ok();
    channel
        .sites("run", "berlin -- node ls")
        .fails_with("has never reported");
    let mut board = channel.boot("berlin");
    channel.wait_for("berlin", &["running"]);
    for (args, reason) in [
        ("rm -rf /", "unknown shorthand flag"),
        ("bash", "no command \"bash\""),
        ("node rm", "requires at least 1"),
        ("sites leave", "does not work through an order"),
        ("exec -i shop_web tee /file <<<line", "input does not reach"),
        (
            "compose -p shop exec -T web tee /file <<<line",
            "input does not reach",
        ),
        (
            "exec -i shop_web tee /file < <(sleep 5; echo line)",
            "input does not reach",
        ),
        ("volume import sales -", "input does not reach"),
        ("-H tcp://a ps", "takes no -H"),
        ("service logs -f shop_web", "never ends"),
    ] {
        channel
            .sites("run", &format!("berlin -- {args}"))
            .fails_with(reason);
    }
    assert!(
        channel
            .run_at("berlin", "node rm none")
            .contains("has failed with exit code 1")
    );
    assert!(
        channel
            .run_at("berlin", "system prune -a")
            .contains("Total reclaimed space")
    );
    let task = board.skep(&["ps", "-q"]).ok().to_owned();
    let shown = channel.run_at(
        "berlin",
        &format!("exec {task} sh -c 'seq 900000; printf \"\\033[2J\"'"),
    );
    assert!(shown.contains("  900000\n") && shown.len() < 30_000 && !shown.contains('\x1b'));

    // Each run of this makes another volume, and does not end.
    let endless = "berlin -- run -v /counted busybox sleep 9999";
    let runs = |board: &skep_tests::Node| {
        board
            .skep(&["volume", "ls", "-q", "-f", "name=^[0-9a-f]{64}$"])
            .lines()
            .len()
    };
    channel.sites("run", endless).ok();
    until("it runs", || (runs(&board) == 1).then_some(()));
    channel
        .sites("run", "berlin -- volume create withdrawn")
        .ok();
    channel.sites("run", "--withdraw berlin").ok();
    board.power_off();
    board.power_on();
    let shown = channel.run_at("berlin", "volume ls");
    assert!(shown.contains("It is not run again"), "{shown}");
    assert!(shown.contains("was withdrawn, and has not run"), "{shown}");
    assert_eq!(runs(&board), 1);
    board.skep(&["volume", "inspect", "withdrawn"]).exits(1);

    drop(board);
    channel.sites("run", endless).ok();
    let board = channel.boot("berlin");
    assert_serves(&board, "1 nowhere");
    assert!(
        channel
            .await_commands("berlin")
            .contains("for the site's earlier card")
    );
    channel.run_at("berlin", "node ls");
    assert_eq!(runs(&board), 0);
}

#[test]
fn a_command_for_a_site_that_is_off_waits_for_its_services() {
    let channel = Channel::start_shared();
    channel.bundle(
        "shop.1.skep",
        "sleep 3; echo the till is open >/state; exec sleep 9999",
        "healthcheck: {test: [CMD, cat, /state], interval: 1s, start_period: 60s}",
    );
    channel.sites("add", "berlin").ok();
    channel.sites("release", "shop.1.skep").ok();
    let mut board = channel.boot("berlin");
    channel.wait_for("berlin", &["running"]);
    board.power_off();
    channel
        .sites("run", "berlin -- compose exec web cat /state")
        .ok();
    board.power_on();
    let shown = channel.await_commands("berlin");
    assert!(shown.contains("the till is open"), "{shown}");

    channel.sites("add", "paris").ok();
    let everywhere = channel.sites("run", "--all --wait -- compose ps");
    everywhere.fails_with("site paris has never reported");
    assert!(
        everywhere
            .out
            .contains("Site berlin: the command has succeeded."),
        "{everywhere}"
    );
    channel
        .sites(
            "run",
            "berlin paris --filter name=berl --wait -- compose restart none",
        )
        .fails_with("has not succeeded at site berlin");

    let _paris = channel.boot("paris");
    channel.wait_for("paris", &["running"]);
    let both = channel.sites("run", "--all --wait -- compose exec web cat /state");
    assert_eq!(both.ok().matches("  the till is open").count(), 2, "{both}");
}

#[test]
fn a_wrong_value_stops_in_the_first_wave_and_is_undone() {
    let channel = Channel::start_shared();
    for number in 1..=2 {
        let script = format!(
            "[ $CITY != wrong ] || exit 1; echo {number} $CITY >index.html; exec httpd -f -p 8000"
        );
        channel.bundle(
            &format!("shop.{number}.skep"),
            &script,
            "ports: ['8000:8000']",
        );
    }
    channel.sites("add", "berlin --label ring=test").ok();
    channel.sites("add", "paris").ok();
    channel.sites("release", "shop.1.skep").ok();
    let boards = ["berlin", "paris"].map(|site| channel.boot(site));
    channel.step_until("in wave 1 of 1, and has succeeded at 0 of 2 sites so far: it waits until");
    channel
        .sites("release", "shop.2.skep --waves ring=test --soak 2s")
        .ok();
    channel.step_until("shop.2.skep is rolled out");

    channel.sites("set", "--all CITY=wrong").ok();
    channel.step_until("The change of CITY is halted in wave 1");
    assert_eq!(super::history(&boards[1]).matches("shop.2").count(), 1);
    channel.sites("rollback", "").ok();
    channel.wait_for("berlin", &["running runs shop.2.skep"]);
    channel.sites("ls", "").ok();
    boards
        .iter()
        .for_each(|board| assert_serves(board, "2 nowhere"));

    channel.sites("set", "--all CITY=right").ok();
    channel.step_until("The change of CITY is rolled out");
    boards
        .iter()
        .for_each(|board| assert_serves(board, "2 right"));
}
