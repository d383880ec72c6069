//! The PC refuses what a board would, and reads text files however they were saved.

use super::first_boot::{PUBLIC_KEY, SECRET_KEY};
use super::*;
use skep_tests::{CmdOutput, Fleet, Lan, run, sample, skep};
use std::process::Command;
use std::sync::Arc;

const STACK: &str =
    "services: {web: {image: 'web:1', secrets: [a]}}\nsecrets: {a: {file: stack.yml}}\n";
/// Checks the directory `dir`. If it is good, the next complaint is `NO_SYSTEM`.
const CARD: &str = "skep card --from system.img --provision dir -o card.img";
const NO_SYSTEM: &str = "system.img: No such file";

/// Builds the least that passes for a 32-bit Raspberry Pi OS.
pub(crate) const ARMHF_SYSTEM: &str = r"
mkdir -p root/etc root/usr/bin root/usr/lib/systemd/system-generators
ln -s usr/bin usr/lib root
: >root/usr/lib/systemd/system-generators/systemd-run-generator
printf '\177ELF\1\1%12s\50\0%17s\4%26s' '' '' '' >root/usr/bin/sh
echo /dev/a /boot/firmware vfat defaults 0 2 >root/etc/fstab
echo rootwait >cmdline.txt
truncate -s 10M system.img
printf '2048,8192,c\n10240,8192,L\n' | sfdisk -q system.img
mkfs.vfat -C fat 4096
mcopy -i fat cmdline.txt ::
dd if=fat of=system.img bs=1M seek=1 conv=notrunc
mke2fs -qF -t ext4 -d root -E offset=5242880,nodiscard system.img 4096k";

/// Runs a script on the PC. `$FROM` is a source of `web:1`.
fn sh(fleet: &Fleet, script: &str) -> CmdOutput {
    let script = format!("skep() {{ \"$0\" \"$@\"; }}; {script}");
    let mut command = Command::new("sh");
    command.args(["-ec", &script]).arg(skep());
    command.env("SKEP_CONFIG", fleet.path("config"));
    command
        .env("DOCKER_CONFIG", fleet.path("."))
        .env_remove("SKEP_HOST");
    command.env(
        "DOCKER_HOST",
        format!("unix://{}", fleet.path("no-agent").display()),
    );
    command.env(
        "FROM",
        format!("docker-archive:{}", sample("web1").display()),
    );
    run(command.current_dir(fleet.path(".")))
}

fn signed_fleet() -> Fleet {
    let fleet = Fleet::prepare();
    for (name, text) in [
        ("key", SECRET_KEY),
        ("key.pub", PUBLIC_KEY),
        ("pass", "\u{feff}Küche\r\n"),
    ] {
        fs::write(fleet.path(name), text).unwrap();
    }
    fleet.create_bundle(
        STACK,
        &["--sign=key", "--with-secrets", "--passphrase-file=pass"],
    );
    fleet
        .init(&[
            "--bundle=shop.skep",
            "--bundle-key=key.pub",
            "--passphrase-file=pass",
        ])
        .ok();
    fleet
}

#[test]
fn card_refuses_what_the_board_would() {
    let fleet = signed_fleet();
    sh(&fleet, "skep fleet init other").ok();
    let card = |edit: &str| {
        sh(
            &fleet,
            &format!("rm -rf dir; cp -r founder dir; cd dir; {edit}; cd ..; {CARD}"),
        )
    };
    for (edit, expected) in [
        ("echo junk >._shop.skep", NO_SYSTEM),
        ("echo hostname = till >skep.toml", "skep.toml, line 1: "),
        (
            "sed -i 's/#json-logs/json-log/' skep.toml",
            "unknown key in [agent]",
        ),
        (
            "sed -i 's/#json-logs.*/bip = 1/' skep.toml",
            "prefix length",
        ),
        ("truncate -s 40 join-token", "join-token: "),
        ("mv join-token join-token.txt", "rename it to join-token"),
        ("rm join-token", "has no file join-token"),
        ("mv shop.skep shop.skep.tar", "name it shop.skep"),
        (": >swarm.backup.txt", "name it swarm.backup"),
        ("cp ../other/founder/founder.pem .", "another fleet"),
        ("echo Kueche >bundle-passphrase", "wrong passphrase"),
        ("rm bundle-passphrase", "its secrets are encrypted"),
        (
            "skep bundle create ../stack.yml -o shop.skep --from $FROM",
            "not signed",
        ),
        ("truncate -s 100k shop.skep", "shop.skep"),
        ("mv shop.skep 'shop (1).skep'", "shop (1).skep: "),
        (": >swarm.backup", "would found a new swarm"),
        ("mv founder.pem swarm.backup", "backup-passphrase"),
        (
            "mv founder.pem swarm.backup; echo a >backup-passphrase",
            "is not a file of",
        ),
    ] {
        let refused = card(edit);
        refused.fails_with(expected);
        assert_eq!(
            refused.err.contains(NO_SYSTEM),
            expected == NO_SYSTEM,
            "{refused}"
        );
    }
    sh(&fleet, ARMHF_SYSTEM).ok();
    card(":").fails_with("create the bundle with --platform linux/arm/v7");
    // A mounted file fits every platform, and is no reason to accept the bundle.
    let with_file = "sed -i /^bundle-keys/d skep.toml; echo text >../page
        echo \"services: {web: {image: 'web:1', volumes: ['./page:/page:ro']}}\" >../mounts.yml
        skep bundle create ../mounts.yml -o shop.skep --from $FROM";
    let refused = card(with_file);
    // The card fails anyway, for its stand-in system, so the last line shows what refused it.
    let last = refused.fails().lines().last().unwrap();
    assert!(
        last.contains("--platform linux/arm/v7") && !last.starts_with("WARNING"),
        "{refused}"
    );
    assert!(!fleet.path("card.img").exists());
}

