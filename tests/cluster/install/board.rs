//! A scratch root file system for installers to run in.
//!
//! Its `/usr` is an overlay on this machine's, and all else is its own. systemd is a stub that
//! records its calls. The agent that answers is that of an ordinary test node.

use skep_tests::{CmdOutput, Node, copy_executable, run_with_timeout, write_script};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Limit for a script, which may copy or compress an unoptimised binary several times.
pub(super) const TIMEOUT: Duration = Duration::from_secs(300);
pub(super) const WANTS: &str = "/etc/systemd/system/multi-user.target.wants";

/// Creates the simulated board's files in the current directory. Overlayfs whiteouts hide some of
/// the host's programs.
const CREATE: &str = r#"set -eu
mkdir -p local/bin upper/bin upper/sbin work host root
for program in docker skep systemctl udevadm journalctl sudo sync; do mknod upper/bin/$program c 0 0; done
mknod upper/sbin/policy-rc.d c 0 0
cd root
mkdir -p usr dev proc tmp etc/systemd/system run/systemd/system run/skep boot/firmware \
    var/lib/skep var/lib/dpkg/info var/lib/dpkg/updates
for dir in bin sbin lib lib64; do ln -s usr/$dir $dir; done
touch dev/null
printf 'root:x:0:0::/:/bin/sh\npi:x:1000:1000::/:/bin/sh\n' >etc/passwd
printf 'root:x:0:\npi:x:1000:\n' >etc/group
echo 'console=tty1 rootwait' >boot/firmware/cmdline.txt
printf '%s\n' /. /lib /usr /usr/bin /usr/share >var/lib/dpkg/info/base.list
printf '%s\n' 'Package: base' 'Status: install ok installed' 'Version: 1' 'Architecture: all' \
    'Maintainer: none' 'Provides: init-system-helpers (= 1.65), passwd' 'Description: base' >var/lib/dpkg/status
"#;

/// Runs the command `$1` on the board, as the user `$LOGIN` if that is set.
const ENTER: &str = r#"cd "${0%/*}"
exec unshare --mount --net --uts --pid --fork sh -euc '
mount -t overlay -o lowerdir=/usr,upperdir=upper,workdir=work overlay root/usr
mount --bind local root/usr/local
mount --bind "$1" root/run/skep
mount --bind /dev/null root/dev/null
mount -t proc proc root/proc
exec env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin LOGIN="${LOGIN:-}" chroot root sh -ec "$0"
' "$1" "$(cat run-dir)""#;

const STUBS: [(&str, &str); 6] = [
    (
        "upper/sbin/systemctl",
        r#"for unit; do :; done
        case $* in
        *is-enabled*) [ -L /etc/systemd/system/multi-user.target.wants/$unit ] && echo enabled ;;
        *is-active*) grep -q restart /calls ;;
        *) echo "$*" | sed 's/--quiet //; s/--system //' >>/calls ;;
        esac"#,
    ),
    ("upper/sbin/udevadm", r#"echo "udevadm $*" >>/calls"#),
    // The first call lists the inodes that a power cut would have left whole.
    (
        "upper/sbin/sync",
        r"[ -e /synced ] || find /usr/local -printf '%i %f\n' >/synced",
    ),
    (
        "upper/sbin/id",
        r#"case $LOGIN$1 in pi-u) echo 1000 ;; pi-un) echo pi ;; *) exec /usr/bin/id "$@" ;; esac"#,
    ),
    (
        "upper/sbin/sudo",
        r#"if [ "$1" = -n ]; then echo 'sudo: a password is required' >&2; exit 1; fi
        [ -e /run/sudo ] || { [ -t 0 ] && read -r word && [ "$word" = raspberry ] && touch /run/sudo; } || exit
        LOGIN= exec "$@""#,
    ),
    (
        "host/ssh",
        r#"while [ "${1#-}" != "$1" ]; do options="$options $1"; shift; done
        case $options in *\ -n*) exec </dev/null ;; *\ -t*) ;; *) [ ! -t 0 ] || exec </dev/null ;; esac
        case $1 in pi@*) export LOGIN=pi ;; esac
        exec "${0%/*}/../enter" "$2""#,
    ),
];

pub(super) struct Board {
    node: Node,
}

impl Board {
    pub(super) fn new() -> Self {
        let board = Self {
            node: Node::start("board"),
        };
        fs::create_dir(board.dir()).unwrap();
        let mut create = Command::new("sh");
        create.args(["-c", CREATE]).current_dir(board.dir());
        run_with_timeout(TIMEOUT, &mut create).ok();
        let run_dir = board.node.run_dir().display().to_string();
        fs::write(board.dir().join("run-dir"), run_dir).unwrap();
        for (path, script) in STUBS.into_iter().chain([("enter", ENTER)]) {
            write_script(&board.dir().join(path), script);
        }
        board
    }

    pub(super) fn dir(&self) -> PathBuf {
        self.node.dir().join("board")
    }

    /// Returns this machine's path for a file of the board outside `/usr`.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.dir().join("root").join(path.trim_start_matches('/'))
    }

    /// Runs shell commands on the board as root, and stops at the first failure.
    #[track_caller]
    pub(super) fn sh(&self, script: &str) -> CmdOutput {
        run_with_timeout(TIMEOUT, Command::new(self.dir().join("enter")).arg(script))
    }

    /// Returns a command on this machine for which `ssh` leads to the board.
    pub(super) fn with_ssh(&self, program: impl AsRef<Path>) -> Command {
        let stubs = self.dir().join("host");
        let others = std::env::var("PATH").unwrap();
        let mut command = Command::new(program.as_ref());
        command.env("PATH", format!("{}:{others}", stubs.display()));
        command
    }

    /// Returns what systemd and udev were told since the last call.
    pub(super) fn take_calls(&self) -> Vec<String> {
        let calls = fs::read_to_string(self.path("calls")).unwrap_or_default();
        fs::write(self.path("calls"), "").unwrap();
        let mut calls: Vec<_> = calls.lines().map(str::to_owned).collect();
        // Some versions of deb-systemd-helper reload too.
        calls.dedup();
        calls
    }

    /// Installs `binary` as `cross/install` of the released commit did.
    pub(super) fn install_as_released(&self, binary: &Path) {
        copy_executable(binary, &self.dir().join("local/bin/skep"));
        let unit = include_str!("../../compat/released/skep.service");
        fs::write(self.path("etc/systemd/system/skep.service"), unit).unwrap();
        let links = format!(
            "ln -s skep /usr/local/bin/docker; mkdir {WANTS}
             ln -s /etc/systemd/system/skep.service {WANTS}"
        );
        self.sh(&links).ok();
    }
}

/// Writes the ELF header of a program for 32-bit ARM, and no program.
pub(super) fn write_armv7_header(path: &Path) {
    let header = b"\x7fELF\x01\x01\x01\0\0\0\0\0\0\0\0\0\x02\0\x28\0";
    fs::write(path, header).unwrap();
}
