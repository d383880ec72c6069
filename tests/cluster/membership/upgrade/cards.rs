//! `skep card` takes an archive of 0.5.0 for every kind of card.

use crate::fleet::checks::ARMHF_SYSTEM;
use skep_tests::{CmdOutput, Fleet, run_with_timeout, sample, skep, skep_released};
use std::fs;
use std::process::Command;
use std::time::Duration;

/// Limit for packing and unpacking an unoptimised binary.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The image's FAT partition is tiny, so this follows when the archive was accepted.
const ACCEPTED: &str = "its FAT partition is too small";
/// Makes a provisioning directory of each kind.
const PREPARE: &str = r#"
    "$0" fleet init fleet; cp -r fleet/founder fleet/member .
    cp -r member bip; echo 'bip = "172.30.0.1/24"' >>bip/skep.toml
    cp -r founder keyless; sed -i /^admin-key/d keyless/skep.toml
    cp -r member rescue; cp "$BACKUP" rescue/swarm.backup; echo open sesame >rescue/backup-passphrase
    "$0" sites init shops --url none; cp -r shops/card site
    cp -r keyless compose
    printf 'x-skep-compose: true\nservices: {web: {image: "web:1"}}\n' >compose.yaml
    "$0" bundle create compose.yaml -o compose/shop.skep --from "$FROM""#;
const DIRECTORIES: [&str; 7] = [
    "member", "keyless", "founder", "bip", "rescue", "compose", "site",
];

fn sh(dir: &Fleet, script: &str) -> CmdOutput {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).arg(skep());
    shell.env("SKEP_CONFIG", dir.path("config"));
    shell.env("BACKUP", skep_compat::path("format1/swarm.backup"));
    let image = format!("docker-archive:{}", sample("web1").display());
    run_with_timeout(TIMEOUT, shell.env("FROM", image).current_dir(dir.path("")))
}

#[test]
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn the_released_binary_prints_its_listed_version() {
    let list = fs::read_to_string(skep_compat::path("released/commits.txt")).unwrap();
    let released = skep_compat::parse_commits(&list).pop().unwrap();
    let output = run_with_timeout(TIMEOUT, Command::new(skep_released()).arg("--version"));
    assert_eq!(output.ok(), format!("skep version {}", released.printed));
}

#[test]
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn any_card_gets_0_5_0_or_the_current_binary() {
    let dir = Fleet::prepare();
    let system = ARMHF_SYSTEM.replace("\nmke2fs", "\ncp /bin/sh root/usr/bin/sh\nmke2fs");
    sh(&dir, &format!("{system}{PREPARE}")).ok();
    for binary in [skep_released(), skep()] {
        // The archive's name says nothing about its version.
        let pack = "touch top/install; tar -I 'gzip -1' -cf archive.tar.gz top";
        let binary = binary.display();
        sh(&dir, &format!("install -D {binary} top/bin/skep; {pack}")).ok();
        for name in DIRECTORIES {
            let flags = "--from system.img --release archive.tar.gz -o card.img";
            let output = sh(&dir, &format!("$0 card {flags} --provision {name}"));
            assert!(!output.err.contains("names no version"), "{output}");
            output.fails_with(ACCEPTED);
        }
    }
}
