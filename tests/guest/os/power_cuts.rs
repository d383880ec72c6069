//! Cuts the power during the installation of real packages. The guest prepares it. For speed, the
//! cuts happen in a chroot on the guest's disk, and the guest boots every tenth result.

use super::Board;
use skep_tests::{GUEST_TIMEOUT, System, run_with_timeout};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const CUTS: u32 = 100;
const CUTS_PER_BOOT: u32 = 10;
const PACKAGES: &str = "libc6 libssl3 zlib1g network-manager";
const DIR: &str = "/var/lib/skep/os/installation";

/// Packs the installed `$PACKAGES` again with higher versions, as a tar archive on its output.
const REPACK: &str = r#"mkdir -p /tmp/repack/out; cd /tmp/repack
for name in $PACKAGES; do
    mkdir -p $name/DEBIAN
    dpkg -L $name | while read -r path; do [ ! -e "$path" ] || [ -d "$path" -a -L "$path" ] || echo "${path#/}"; done |
        tar -c -C / --no-recursion -T - | tar -x -C $name
    for file in $(dpkg-query --control-path $name); do cp $file $name/DEBIAN/${file##*.}; done
    dpkg -s $name | sed -e '/^Status:/d; /^Conffiles:/d; /^ \//d; s/^Version: .*/&+1/' >$name/DEBIAN/control
    dpkg-deb -Znone -b $name out/$name.deb >&2
done
tar -c -C out ."#;
/// Ends the file system's writes without a flush of its journal: `EXT4_IOC_SHUTDOWN`.
const CUT: &str = r#"inside perl -e 'open(my $root, "<", "/") or die; my $flags = pack("L", 2); ioctl($root, 0x8004587d, $flags) or die $!'"#;

/// Runs a script with the disk's root at `/mnt`, in namespaces whose processes end with it.
/// `inside` runs a program of that disk.
fn on_disk(disk: &Path, script: &str) -> String {
    let setup = "mount -o loop,offset=$((139264 * 512)) \"$0\" /mnt; mount -t proc none /mnt/proc; mount -t tmpfs none /mnt/run
        mount -t tmpfs none /mnt/dev; mknod -m 666 /mnt/dev/null c 1 3; mknod -m 666 /mnt/dev/urandom c 1 9
        inside() { chroot /mnt /usr/bin/env PATH=/usr/sbin:/usr/bin \"$@\"; }";
    let mut command = Command::new("unshare");
    command.args([
        "--mount", "--pid", "--net", "--uts", "--ipc", "--fork", "sh", "-ec",
    ]);
    command.arg(format!("{setup}\n{script}")).arg(disk);
    run_with_timeout(GUEST_TIMEOUT, &mut command)
        .ok()
        .to_owned()
}

fn copy(from: &Path, to: &Path) {
    run_with_timeout(
        GUEST_TIMEOUT,
        Command::new("cp").arg("--sparse=always").args([from, to]),
    )
    .ok();
}

#[test]
fn an_installation_finishes_after_each_of_a_hundred_cuts() {
    let mut board = Board::alone(System::Bookworm);
    board.laptop.write(
        "repack",
        &format!("set -e; PACKAGES='{PACKAGES}'\n{REPACK}"),
    );
    board.sh("set -o pipefail; mkdir -p os/packages; skep node shell self sh <repack | tar -x -C os/packages").ok();
    board
        .root("cd /etc/dpkg/dpkg.cfg.d; echo 'pre-invoke=touch /begun; sleep 9999' >hang")
        .ok();
    board.sh("skep os apply -d os").ok();
    board.wait_until(
        "dpkg has started",
        "test -e /begun; systemctl disable skep; sync",
    );
    board.guest.cut_power();
    let disk = board.guest.disk();
    let prepared = board.guest.files().join("prepared.img");
    on_disk(
        &disk,
        "rm /mnt/etc/dpkg/dpkg.cfg.d/hang; printf '#!/bin/sh\nexit 101' >/mnt/usr/sbin/policy-rc.d; chmod +x /mnt/usr/sbin/policy-rc.d",
    );
    copy(&disk, &prepared);

    let install = format!("inside sh {DIR}/install.sh {DIR} >&2");
    let check = format!(
        "cat {DIR}/result; dpkg --audit; dpkg --verify {PACKAGES} | grep ^..5 | grep -v ' c /'; \
         dpkg-query -W {PACKAGES} | grep -v +1$; NetworkManager --version >/dev/null && echo intact"
    );
    let began = Instant::now();
    on_disk(&disk, &install);
    let mut duration = began.elapsed();
    let mut unfinished = 0;
    for cut in 0..CUTS {
        copy(&prepared, &disk);
        let delay = (duration * (cut + 1) / (CUTS + CUTS / 10)).as_secs_f64();
        on_disk(&disk, &format!("{install} & sleep {delay:.3}; {CUT}"));
        let damage = on_disk(&disk, "inside dpkg --audit || true");
        // The machine may have been busier during the measurement, and the later cuts would then miss.
        if on_disk(&disk, &format!("find /mnt{DIR} -name pending")).is_empty() {
            duration = Duration::from_secs_f64(delay);
        }
        unfinished += u32::from(!damage.is_empty());
        println!("cut {cut} after {delay:.2} s; unfinished so far: {unfinished}");
        let verdict = if cut % CUTS_PER_BOOT == CUTS_PER_BOOT / 2 {
            on_disk(&disk, "rm /mnt/usr/sbin/policy-rc.d");
            board.guest.power_on();
            board.guest.wait_for_ssh();
            // Each login costs the guest seconds, which dpkg needs.
            board
                .root(&format!("while test -e {DIR}/pending; do sleep 2; done"))
                .ok();
            let verdict = board.root(&format!("set +e; {check}")).ok().to_owned();
            board.guest.cut_power();
            verdict
        } else {
            on_disk(
                &disk,
                &format!("[ ! -e /mnt{DIR}/pending ] || {install}; inside sh -c \"{check}\""),
            )
        };
        assert_eq!(verdict, "intact", "after cut {cut}");
    }
    assert!(
        unfinished >= CUTS / 4,
        "only {unfinished} cuts have met dpkg at work"
    );
}
