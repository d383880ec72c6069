//! Has `install.sh` install the chosen packages, in a unit of systemd that is apart from the agent.
//!
//! Invariant: once the file `pending` exists, every boot runs the script until it has a result. After
//! a few boots without progress, that result is a failure.

use crate::program::{one_line, run};
use crate::{failed, packages, write_synced};
use skep_base::tries::Tries;
use skep_site_control::some_of;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const SCRIPT: &str = include_str!("install.sh");
const UNIT: &str = "skep-os-install.service";
const UNIT_DIR: &str = "/etc/systemd/system";
const WANTS_DIR: &str = "/etc/systemd/system/multi-user.target.wants";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The polls between two starts of the unit, which may have been killed.
const POLLS_PER_START: u32 = 30;
/// The boots that may run `update-initramfs` for one release. Its load can reset a weak board.
const INITRAMFS_RUNS_MAX: usize = 3;

/// The directory of one installation.
pub(crate) struct Installation {
    dir: PathBuf,
}

impl Installation {
    /// `os_dir` is the directory of this crate's files.
    pub(crate) fn new(os_dir: &Path) -> Self {
        let dir = std::path::absolute(os_dir).unwrap_or_else(|_| os_dir.to_owned());
        Self {
            dir: dir.join("installation"),
        }
    }

    /// Removes what an earlier one has left, and returns the empty directory for the packages.
    pub(crate) fn create(&self) -> Result<PathBuf, String> {
        self.remove();
        write_synced(&self.dir.join("install.sh"), SCRIPT.as_bytes())?;
        let packages = self.dir.join("packages");
        fs::create_dir(&packages)
            .and_then(|()| skep_base::files::sync_dir(&self.dir))
            .map_err(failed("create", &packages))?;
        Ok(packages)
    }

    /// Stores what [`Self::run`] installs.
    pub(crate) fn plan(&self, files: &[PathBuf], changes_boot_files: bool) -> Result<(), String> {
        if changes_boot_files {
            write_synced(&self.dir.join("changes-boot-files"), b"")?;
        }
        let lines = files
            .iter()
            .map(|path| format!("packages/{}\n", crate::name_of(path)));
        write_synced(
            &self.dir.join("planned"),
            lines.collect::<String>().as_bytes(),
        )
    }

    /// Begins the installation unless it has begun, and waits for its end. `versions` are those of
    /// its packages.
    pub(crate) fn run(&self, versions: &BTreeMap<String, String>) -> Result<(), String> {
        // An earlier version may have begun the installation, with a script that never gives up.
        let script = self.dir.join("install.sh");
        if fs::read(&script).is_ok_and(|stored| stored != SCRIPT.as_bytes()) {
            write_synced(&script, SCRIPT.as_bytes())?;
        }
        let planned = self.dir.join("planned");
        if planned.exists() {
            self.write_unit()?;
            fs::rename(&planned, self.dir.join("pending"))
                .and_then(|()| skep_base::files::sync_dir(&self.dir))
                .map_err(failed("rename", &planned))?;
        }
        let mut polls = 0;
        while self.dir.join("pending").exists() {
            // A package may be restarting systemd or D-Bus, so a failure here does not end the wait.
            if polls % POLLS_PER_START == 0
                && let Err(reason) = run("systemctl", ["start", "--no-block", UNIT])
            {
                log::warn!("{UNIT} does not start: {reason}");
            }
            polls += 1;
            std::thread::sleep(POLL_INTERVAL);
        }
        let path = self.dir.join("result");
        let complaint = fs::read_to_string(&path).map_err(failed("read", &path))?;
        judge(versions, &one_line(complaint.lines()))
    }

    fn write_unit(&self) -> Result<(), String> {
        let dir = self.dir.to_string_lossy().replace('%', "%%");
        let text = format!(
            "[Unit]\nDescription=The packages of an OS release of skep\n\
             RequiresMountsFor=\"{dir}\"\nConditionPathExists={dir}/pending\n\n\
             [Service]\nType=exec\nExecStart=/bin/sh \"{dir}/install.sh\" \"{dir}\"\n"
        );
        let path = Path::new(UNIT_DIR).join(UNIT);
        write_synced(&path, text.as_bytes())?;
        let link = Path::new(WANTS_DIR).join(UNIT);
        let _ = fs::remove_file(&link);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644))
            .and_then(|()| fs::create_dir_all(WANTS_DIR))
            .and_then(|()| std::os::unix::fs::symlink(&path, &link))
            .and_then(|()| skep_base::files::sync_dir(Path::new(WANTS_DIR)))
            .map_err(failed("enable", &path))?;
        run("systemctl", ["daemon-reload"]).map(drop)
    }

    /// Does nothing while the script still needs the files.
    pub(crate) fn remove(&self) {
        if self.dir.exists() && !self.dir.join("pending").exists() {
            for dir in [WANTS_DIR, UNIT_DIR] {
                let _ = fs::remove_file(Path::new(dir).join(UNIT));
            }
            let _ = fs::remove_dir_all(&self.dir);
        }
    }

    /// Counts a run of `update-initramfs` on the disk, and refuses one that keeps resetting the board.
    pub(crate) fn count_initramfs_run(&self) -> Result<(), String> {
        let tries = Tries::new(self.dir.join("initramfs-runs"));
        let runs = tries.count();
        if runs >= INITRAMFS_RUNS_MAX {
            return Err(format!(
                "the board was reset {runs} times while it ran: check the power supply"
            ));
        }
        tries.add().map_err(|error| error.message)
    }

    /// The script creates it in place of a new initramfs.
    pub(crate) fn initramfs_flag(&self) -> PathBuf {
        self.dir.with_file_name("initramfs-due")
    }
}

