//! Tests that each verb of a project does what it says on a real board, also through a power cut.

use super::compose::{SLEEP, owner_of};
use skep_tests::{Background, Owner, until};

/// The keys of a service that can write to the journal.
const WRITER: &str = "image: busybox, stop_signal: KILL, volumes: ['journal:/journal']";

fn owner_with_journal(services: &str) -> Owner {
    owner_of(0, &project_with_journal(services))
}

fn project_with_journal(services: &str) -> String {
    format!(
        "volumes: {{journal: }}
services:
  reader: {{{WRITER}, restart: always, command: [sleep, 1d]}}
{services}"
    )
}

fn journal(owner: &Owner) -> Vec<String> {
    let read = until("the journal can be read", || {
        Some(owner.skep("compose exec reader cat /journal/lines")).filter(|read| read.code == 0)
    });
    read.out.lines().map(str::to_owned).collect()
}

#[test]
fn the_old_server_does_not_meet_its_migration_even_after_a_power_cut() {
    let release = |number: u32, migration: &str| {
        format!(
            "  migrate: {{{WRITER}, command: [sh, -c, 'echo step {number} >>/journal/lines; sync; {migration}']}}
  web:
    {{{WRITER}, restart: always, depends_on: {{migrate: {{condition: service_completed_successfully}}}},
     command: [sh, -c, 'while :; do echo web {number} >>/journal/lines; sleep 0.2; done']}}"
        )
    };
    let mut owner = owner_with_journal(&release(1, "true"));
    owner.skep("compose up -d").ok();
    let second = release(2, "test -e /journal/go || sleep 1d");
    owner.write("compose.yaml", &project_with_journal(&second));
    let deploy = Background::start(&mut owner.command("admin", "compose up -d"));
    until("the step runs", || {
        journal(&owner).contains(&"step 2".to_owned()).then_some(())
    });
    drop(deploy);
    owner.cluster[0].power_cycle();
    owner.cluster[0].start_agent();
    until("the board is back", || {
        (owner.skep("compose exec reader touch /journal/go").code == 0).then_some(())
    });
    owner.skep("compose up -d").ok();
    let lines = until("the new server runs", || {
        Some(journal(&owner)).filter(|lines| lines.contains(&"web 2".to_owned()))
    });
    let mut after = lines.iter().skip_while(|line| *line != "step 2");
    assert!(after.all(|line| line != "web 1"), "{lines:?}");
}

#[test]
fn only_a_command_repeats_a_service_that_is_no_server() {
    let mut owner = owner_with_journal(&format!(
        "  pay: {{{WRITER}, command: [sh, -c, 'echo paid >>/journal/lines; sync; exit 1']}}
  web: {{{WRITER}, expose: [80], command: [sh, -c, 'echo web >>/journal/lines; sync; sleep 1d']}}"
    ));
    let first = owner.skep("compose up -d");
    assert!(first.err.contains("or a reboot: pay\n"), "{first}");
    let count =
        |owner: &Owner, line: &str| journal(owner).iter().filter(|own| *own == line).count();
    until("both have run", || {
        (journal(&owner).len() == 2).then_some(())
    });
    owner.cluster[0].power_cycle();
    owner.cluster[0].start_agent();
    until("the server is back", || {
        (count(&owner, "web") == 2).then_some(())
    });
    assert_eq!(count(&owner, "paid"), 1);
    owner.skep("compose start pay");
    until("it has paid again", || {
        (count(&owner, "paid") == 2).then_some(())
    });
}

