//! A board that runs PostgreSQL with Docker Compose moves to skep.
//!
//! The cluster test `apps::from_docker` goes on to three boards. On one emulated core, the unoptimised
//! binary copies too slowly for that.

use skep_tests::{GUEST_TIMEOUT, Guest, Packages, System, sample, within};
use std::fs;

const PROJECT: &str = "services:
  db:
    image: postgres:sample
    restart: unless-stopped
    environment: [PGPASSWORD=sesame]
    volumes: ['db:/var/lib/postgresql/data']
    secrets: [password]
  web:
    image: busybox
    restart: unless-stopped
    command: [httpd, -f, -h, /site]
    stop_signal: KILL
    ports: ['8080:80']
    volumes: ['./site:/site']
secrets: {password: {file: ./password}}
volumes: {db: {}}
";
const PSQL: &str = "psql -h 127.0.0.1 -U postgres -tAc";

/// Runs a statement in the database through `compose`, once that answers.
#[track_caller]
fn sql(guest: &Guest, compose: &str, statement: &str) -> String {
    let line = format!("cd shop && {compose} exec -T db {PSQL} '{statement}'");
    within(GUEST_TIMEOUT, statement, || {
        let output = guest.ssh(&line);
        (output.code == 0).then(|| output.out.trim().to_owned())
    })
}

#[track_caller]
fn wait_for_page(guest: &Guest) {
    within(GUEST_TIMEOUT, "the LAN gets the page", || {
        (guest.http_get(8080).out.trim() == "open").then_some(())
    });
}

fn start_with_compose() -> Guest {
    let guest = Guest::start_system(System::Docker);
    for image in ["postgres", "busybox"] {
        guest.put_file(&sample(image), "image.tar");
        guest.ssh("docker load -i image.tar && rm image.tar").ok();
    }
    let file = guest.files().join("compose.yaml");
    fs::write(&file, PROJECT).unwrap();
    guest
        .ssh("mkdir -p shop/site && echo sesame >shop/password && echo open >shop/site/index.html")
        .ok();
    guest.put_file(&file, "shop/compose.yaml");
    guest.ssh("cd shop && docker compose up -d").ok();
    sql(&guest, "docker compose", "create table sales as select 1");
    wait_for_page(&guest);
    guest
}

#[test]
fn three_commands_move_a_database_that_survives_a_reboot() {
    let mut guest = start_with_compose();
    guest.put_file(&Packages::build(&guest.files()).deb, "/var/tmp/skep.deb");

    guest.ssh("sudo apt-get install -y /var/tmp/skep.deb").ok();
    guest.ssh("cd shop && docker compose down").ok();
    let moved = guest.ssh("cd shop && skep compose up -d");
    moved.ok();
    assert!(moved.err.contains(":8080"), "{moved}");
    sql(&guest, "skep compose", "insert into sales values (2)");
    wait_for_page(&guest);
    guest.ssh("docker volume inspect shop_db").ok();

    guest.reboot();
    wait_for_page(&guest);
    assert_eq!(sql(&guest, "skep compose", "table sales"), "1\n2");
    assert_eq!(guest.ssh("docker ps -q").ok(), "");
    let over_ssh = guest.skep(&["compose", "ls"]);
    assert!(over_ssh.ok().contains("shop"), "{over_ssh}");
}
