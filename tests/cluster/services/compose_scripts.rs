//! Runs the verbs of `skep compose` that scripts use, whose streams, signals and exit codes only a real
//! process shows.

use skep_tests::{Background, Owner, run, until};
use std::process::Command;

/// `web` never starts, because the step before it does not end.
const PROJECT: &str = "services:
  tests:
    image: busybox
    command: [sh, -c, 'echo passed; echo broken >&2; exit 3']
  step:
    image: busybox
    command: [sh, -c, 'echo migrating; exec sleep 1d']
    stop_signal: KILL
  web:
    image: busybox
    depends_on: {step: {condition: service_completed_successfully}}";

#[test]
fn an_attached_up_and_followed_logs_end_as_scripts_expect() {
    let owner = Owner::new(1, 0);
    owner.cluster.load("busybox");
    owner.write("compose.yaml", PROJECT);

    let tested = owner.skep("compose up --no-log-prefix --exit-code-from tests tests");
    assert_eq!(
        tested.exits(3).out.trim(),
        "passed\ntests-1 exited with code 3"
    );
    assert!(tested.err.contains("broken\n"), "{tested}");

    let mut up = Background::start(&mut owner.command("admin", "compose up step web"));
    until("up shows the step's log", || {
        up.output().contains("| migrating").then_some(())
    });
    let mut logs = Background::start(&mut owner.command("admin", "compose logs -f step"));
    until("logs follows it", || {
        logs.output().contains("| migrating").then_some(())
    });
    run(Command::new("kill").args(["-TERM", &up.pid().to_string()])).ok();
    until("both have ended", || {
        (up.has_exited() && logs.has_exited()).then_some(())
    });
    assert_eq!(owner.skep("compose ps -q").ok(), "");
    assert_eq!(logs.output().matches("migrating").count(), 1);
}

#[test]
fn a_one_off_fails_with_the_first_of_the_steps_before_it() {
    let owner = Owner::new(1, 0);
    owner.cluster.load("busybox");
    owner.write(
        "compose.yaml",
        "services:
  first: {image: busybox, command: 'false'}
  second: {image: busybox, command: 'true', depends_on: {first: {condition: service_completed_successfully}}}
  third: {image: busybox, command: 'true', depends_on: {second: {condition: service_completed_successfully}}}",
    );
    for _ in 0..2 {
        let refused = owner.skep("compose run --rm third");
        refused.fails_with("the command has not run: service");
        assert!(refused.err.contains("_first: "), "{refused}");
    }
}
