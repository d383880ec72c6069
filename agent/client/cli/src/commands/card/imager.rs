//! The manifest without which Raspberry Pi Imager 2 offers no user, ssh or Wi-Fi settings for a
//! local image. Its format is `doc/json-schema/os-list-schema.json` in Imager's source.

use super::system::System;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::Serialize;
use skep_images::release::Arch;
use std::io;
use std::path::{Path, PathBuf};

const EXTENSION: &str = "rpi-imager-manifest";
const ESCAPED_IN_URL: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b':')
    .remove(b'.')
    .remove(b'-')
    .remove(b'_');

/// How a system takes Imager's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum InitFormat {
    None,
    /// `firstrun.sh`.
    Systemd,
    Cloudinit,
    CloudinitRpi,
    RpiPreseed,
}

/// The settings that Imager offers only if the system lists them.
const CAPABILITIES: [&str; 5] = ["i2c", "spi", "onewire", "serial", "passwordless_sudo"];
/// The device must list these too, and only Raspberry Pi's module for cloud-init applies them.
const INTERFACES: &[&str] = CAPABILITIES.split_at(4).0;

#[derive(Serialize)]
struct Manifest<'a> {
    imager: Imager,
    os_list: [Os<'a>; 1],
}

/// Imager's first page cannot be left without choosing a device.
#[derive(Serialize)]
struct Imager {
    devices: [Device; 1],
}

#[derive(Serialize)]
struct Device {
    name: &'static str,
    description: &'static str,
    tags: &'static [&'static str],
    matching_type: &'static str,
    default: bool,
    capabilities: &'static [&'static str],
}

#[derive(Serialize)]
struct Os<'a> {
    name: String,
    description: String,
    icon: &'static str,
    url: String,
    release_date: String,
    extract_size: u64,
    extract_sha256: &'a str,
    image_download_size: u64,
    image_download_sha256: &'a str,
    init_format: InitFormat,
    devices: &'static [&'static str],
    capabilities: &'static [&'static str],
}

/// Returns where the manifest of `image` goes.
pub(super) fn manifest_path(image: &Path) -> PathBuf {
    if image.extension().is_some_and(|ending| ending == "img") {
        image.with_extension(EXTENSION)
    } else {
        image.with_added_extension(EXTENSION)
    }
}

/// Describes an uncompressed image, whose download and extracted content are the same bytes.
pub(super) fn manifest(
    image: &Path,
    size: u64,
    sha256: &str,
    system: &System,
) -> io::Result<Vec<u8>> {
    let (boards, tags): (_, &[_]) = match system.arch {
        Arch::Arm64 => (
            "Raspberry Pi 3, Zero 2 W and later",
            &["pi3-64bit", "pi4-64bit", "pi5-64bit"],
        ),
        Arch::Armhf => (
            "Raspberry Pi 2, Zero 2 W and later",
            &["pi2-32bit", "pi3-32bit", "pi4-32bit", "pi5-32bit"],
        ),
        Arch::Amd64 => ("x86-64 machine", &["amd64"]),
    };
    let path = std::path::absolute(image)?;
    let url = skep_console::sys::url_path(&path);
    let url = percent_encode(&url, ESCAPED_IN_URL);
    let manifest = Manifest {
        imager: Imager {
            devices: [Device {
                name: boards,
                description: "The boards that this image is for",
                tags,
                matching_type: "inclusive",
                default: true,
                capabilities: INTERFACES,
            }],
        },
        os_list: [Os {
            name: path.file_name().unwrap_or_default().display().to_string(),
            description: format!("Installs skep ({}) at its first boot", system.arch),
            icon: "",
            url: format!("file://{url}"),
            release_date: super::now().date().to_string(),
            extract_size: size,
            extract_sha256: sha256,
            image_download_size: size,
            image_download_sha256: sha256,
            init_format: system.init_format,
            devices: tags,
            capabilities: match system.init_format {
                InitFormat::CloudinitRpi => &CAPABILITIES,
                InitFormat::None => &[],
                _ => &CAPABILITIES[INTERFACES.len()..],
            },
        }],
    };
    let mut json = serde_json::to_vec_pretty(&manifest)?;
    json.push(b'\n');
    Ok(json)
}
