//! The agent's flags, and the reading of a provisioning directory.
//!
//! Invariant: the board and the client judge a directory with this one code, so a PC refuses what a
//! board would. It therefore builds on every system that the client does.

pub mod agent_flags;
pub mod board_settings;
pub mod flags;
pub mod hostname;
pub mod keys;
pub mod settings;

use agent_flags::HostCheck;
use settings::Settings;
use skep_base::provision::{BACKUP_FILE, SETTINGS_FILE};
use std::ffi::OsString;
use std::io;
use std::path::Path;

/// Maximum size of a settings or key file. Real ones have about 1 kB.
pub const FILE_BYTES_MAX: u64 = 64 << 10;

/// Returns the text of `skep.toml` and its settings, or a line for each mistake.
pub fn check_settings(
    dir: &Path,
    args: &[OsString],
    on_host: HostCheck,
) -> Result<(String, Settings), Vec<String>> {
    let path = dir.join(SETTINGS_FILE);
    let text = read_text_marking(&path).map_err(|error| {
        let advice = misnamed(dir, SETTINGS_FILE).filter(|_| !path.exists());
        vec![advice.unwrap_or_else(|| format!("{}: {error}", path.display()))]
    })?;
    let (settings, mut mistakes) = settings::parse(&text);
    mistakes.extend(agent_flags::merge(args, &settings.flags, on_host).1);
    if mistakes.is_empty() {
        return Ok((text, settings));
    }
    mistakes.sort_by_key(|mistake| mistake.line);
    let lines = mistakes.iter().take(settings::MISTAKES_MAX);
    let lines = lines.map(|it| format!("{}, line {}: {}", path.display(), it.line, it.message));
    Err(lines.collect())
}

/// Names a file of `dir` that is probably the missing file `wanted`. Editors add `.txt`, which
/// Windows hides. The file is not read in its place, because a key under that name would not be
/// erased.
pub fn misnamed(dir: &Path, wanted: &str) -> Option<String> {
    let is_meant = |name: &String| {
        let name = name.to_lowercase().replace(['_', ' '], "-");
        let mut endings = ["", ".txt", ".rtf", ".text"].into_iter();
        endings.any(|ending| name.strip_suffix(ending) == Some(wanted))
    };
    let entries = std::fs::read_dir(dir).ok()?.flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let found = names.filter(is_meant).min()?;
    Some(format!(
        "{} is not read under that name: rename it to {wanted}",
        dir.join(found).display()
    ))
}

/// Names the files of `dir` that are probably a bundle or a backup, under a name that a browser or
/// an editor has extended.
pub fn misnamed_archives(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let advice = entries.filter_map(|entry| {
        let path = entry.path();
        let ending = path.extension()?.to_str()?.to_lowercase();
        let stem = path.file_stem()?;
        let is_added = ["txt", "tar", "zip", "gz", "bin"].contains(&ending.as_str());
        let is_meant = is_bundle_name(Path::new(stem)) || stem.eq_ignore_ascii_case(BACKUP_FILE);
        (is_added && is_meant && !dir.join(stem).exists()).then(|| {
            format!(
                "{} is not read under that name: unpack it if it is packed, and name it {}",
                path.display(),
                stem.display()
            )
        })
    });
    let mut advice: Vec<_> = advice.collect();
    advice.sort();
    advice
}

/// Reads a small text file that any editor may have saved.
pub fn read_text(path: &Path) -> io::Result<String> {
    check_small_file(path)?;
    skep_text_file::read_text(path)
}

/// Like [`read_text`], but undecodable bytes become U+FFFD. The settings' parser allows that only in
/// comments. A card's passphrase seals nothing, and must open what 0.5.0 sealed with the same file.
pub fn read_text_marking(path: &Path) -> io::Result<String> {
    check_small_file(path)?;
    skep_text_file::read_text_marking(path)
}

fn check_small_file(path: &Path) -> io::Result<()> {
    // Opening a FIFO would block.
    let metadata = std::fs::metadata(path)?;
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        let message = format!("not a text file of at most {FILE_BYTES_MAX} bytes");
        return Err(io::Error::other(message));
    }
    Ok(())
}

/// Returns whether a file with this name counts as a bundle. macOS writes `._NAME` beside each
/// file, and FAT may hold a name in upper case.
pub fn is_bundle_name(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default();
    let extension = path.extension().unwrap_or_default();
    extension.eq_ignore_ascii_case("skep") && !name.as_encoded_bytes().starts_with(b".")
}
