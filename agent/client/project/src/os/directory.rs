//! Reads the directory of an OS release.
//!
//! Invariant: a file that would have no effect is refused, so that a misplaced one is not missed.

use super::Loaded;
use skep_console::exit::{CliResult, Exit};
use skep_console::files;
use skep_images::Digest;
use skep_images::release::ARCHIVE_BYTES_MAX;
use skep_model::ReleaseArchive;
use skep_model::os::{OsRelease, Profile};
use skep_tree::{Entry, Format, TarWriter};
use skep_uplink::keyfile::{self, Keyfile};
use std::fs::{self, File};
use std::io::{Cursor, Read as _};
use std::path::{Path, PathBuf};

pub const PACKAGES_DIR: &str = "packages";
/// The start of every Debian package.
const DEB_MAGIC: &[u8] = b"!<arch>\ndebian-binary";
const CONFIG_BYTES_MAX: u64 = 16 << 10;
/// A release for sites has `network/SITE/BOARD`.
const NETWORK_DEPTH_MAX: usize = 2;

fn about(path: &Path) -> impl Fn(String) -> Exit + '_ {
    move |reason| Exit::failure(format!("{}: {reason}", path.display()))
}

pub fn name_of(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Returns the paths in a directory, without what systems, editors and people keep beside them.
pub fn entries(dir: &Path) -> CliResult<Vec<PathBuf>> {
    let listed =
        fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = listed.map_err(|error| about(dir)(error.to_string()))?;
    paths.retain(|path| {
        let name = name_of(path).to_lowercase();
        let is_ignored = name.starts_with(['.', '#'])
            || name.starts_with("readme")
            || name.ends_with('~')
            || ["thumbs.db", "desktop.ini"].contains(&name.as_str());
        !is_ignored
    });
    paths.sort();
    Ok(paths)
}

pub fn load(dir: &Path) -> CliResult<Loaded> {
    let (release, archive) = read(dir)?;
    let packages = archive.map(|bytes| Box::new(Cursor::new(bytes)) as _);
    Ok(Loaded { release, packages })
}

/// Returns the release, and the archive of its packages.
pub fn read(dir: &Path) -> CliResult<(OsRelease, Option<Vec<u8>>)> {
    let paths = entries(dir)?;
    let mut release = OsRelease {
        name: name_of(&fs::canonicalize(dir)?),
        ..OsRelease::default()
    };
    let mut archive = None;
    for path in paths {
        match name_of(&path).as_str() {
            "network" => read_profiles(&path, &[], &mut release.profiles)?,
            PACKAGES_DIR => archive = pack(&path)?,
            "config.txt" => {
                let text = files::read_text(&path.to_string_lossy(), CONFIG_BYTES_MAX)?;
                release.config_txt = Some(text.replace("\r\n", "\n"));
            }
            name if name.ends_with(".skep") => {}
            _ => {
                return Err(about(&path)(
                    "an OS release has only network, packages and config.txt".to_owned(),
                ));
            }
        }
    }
    release.packages = archive.as_ref().map(|bytes: &Vec<u8>| ReleaseArchive {
        name: "the packages".to_owned(),
        digest: Digest::of(bytes).to_string(),
        size: bytes.len() as u64,
        ..ReleaseArchive::default()
    });
    if release.profiles.is_empty() && !release.may_reboot() {
        return Err(about(dir)(
            "it has no network/*.nmconnection, no packages/*.deb and no config.txt. A board keeps a deleted profile until another replaces it, such as one with method=auto for DHCP".to_owned(),
        ));
    }
    Ok((release, archive))
}

/// `parents` has the names of the directories between `network` and the files of `dir`.
fn read_profiles(dir: &Path, parents: &[String], profiles: &mut Vec<Profile>) -> CliResult {
    for path in entries(dir)? {
        let file_name = name_of(&path);
        if path.is_dir() && parents.len() < NETWORK_DEPTH_MAX {
            read_profiles(&path, &[parents, &[file_name]].concat(), profiles)?;
            continue;
        }
        let name = file_name.strip_suffix(".nmconnection");
        let name = name
            .ok_or_else(|| about(&path)("a profile's name ends with .nmconnection".to_owned()))?;
        let text = files::read_text(&path.to_string_lossy(), 4 * keyfile::BYTES_MAX as u64)?;
        keyfile::check_name(name)
            .and_then(|()| Keyfile::parse_written(&text))
            .map_err(about(&path))?;
        profiles.push(Profile {
            board: parents.join("/"),
            name: name.to_owned(),
            text,
        });
    }
    Ok(())
}

/// Returns `None` if there is no package. The same files give the same archive on every computer.
fn pack(dir: &Path) -> CliResult<Option<Vec<u8>>> {
    let paths = entries(dir)?;
    let mut archive = Vec::new();
    let mut tar = TarWriter::new(&mut archive, Format::Pax);
    let mut total = 0;
    for path in &paths {
        let failed = |error: std::io::Error| about(path)(error.to_string());
        let mut file = File::open(path).map_err(failed)?;
        let mut start = [0; DEB_MAGIC.len()];
        if file.read_exact(&mut start).is_err() || start != DEB_MAGIC {
            return Err(about(path)("it is no Debian package".to_owned()));
        }
        let size = file.metadata().map_err(failed)?.len();
        // Each file has its headers, and is padded.
        total += size + 2048;
        if total > ARCHIVE_BYTES_MAX {
            return Err(about(dir)(format!(
                "the packages have more than {} MiB: delete older versions, or make two releases",
                ARCHIVE_BYTES_MAX >> 20
            )));
        }
        tar.append(&Entry::file(name_of(path), size), start.chain(file))
            .map_err(failed)?;
    }
    tar.finish()?;
    Ok((!paths.is_empty()).then_some(archive))
}
