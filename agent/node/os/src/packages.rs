//! Stores a release's packages, chooses those that this board installs, and has apt simulate that.
//!
//! Invariants: nothing here changes the system. A package goes only forward, and none is removed.

use crate::program::{command, one_line, run};
use crate::{failed, name_of, paths_in};
use skep_site_control::some_of;
use skep_tree::{Kind, TarReader};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

/// The room that an installation leaves to the agent and the tasks, in bytes.
const SPARE_BYTES: u64 = 64 << 20;
const BOOT_PARTITION: &str = "/boot/firmware";
/// The starts of the names of packages that a board needs to boot or for its radio. A package with
/// files in `/boot` is one too.
const BOOT_PACKAGES: [&str; 9] = [
    "linux-image",
    "linux-headers",
    "linux-kbuild",
    "linux-base-",
    "raspberrypi-kernel",
    "raspberrypi-bootloader",
    "raspi-firmware",
    "u-boot",
    "firmware-",
];

struct Package {
    path: PathBuf,
    name: String,
    version: String,
    architecture: String,
    /// The room that its files need, and the part of that in `/boot`.
    bytes: u64,
    boot_bytes: u64,
}

/// What dpkg knows of a package.
pub(crate) struct Installed {
    pub(crate) version: String,
    /// It is configured, and no trigger of it is pending.
    pub(crate) is_complete: bool,
    /// One of its scripts has failed, or dpkg has not unpacked all of it.
    is_broken: bool,
    is_on_hold: bool,
}

/// What a board does with a release's packages.
#[derive(Default)]
pub(crate) struct Choice {
    /// The files to install, in apt's order.
    pub(crate) files: Vec<PathBuf>,
    /// Their versions, by their names.
    pub(crate) versions: BTreeMap<String, String>,
    pub(crate) notes: Vec<String>,
}

/// Refuses to store `bytes` below `dir` if that would fill its file system.
pub(crate) fn check_room(dir: &Path, bytes: u64, spare_bytes: u64) -> Result<(), String> {
    let space = rustix::fs::statvfs(dir).map_err(|errno| failed("measure", dir)(errno.into()))?;
    let free = space.f_bavail.saturating_mul(space.f_frsize);
    let needed = bytes.saturating_add(spare_bytes);
    if free >= needed {
        return Ok(());
    }
    Err(format!(
        "the packages need {} MB on {}, which has {} MB free: free some space, as with \"skep system prune\"",
        needed.div_ceil(1_000_000),
        dir.display(),
        free / 1_000_000
    ))
}

/// The archive and its files are on the card at the same time.
pub(crate) fn check_room_for_archive(dir: &Path, size: u64) -> Result<(), String> {
    check_room(dir, size.saturating_mul(2), SPARE_BYTES)
}

/// Writes the archive's files into the empty directory `dir`, so that they outlast a power cut.
pub(crate) fn unpack(archive: impl Read, dir: &Path) -> Result<(), String> {
    let mut tar = TarReader::new(archive);
    let damaged = |error| format!("the archive of the packages is damaged: {error}");
    while let Some(mut member) = tar.next_member().map_err(damaged)? {
        if member.entry.kind != Kind::File {
            continue;
        }
        // The name goes into a list with one name in each line, and must not lead out of `dir`.
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "+-._~%".contains(letter);
        let name = name_of(&member.entry.os_path()).replace(|letter| !is_plain(letter), "_");
        let path = dir.join(name).with_extension("deb");
        let written = File::create(&path).and_then(|mut file| {
            io::copy(&mut member.body, &mut file)?;
            file.sync_data()
        });
        written.map_err(failed("write", &path))?;
    }
    skep_base::files::sync_dir(dir).map_err(failed("sync", dir))
}

impl Package {
    fn read(path: PathBuf) -> Result<Self, String> {
        let format = "--showformat=${Package} ${Version} ${Architecture}";
        let fields = run(
            "dpkg-deb",
            ["--show".as_ref(), format.as_ref(), path.as_os_str()],
        );
        let fields = fields.map_err(|reason| not_a_package(&path, &reason))?;
        let [name, version, architecture] = fields.split(' ').collect::<Vec<_>>()[..] else {
            return Err(not_a_package(&path, "it lacks a name or a version"));
        };
        Ok(Self {
            path,
            name: name.to_owned(),
            version: version.to_owned(),
            architecture: architecture.to_owned(),
            bytes: 0,
            boot_bytes: 0,
        })
    }

