//! Layers and images of random files, which can be neither compressed nor shared.

use crate::paths::sample;
use crate::program::run;
use std::path::{Path, PathBuf};
use std::process::Command;

const TAR_SCRIPT: &str = r#"mkdir -p "$0.d/noise"
head -c $(($1 * $2)) /dev/urandom | split -a 5 -b "$2" - "$0.d/noise/"
tar -cf "$0" -C "$0.d" noise
rm -r "$0.d""#;

const IMAGE_SCRIPT: &str = r#"cd "$0"
tar -xf "$1"
id=sha256:$(sha256sum noise.tar | cut -c-64)
jq --arg id "$id" '.rootfs.diff_ids += [$id] | del(.history)' "$(jq -r '.[0].Config' manifest.json)" >noise.json
jq '[{Config: "noise.json", RepoTags: ["noise:1"], Layers: (.[0].Layers + ["noise.tar"])}]' manifest.json >new
mv new manifest.json
tar -chf "$0.tar" manifest.json noise.json $(jq -r '.[0].Layers[]' manifest.json)
rm -r "$0""#;

/// Writes a tar with `files` files of `bytes` bytes each, in the directory `noise`.
///
/// # Panics
/// If it cannot be written.
pub fn noise_tar(path: &Path, files: u64, bytes: u64) {
    let numbers = [files, bytes].map(|number| number.to_string());
    run(Command::new("sh")
        .args(["-ec", TAR_SCRIPT])
        .arg(path)
        .args(numbers))
    .ok();
}

/// Writes an archive of `noise:1` into `dir`: busybox, and such a tar as an uncompressed layer.
///
/// # Panics
/// If it cannot be written.
pub fn noise_image(dir: &Path, files: u64, bytes: u64) -> PathBuf {
    let work = dir.join("noise-image");
    noise_tar(&work.join("noise.tar"), files, bytes);
    run(Command::new("sh")
        .args(["-ec", IMAGE_SCRIPT])
        .args([&work, &sample("busybox")]))
    .ok();
    work.with_extension("tar")
}
