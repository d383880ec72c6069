//! Reads the archives of a release of skep, for an upgrade.

use skep_console::exit::CliResult;
use skep_images::release;
use skep_model::{ReleaseArchive, UpgradeSpec};
use skep_units::text::decode;
use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::path::Path;

/// Maximum size of `SHA256SUMS` or its signature that is read, in bytes. The leader allows less.
const CHECKSUMS_BYTES_MAX: u64 = 64 << 10;

/// How a node tries the new agent. `None` stands for the default.
#[derive(Clone, Copy, Default)]
pub struct Trial {
    pub timeout_seconds: Option<u32>,
    pub monitor_seconds: Option<u32>,
}

/// Reads the archives, and the checksums and the signature beside the first.
pub fn read_spec(paths: &[String], trial: Trial) -> CliResult<UpgradeSpec> {
    let first = Path::new(paths.first().map_or("", String::as_str));
    let defaults = UpgradeSpec::default();
    let signature_path = first.with_file_name("SHA256SUMS.minisig");
    let signature = text_of(&signature_path, &read_optional(&signature_path)?)?;
    let checksums_path = first.with_file_name("SHA256SUMS");
    let checksums = read_optional(&checksums_path)?;
    // A signature covers the bytes. Without one they may be made plain, for nodes that read no other
    // encoding or case.
    let checksums = match str::from_utf8(&checksums) {
        Ok(text) if !signature.is_empty() => text.to_owned(),
        _ => text_of(&checksums_path, &checksums)?.to_lowercase(),
    };
    let mut spec = UpgradeSpec {
        archives: Vec::new(),
        checksums,
        signature,
        timeout_seconds: trial.timeout_seconds.unwrap_or(defaults.timeout_seconds),
        monitor_seconds: trial.monitor_seconds.unwrap_or(defaults.monitor_seconds),
    };
    for path in paths {
        let file = File::open(path).map_err(|error| format!("{path}: {error}"))?;
        let contents = release::extract_binary(BufReader::new(file), &mut io::sink())
            .and_then(|contents| {
                release::verify(&contents.archive, &spec.checksums, "", &[]).map(|()| contents)
            })
            .map_err(|error| format!("{path}: {error}"))?;
        spec.archives.push(ReleaseArchive {
            name: path.rsplit('/').next().unwrap_or(path).to_owned(),
            architecture: contents.architecture.to_string(),
            digest: contents.archive.to_string(),
            size: contents.size,
        });
    }
    Ok(spec)
}

fn text_of(path: &Path, bytes: &[u8]) -> Result<String, String> {
    decode(bytes).map_err(|error| format!("{}: {error}", path.display()))
}

/// Returns a file's content, or nothing if it does not exist.
fn read_optional(path: &Path) -> CliResult<Vec<u8>> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|file| file.take(CHECKSUMS_BYTES_MAX).read_to_end(&mut bytes)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(format!("{}: {error}", path.display()).into())
        }
        _ => Ok(bytes),
    }
}