#[test]
fn stop_and_kill_give_the_time_and_the_signal_that_they_say() {
    let owner = owner_of(
        0,
        &format!(
            r#"services:
  agent: {{{SLEEP}, deploy: {{mode: global}}}}
  slow:
    image: busybox
    restart: always
    stop_grace_period: 1s
    command: [sh, -c, 'trap "sleep 3; exit 7" TERM; echo ready; sleep 1d & wait']"#
        ),
    );
    let exit_code_after = |line: &str| {
        let ready = || owner.skep("compose logs slow").out.matches("ready").count();
        let before = ready();
        owner.skep("compose up -d").ok();
        until("it has its trap", || (ready() > before).then_some(()));
        owner.skep(line).ok();
        assert_eq!(owner.skep("compose ps --services").ok(), "", "{line}");
        let code = owner.skep("inspect -f {{.State.ExitCode}} shop-slow-1");
        code.ok().to_owned()
    };
    assert_eq!(exit_code_after("compose stop -t 60"), "7");
    assert_eq!(exit_code_after("compose stop"), "137");
    assert_eq!(exit_code_after("compose kill"), "137");
    let history = owner.skep("compose history");
    assert!(history.ok().contains("kill"), "{history}");
}

#[test]
fn a_restart_delivers_an_edited_secret_and_only_a_rollback_revives_a_container() {
    let owner = owner_of(
        0,
        &format!(
            "services: {{web: {{{SLEEP}, restart: always, secrets: [key], environment: [RELEASE]}}}}
secrets: {{key: {{file: key.txt}}}}"
        ),
    );
    let deploy = |release: &str| {
        owner.write(".env", &format!("RELEASE={release}"));
        owner.skep("compose up -d --wait").ok();
        owner.skep("compose ps -q").ok().to_owned()
    };
    owner.write("key.txt", "leaked");
    let first = deploy("a");
    owner.write("key.txt", "fresh");
    owner.skep("compose restart").ok();
    assert_eq!(
        owner.skep("compose exec web cat /run/secrets/key").ok(),
        "fresh"
    );
    assert_eq!(owner.skep("compose ps -q").ok(), first);
    deploy("b");
    assert_ne!(deploy("a"), first);
}

#[test]
fn every_way_to_deploy_refuses_a_missing_external_volume() {
    let owner = owner_of(
        0,
        &format!(
            "services: {{db: {{{SLEEP}, restart: always, pull_policy: never, volumes: ['data:/data']}}}}
volumes: {{data: {{external: true, name: mispelt}}}}"
        ),
    );
    for line in [
        "compose up -d",
        "up",
        "stack deploy --compose -c compose.yaml shop",
    ] {
        owner.skep(line).fails_with("mispelt");
    }
    assert_eq!(owner.skep("volume ls -q").ok(), "");
}

#[test]
fn volumes_from_shares_the_volumes_that_only_the_container_has() {
    let owner = owner_of(
        1,
        &format!(
            "services:
  db: {{image: busybox, restart: 'no', volumes: [/data], command: [sh, -c, 'echo rows >/data/table']}}
  side: {{{SLEEP}, restart: always, volumes_from: ['db:ro']}}"
        ),
    );
    owner.skep("compose up -d").ok();
    until("the other service sees the file", || {
        (owner.skep("compose exec side cat /data/table").out.trim() == "rows").then_some(())
    });
    owner
        .skep("compose exec side touch /data/table")
        .fails_with("Read-only");
}

#[test]
fn a_deploy_with_megabytes_of_configs_is_one_revision() {
    let names = Vec::from_iter((0..12).map(|number| format!("part{number}")));
    let files = names.iter().map(|name| format!("{name}: {{file: {name}}}"));
    let owner = owner_of(
        0,
        &format!(
            "services: {{web: {{{SLEEP}, restart: always, configs: [{}]}}}}\nconfigs: {{{}}}",
            names.join(", "),
            Vec::from_iter(files).join(", ")
        ),
    );
    for name in &names {
        owner.write(name, &name.repeat(80_000));
    }
    owner
        .skep("stack deploy --compose --detach=false -c compose.yaml shop")
        .ok();
    assert_eq!(
        owner.skep("compose exec web wc -c /part11").ok(),
        "480000 /part11"
    );
    let revisions = owner.skep("stack history shop");
    assert_eq!(revisions.lines().len(), 2, "{revisions}");
}