/// Compares dpkg's database with what was wanted, whatever the script has concluded.
fn judge(versions: &BTreeMap<String, String>, complaint: &str) -> Result<(), String> {
    let installed = packages::installed()?;
    let mut groups = BTreeMap::<&str, Vec<&str>>::new();
    for (name, version) in versions {
        let state = match installed.get(name) {
            Some(own) if !own.is_complete => "half installed",
            Some(own) if own.version == *version => "installed, and staying",
            _ => "unchanged",
        };
        groups.entry(state).or_default().push(name);
    }
    if complaint.is_empty() && groups.keys().all(|state| state.starts_with("installed")) {
        return Ok(());
    }
    let groups = groups
        .iter()
        .map(|(state, names)| format!("{state}: {}; ", some_of(names)));
    Err(format!(
        "the installation has failed; {}{complaint}",
        groups.collect::<String>()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Boots a board until the script has a result, and returns that with the number of boots.
    /// `dpkg` stands in for that program. It has the number of the `$boot`, and may `reset`.
    fn boot_until_result(dpkg: &str) -> (u32, String) {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("pending"), "packages/demo_2_all.deb\n").unwrap();
        fs::write(dir.path().join("states"), "").unwrap();
        for boot in 1..=25 {
            let script = format!(
                "boot={boot}
                sync() {{ :; }}
                reset() {{ kill -9 $$; }}
                sleep() {{ :; }}
                flock() {{ :; }}
                lslocks() {{ echo apt-get 7 /var/lib/dpkg/lock-frontend; }}
                states() {{ cat states; }}
                alias dpkg-query=states
                timeout() {{ {dpkg}; }}
                {SCRIPT}"
            );
            let mut shell = crate::program::command("sh", ["-c", &script, "install.sh"]);
            shell.arg(dir.path()).output().unwrap();
            if !dir.path().join("pending").exists() {
                return (boot, fs::read_to_string(dir.path().join("result")).unwrap());
            }
        }
        panic!("the board resets for ever: {dpkg}");
    }

    #[test]
    fn resets_end_an_installation_only_if_they_go_on() {
        let stuck = "echo demo 2 install ok half-configured >states";
        let advancing = "echo demo$boot 2 install ok half-installed >states";
        for (dpkg, resets, expected_boots, culprit) in [
            (stuck, 0, 1, None),
            (stuck, 3, 4, None),
            (stuck, 99, 5, Some("demo")),
            (":", 99, 4, Some("demo_2_all.deb")),
            (advancing, 8, 9, None),
            (advancing, 99, 11, Some("demo10")),
        ] {
            let (boots, result) =
                boot_until_result(&format!("{dpkg}; [ $boot -gt {resets} ] || reset"));
            assert_eq!(boots, expected_boots, "{dpkg} {resets}");
            match culprit {
                Some(name) => assert!(result.contains(&format!("installed {name}:")), "{result}"),
                None => assert_eq!(result, ""),
            }
        }
    }

    #[test]
    fn a_lock_is_waited_for_and_its_holder_is_named() {
        let refusal = "{ echo dpkg: error: it was locked; false; }";
        let (_, result) = boot_until_result(&format!("[ $busy_waits -gt 5 ] || {refusal}"));
        assert_eq!(result, "");
        let (_, result) = boot_until_result(refusal);
        assert!(result.starts_with("apt-get (process 7) has"), "{result}");
    }

    #[test]
    fn a_package_that_hangs_is_named_and_gets_no_second_pass() {
        for status in [124, 143] {
            let dpkg = format!("echo Setting up demo in pass $pass; return {status}");
            let (_, result) = boot_until_result(&dpkg);
            assert!(result.ends_with("Setting up demo in pass 1"), "{result}");
        }
    }

    #[test]
    fn only_a_few_boots_renew_the_initramfs() {
        let dir = tempfile::tempdir().unwrap();
        let may_run = [(); 5].map(|()| Installation::new(dir.path()).count_initramfs_run().is_ok());
        assert_eq!(may_run, [true, true, true, false, false]);
    }
}