#[test]
fn every_text_file_is_read_as_windows_saves_it() {
    let fleet = signed_fleet();
    let node = Node::start("n0");
    node.load("web1");
    node.skep(&["swarm", "init"]).ok();
    let write = r#"cp -r founder dir; echo Küche >pass; printf 'A=Küche\nB=1\n' >env
        echo {} >config.json; echo '{"defaultAction": "SCMP_ACT_ALLOW"}' >seccomp
        sed '/END CERT/q' dir/founder.pem >ca.pem; sed '1,/END CERT/d' dir/founder.pem >ca.key"#;
    sh(&fleet, write).ok();
    let card = format!("{CARD} 2>&1 || :");
    let create = "skep inspect -f '<{{.Config.Labels.A}}>{{json .Config.Env}}' \
        $(skep create --env-file env --label-file env --security-opt seccomp=seccomp web:1)";
    let table = [
        (
            "stack.yml key",
            "skep bundle create stack.yml -o b.skep --from $FROM --sign key",
            "",
        ),
        (
            "key.pub",
            "skep bundle verify --key key.pub b.skep",
            "signed by",
        ),
        (
            "pass",
            "skep fleet init $(mktemp -dp .) --bundle shop.skep --passphrase-file pass",
            "",
        ),
        (
            "dir/skep.toml dir/join-token dir/founder.pem dir/bundle-passphrase",
            &card,
            NO_SYSTEM,
        ),
        ("env seccomp", create, "<Küche>[\"A=Küche\",\"B=1\""),
        (
            "admin.access",
            "skep access import admin.access --name f$$",
            "",
        ),
        ("config.json", "skep logout registry.invalid", ""),
        (
            "ca.pem ca.key",
            "skep swarm ca --rotate -q --ca-cert ca.pem --ca-key ca.key",
            "",
        ),
    ];
    let encodings: [fn(&str) -> Vec<u8>; 3] = [
        |text| text.into(),
        |text| text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    ];
    for (files, command, expected) in table {
        let paths = files.split(' ').map(|name| fleet.path(name));
        let files: Vec<_> = paths
            .map(|path| (fs::read_to_string(&path).unwrap(), path))
            .collect();
        for encode in encodings {
            for (text, path) in &files {
                fs::write(
                    path,
                    encode(&format!("\u{feff}{}", text.replace('\n', "\r\n"))),
                )
                .unwrap();
            }
            let output = sh(&fleet, &format!("DOCKER_HOST={}; {command}", node.host()));
            assert!(output.ok().contains(expected), "{output}");
        }
    }
}

#[test]
fn a_signing_key_that_needs_more_memory_says_so() {
    let fleet = Fleet::prepare();
    fs::write(fleet.path("stack.yml"), STACK).unwrap();
    // The header of an encrypted key, with the limits of `minisign -G`.
    let limits = [1_u64 << 25, 1 << 30].map(u64::to_le_bytes).concat();
    fs::write(
        fleet.path("raw"),
        [&b"EdScB2"[..], &[0; 32], &limits, &[0; 104]].concat(),
    )
    .unwrap();
    let sign = "base64 -w0 raw >key; ulimit -d 524288
        echo word | skep bundle create stack.yml -o b.skep --from $FROM --sign key";
    sh(&fleet, sign)
        .exits(1)
        .fails_with("needs 1024 MiB of memory");
}

#[test]
fn init_refuses_the_stacks_that_a_new_swarm_would() {
    let fleet = Fleet::prepare();
    let stack = |keys, rest| format!("services: {{a: {{image: 'web:1', {keys}}}}}\n{rest}");
    fleet.create_bundle(&stack("ports: ['80:80']", ""), &["--uncompressed"]);
    fs::rename(fleet.path("shop.skep"), fleet.path("edge.skep")).unwrap();
    let init = |keys, rest| {
        fleet.create_bundle(&stack(keys, rest), &["--uncompressed"]);
        fleet.init(&["--bundle=shop.skep", "--bundle=edge.skep"])
    };
    for (keys, rest, error) in [
        (
            "secrets: [s]",
            "secrets: {s: {external: true}}",
            "secret not found",
        ),
        (
            "configs: [c]",
            "configs: {c: {external: true}}",
            "config not found",
        ),
        (
            "networks: [lan]",
            "networks: {lan: {external: true}}",
            "network \"lan\" is declared as external",
        ),
        ("ports: ['80:81']", "", "already in use"),
    ] {
        init(keys, rest).fails_with(error);
    }
    init(
        "networks: [edge_default]",
        "networks: {edge_default: {external: true}}",
    )
    .ok();
}

/// The unit tests of `card` run the first boot's installation, so any program will do as the release.
#[test]
fn a_board_with_a_members_card_image_joins_by_itself() {
    let fleet = Fleet::prepare();
    fleet.init(&[]).ok();
    let script = format!(
        "{ARMHF_SYSTEM}
         mkdir -p release/bin; cp root/usr/bin/sh release/bin/skep; touch release/install
         tar -czf skep.tar.gz release
         skep card --from system.img --provision member --release skep.tar.gz -o member.img
         rm -r member; mcopy -s -i member.img@@1M ::skep member"
    );
    sh(&fleet, &script).ok();
    let lan = Arc::new(Lan::new());
    let [mut founder, mut member] = ["founder", "member"].map(|role| fleet.flash(&lan, role));
    founder.boot();
    member.boot();
    assert!(wait_for_nodes(&founder, 2).contains(&info(&member, "{{.Name}}")));
    wait("the token is gone from the card", || {
        card_files(&member) == ["skep.toml"]
    });
}
