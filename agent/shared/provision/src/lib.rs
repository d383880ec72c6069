//! The agent's flags, and the reading of a provisioning directory.
//!
//! Invariant: the board and the client judge a directory with this one code, so a PC refuses what a
//! board would. It therefore builds on every system that the client does.

pub mod agent_flags;
pub mod flags;
pub mod hostname;
pub mod keys;
pub mod settings;

use agent_flags::HostCheck;
use settings::Settings;
use skep_base::provision::SETTINGS_FILE;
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
    let text = read_text(&path).map_err(|e| vec![format!("{}: {e}", path.display())])?;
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

/// Reads a small text file that any editor may have saved.
pub fn read_text(path: &Path) -> io::Result<String> {
    // Opening a FIFO would block.
    let metadata = std::fs::metadata(path)?;
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        let message = format!("not a text file of at most {FILE_BYTES_MAX} bytes");
        return Err(io::Error::other(message));
    }
    skep_text_file::read_text(path)
}

/// Returns whether a file with this name counts as a bundle. macOS writes `._NAME` beside each
/// file, and FAT may hold a name in upper case.
pub fn is_bundle_name(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default();
    let extension = path.extension().unwrap_or_default();
    extension.eq_ignore_ascii_case("skep") && !name.as_encoded_bytes().starts_with(b".")
}