    /// Adds up the sizes of its files. That decompresses all of it, and so finds one that is cut short.
    fn measure(&mut self) -> Result<(), String> {
        let listing = run("dpkg-deb", ["--contents".as_ref(), self.path.as_os_str()]);
        for line in listing
            .map_err(|reason| not_a_package(&self.path, &reason))?
            .lines()
        {
            if let [_, _, size, _, _, path, ..] = line.split_whitespace().collect::<Vec<_>>()[..] {
                let bytes = size
                    .parse::<u64>()
                    .unwrap_or(0)
                    .max(1)
                    .next_multiple_of(4096);
                self.bytes = self.bytes.saturating_add(bytes);
                // base-files has the directory, and nothing in it.
                if path.starts_with("./boot/") && !line.starts_with('d') {
                    self.boot_bytes = self.boot_bytes.saturating_add(bytes);
                }
            }
        }
        Ok(())
    }

    /// Returns the key of [`installed`].
    fn key(&self) -> String {
        key_of(&self.name, &self.architecture)
    }

    fn is_for_boot(&self) -> bool {
        self.boot_bytes > 0
            || BOOT_PACKAGES
                .iter()
                .any(|start| self.name.starts_with(start))
    }
}

fn not_a_package(path: &Path, reason: &str) -> String {
    let reason = reason.replace(&*path.to_string_lossy(), "it");
    format!(
        "packages/{} is no whole Debian package: {reason}",
        name_of(path)
    )
}

/// A package may change between `all` and the board's architecture, so only another one is named.
fn key_of(name: &str, architecture: &str) -> String {
    if ["all", skep_images::release::OWN_ARCHITECTURE].contains(&architecture) {
        name.to_owned()
    } else {
        format!("{name}:{architecture}")
    }
}

pub(crate) fn installed() -> Result<BTreeMap<String, Installed>, String> {
    let format = "--showformat=${Package} ${Architecture} ${Version} ${Status}\\n";
    let mut all = BTreeMap::new();
    for line in run("dpkg-query", ["--show", format])?.lines() {
        if let [name, architecture, version, want, flag, status] =
            line.split(' ').collect::<Vec<_>>()[..]
            && !["not-installed", "config-files"].contains(&status)
        {
            let package = Installed {
                version: version.to_owned(),
                is_complete: flag == "ok" && status == "installed",
                is_broken: status.starts_with("half-"),
                is_on_hold: want == "hold",
            };
            all.insert(key_of(name, architecture), package);
        }
    }
    Ok(all)
}

fn is_newer(version: &str, other: &str) -> bool {
    version != other && run("dpkg", ["--compare-versions", version, "gt", other]).is_ok()
}

/// Returns the newest version of each package in `dir` that is for this board.
fn newest(dir: &Path, installed: &BTreeMap<String, Installed>) -> Result<Vec<Package>, String> {
    let native = run("dpkg", ["--print-architecture"])?;
    let further = run("dpkg", ["--print-foreign-architectures"])?;
    let architectures: Vec<_> = native
        .lines()
        .chain(further.lines())
        .chain(["all"])
        .collect();
    let mut newest = BTreeMap::<String, Package>::new();
    let mut foreign = Vec::new();
    for path in paths_in(dir) {
        let package = Package::read(path)?;
        if !architectures.contains(&package.architecture.as_str()) {
            foreign.push(package);
        } else if newest
            .get(&package.key())
            .is_none_or(|other| is_newer(&package.version, &other.version))
        {
            newest.insert(package.key(), package);
        }
    }
    // A mixed fleet's release has builds for the other boards too. One is a mistake only if it
    // stands in for a build that this board lacks.
    let has_own_builds = newest.values().any(|package| package.architecture != "all");
    let is_mistake = |other: &&Package| {
        newest.values().all(|own| own.name != other.name)
            && (!has_own_builds || installed.contains_key(&other.name))
    };
    if let Some(other) = foreign.iter().find(is_mistake) {
        return Err(format!(
            "packages/{} is for {}, and this board is {}: add the package for both, as with \"skep os fetch\"",
            name_of(&other.path),
            other.architecture,
            native.trim()
        ));
    }
    Ok(newest.into_values().collect())
}

/// Chooses among the packages in `dir`, and refuses what could not be installed.
pub(crate) fn choose(dir: &Path, changes_boot_files: bool) -> Result<Choice, String> {
    let installed = installed()?;
    let mut chosen = Vec::new();
    let mut left_out = BTreeMap::<&str, Vec<String>>::new();
    for mut package in newest(dir, &installed)? {
        let present = installed.get(&package.key());
        if present.is_some_and(|own| own.version == package.version && own.is_complete) {
            continue;
        }
        package.measure()?;
        let reason = if present.is_some_and(|own| is_newer(&own.version, &package.version)) {
            "the board has a newer version"
        } else if present.is_some_and(|own| own.is_on_hold) {
            "apt-mark holds it"
        } else if package.name == "skep" {
            "\"skep swarm upgrade\" updates skep"
        } else if package.name.starts_with("rpi-eeprom") {
            "skep never updates the EEPROM"
        } else if package.is_for_boot() && !changes_boot_files {
            "boot files change only with --no-fallback"
        } else {
            chosen.push(package);
            continue;
        };
        left_out.entry(reason).or_default().push(package.name);
    }
    refuse_broken(&installed, &chosen)?;
    let notes = left_out.iter().map(|(reason, names)| {
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        format!("{} not installed: {reason}", some_of(&names))
    });
    let notes: Vec<_> = notes.collect();
    if !chosen.is_empty() {
        check_room_for(&chosen)?;
        let order =
            simulate(&chosen).map_err(|reason| [&[reason], &notes[..]].concat().join("; "))?;
        chosen.sort_by_key(|package| order.iter().position(|name| *name == package.name));
    }
    Ok(Choice {
        versions: chosen
            .iter()
            .map(|package| (package.key(), package.version.clone()))
            .collect(),
        files: chosen.into_iter().map(|package| package.path).collect(),
        notes,
    })
}

/// dpkg would fail on a broken package again, and only after it has installed the others.
fn refuse_broken(
    installed: &BTreeMap<String, Installed>,
    chosen: &[Package],
) -> Result<(), String> {
    for (name, _) in installed.iter().filter(|(_, package)| package.is_broken) {
        if chosen.iter().all(|package| package.key() != *name) {
            return Err(format!(
                "an earlier installation has left {name} half installed: add it, or a corrected version, to \
                 the release. Only if the board does not need it, run \"skep node shell BOARD dpkg --remove {name}\""
            ));
        }
    }
    Ok(())
}

fn check_room_for(chosen: &[Package]) -> Result<(), String> {
    // dpkg removes a package's old files only after it has written the new ones.
    let bytes = chosen
        .iter()
        .map(|package| package.bytes)
        .fold(0, u64::saturating_add);
    check_room(Path::new("/usr"), bytes, SPARE_BYTES)?;
    let boot_bytes = chosen
        .iter()
        .map(|package| package.boot_bytes)
        .fold(0, u64::saturating_add);
    if boot_bytes > 0 && fs::exists(BOOT_PARTITION).unwrap_or(false) {
        check_room(Path::new(BOOT_PARTITION), boot_bytes, 0)?;
    }
    Ok(())
}

/// Returns the packages' names in the order in which apt would unpack them.
fn simulate(chosen: &[Package]) -> Result<Vec<String>, String> {
    let mut apt = command(
        "apt-get",
        ["--simulate", "--no-remove", "--no-install-recommends"],
    );
    // Without its sources, apt takes nothing that the other boards would not get too.
    for option in [
        "Etc::SourceList=/dev/null",
        "Etc::SourceParts=/nonexistent",
        "Cache::pkgcache=",
        "Cache::srcpkgcache=",
    ] {
        apt.arg("-o").arg(format!("Dir::{option}"));
    }
    apt.arg("install")
        .args(chosen.iter().map(|package| &package.path));
    let output = apt
        .output()
        .map_err(|error| format!("the board cannot run apt-get: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout);
    if output.status.success() {
        let steps = text.lines().filter_map(|line| line.strip_prefix("Inst "));
        let names = steps.filter_map(|step| step.split([' ', ':']).next());
        return Ok(names.map(str::to_owned).collect());
    }
    let is_heading =
        |line: &&str| line.contains("unmet dependencies") || line.contains("will be REMOVED");
    let complaint = String::from_utf8_lossy(&output.stderr);
    let details = text.lines().skip_while(|line| !is_heading(line));
    let errors = complaint.lines().filter(|line| line.starts_with("E:"));
    Err(format!(
        "apt refuses the packages, so add what is missing, or delete what is outdated: {}",
        one_line(details.chain(errors))
    ))
}
