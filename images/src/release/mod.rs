//! Reads skep's own release archives, and checks them against `SHA256SUMS` and its signature.

mod arch;
mod version;

pub use arch::{Arch, ELF_HEAD_BYTES};

use crate::bundle::{PublicKey, Signature};
use crate::compression::decompress;
use crate::error::{Error, Result};
use crate::oci::digest::{Digest, HashingReader};
use skep_tree::{Kind, Member, TarReader};
use skep_units::Version;
use std::io::{self, Read, Write};
use std::path::Path;
use version::VersionFinder;

/// Maximum size of an archive, packed or unpacked, in bytes. It leaves room for a debug build.
pub const ARCHIVE_BYTES_MAX: u64 = 512 << 20;
/// The binary's path below the archive's top directory.
const BINARY_PATH: &str = "bin/skep";
/// The install script's path below it.
const INSTALLER_PATH: &str = "install";

/// The architecture of this binary, as release archives name it.
pub const OWN_ARCHITECTURE: &str = match () {
    () if cfg!(target_arch = "aarch64") => "arm64",
    () if cfg!(target_arch = "arm") => "armhf",
    () if cfg!(target_arch = "x86_64") => "amd64",
    () => std::env::consts::ARCH,
};

/// What [`extract_binary`] found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contents {
    /// The digest of the whole archive.
    pub archive: Digest,
    /// The size of the whole archive, in bytes.
    pub size: u64,
    pub binary: Digest,
    /// From the binary's ELF header.
    pub architecture: Arch,
    /// From the binary's content. A custom build may name none.
    pub version: Option<Version>,
    pub has_installer: bool,
}

/// Copies the binary of a release archive to `to`.
///
/// # Errors
/// Fails if this is no release archive, if its version is below the floor, or on an I/O error.
pub fn extract_binary(archive: impl Read, to: &mut dyn Write) -> Result<Contents> {
    let invalid = |e: io::Error| Error::invalid(format!("not a release archive of skep: {e}"));
    let mut packed = HashingReader::new(archive.take(ARCHIVE_BYTES_MAX));
    let mut to = VersionFinder::new(to);
    let mut found = None;
    let mut has_installer = false;
    {
        let mut unpacked = decompress(&mut packed).map_err(invalid)?;
        let start = crate::file_kind::read_start(&mut unpacked).map_err(invalid)?;
        if let Some(kind) = crate::file_kind::other_than_tar(&start) {
            return Err(invalid(io::Error::other(format!(
                "it is {kind}: use skep_VERSION_ARCH.tar.gz"
            ))));
        }
        let unpacked = start.as_slice().chain(unpacked);
        let mut unpacked = unpacked.take(ARCHIVE_BYTES_MAX);
        let mut tar = TarReader::new(&mut unpacked);
        while let Some(Member { entry, body, .. }) = tar.next_member().map_err(invalid)? {
            let path = entry.os_path();
            let is = |wanted: &str| path.iter().skip(1).eq(Path::new(wanted));
            has_installer |= is(INSTALLER_PATH);
            // The limit on the stream does not cover the holes of a sparse file.
            let is_file = entry.kind == Kind::File && entry.size <= ARCHIVE_BYTES_MAX;
            if is(BINARY_PATH) && found.is_none() && is_file {
                found = Some(copy_binary(body, &mut to)?);
            }
        }
        // Reach the end, where the decoder verifies its checksum.
        io::copy(&mut unpacked, &mut io::sink()).map_err(invalid)?;
    }
    let missing = || {
        invalid(io::Error::other(format!(
            "it has no */{BINARY_PATH}: use skep_VERSION_ARCH.tar.gz"
        )))
    };
    let (binary, architecture) = found.ok_or_else(missing)?;
    // Cards, upgrades and sites all read their archives here. Such a binary may misread today's data.
    if let Some(Err(too_old)) = to.found.map(Version::check_floor) {
        return Err(Error::invalid(format!(
            "it has {too_old}: use the archive of a newer release"
        )));
    }
    io::copy(&mut packed, &mut io::sink())?;
    let (archive, size) = packed.finish();
    Ok(Contents {
        archive,
        size,
        binary,
        architecture,
        version: to.found,
        has_installer,
    })
}

fn copy_binary(binary: impl Read, to: &mut dyn Write) -> Result<(Digest, Arch)> {
    let mut binary = HashingReader::new(binary);
    let mut head = [0; ELF_HEAD_BYTES as usize];
    let is_read = binary.read_exact(&mut head).is_ok();
    let architecture = Arch::of_elf(&head).filter(|_| is_read).ok_or_else(|| {
        Error::invalid(format!(
            "its {BINARY_PATH} is not a Linux program for arm64, armhf or amd64"
        ))
    })?;
    io::copy(&mut head.chain(&mut binary), to)?;
    Ok((binary.finish().0, architecture))
}

/// Computes the digest of a stream, such as a binary.
///
/// # Errors
/// Fails if it cannot be read.
pub fn digest_of(reader: impl Read) -> io::Result<Digest> {
    let mut reader = HashingReader::new(reader);
    io::copy(&mut reader, &mut io::sink())?;
    Ok(reader.finish().0)
}

/// Checks that `checksums` lists `archive`, and that one of `keys` has signed `checksums`. Without
/// keys, the signature is ignored and `checksums` may be empty.
///
/// # Errors
/// Says which check failed.
pub fn verify(
    archive: &Digest,
    checksums: &str,
    signature: &str,
    keys: &[PublicKey],
) -> Result<()> {
    if keys.is_empty() && checksums.is_empty() {
        return Ok(());
    }
    if !keys.is_empty() {
        if signature.is_empty() {
            return Err(Error::invalid(
                "it is not signed, and this swarm has a bundle key: put SHA256SUMS and \
                 SHA256SUMS.minisig beside it",
            ));
        }
        let signature: Signature = signature.parse()?;
        signature.verify(checksums.as_bytes(), keys)?;
    }
    let hex = archive.hex();
    // Tools put the digest before the name or after it, in either case, and some write a BOM.
    let mut words = checksums.split(|letter: char| !letter.is_ascii_alphanumeric());
    if words.any(|word| word.eq_ignore_ascii_case(&hex)) {
        Ok(())
    } else {
        Err(Error::invalid(
            "SHA256SUMS does not list its checksum: it is damaged, or of another release",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bundle::SecretKey;

    const SECRET_KEY: &str = "RWQAAEIyAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA1f43sQniOKIBCALWAtk55q+cDpjjBLcy38eoZcloywS+4LYSs+/PxTyVSJc2s0B9tt0bxiC3uRXK88PMbOQkxRDfjAAFbuTrAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";

    fn elf(class: u8, machine: u8) -> Vec<u8> {
        let head = [0x7f, b'E', b'L', b'F', class, 1];
        [&head[..], &[0; 12], &[machine, 0], &[4; 20]].concat()
    }

    fn archive(path: &str, binary: &[u8]) -> Vec<u8> {
        let gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        let mut tar = tar::Builder::new(gzip);
        let mut header = tar::Header::new_gnu();
        header.set_size(binary.len() as u64);
        tar.append_data(&mut header, path, binary).unwrap();
        tar.into_inner().unwrap().finish().unwrap()
    }

    #[test]
    fn an_archive_below_the_floor_is_refused_whatever_its_name() {
        let extract = |header: &str| {
            let binary = [elf(2, 62), header.into()].concat();
            let archive = archive("skep_9.0.0_amd64/bin/skep", &binary);
            extract_binary(&archive[..], &mut io::sink())
        };
        let refusal = extract("skep/0.4.0 (linux)").unwrap_err().message;
        assert!(refusal.starts_with("it has skep 0.4.0"), "{refusal}");
        let contents = extract("skep/0.5.0 (linux)").unwrap();
        assert_eq!(contents.version, Some(Version::FLOOR));
    }

    #[test]
    fn the_architecture_comes_from_the_binary_and_not_from_its_name() {
        for (class, machine, architecture) in [
            (2, 183, Arch::Arm64),
            (1, 40, Arch::Armhf),
            (2, 62, Arch::Amd64),
        ] {
            let binary = elf(class, machine);
            let archive = archive("skep_1_amd64/bin/skep", &binary);
            let mut copy = Vec::new();
            let expected = Contents {
                archive: Digest::of(&archive),
                size: archive.len() as u64,
                binary: Digest::of(&binary),
                architecture,
                version: None,
                has_installer: false,
            };
            assert_eq!(extract_binary(&archive[..], &mut copy).unwrap(), expected);
            assert_eq!(copy, binary);
        }
    }

    #[test]
    fn other_files_are_refused() {
        let whole = archive("skep/bin/skep", &elf(2, 62));
        for (bytes, reason) in [
            (archive("skep/bin/other", &elf(2, 62)), "has no */bin/skep"),
            (
                archive("skep/bin/skep", b"#!/bin/sh"),
                "not a Linux program",
            ),
            (
                archive("skep/bin/skep", &elf(2, 243)),
                "not a Linux program",
            ),
            (whole[..whole.len() - 4].to_vec(), "not a release archive"),
            (b"!<arch>\ndebian-binary".to_vec(), "not a release archive"),
        ] {
            let error = extract_binary(&bytes[..], &mut io::sink()).unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        }
    }

    #[test]
    fn a_key_demands_signed_checksums_that_list_the_archive() {
        let key = SecretKey::parse(SECRET_KEY, &mut || unreachable!()).unwrap();
        let ours = Digest::of(b"a");
        let other = Digest::of(b"b");
        let keys = [key.public()];
        let sums = |digest: Digest| format!("{}  skep.tar.gz\n", digest.hex());
        let signature = key.sign(sums(ours).as_bytes(), "release");
        verify(&ours, "", "", &[]).unwrap();
        verify(&ours, &sums(ours), &signature, &keys).unwrap();
        for (result, reason) in [
            (verify(&other, &sums(ours), "", &[]), "does not list"),
            (verify(&ours, "", "", &keys), "not signed"),
            (verify(&other, &sums(ours), &signature, &keys), "not list"),
            (verify(&other, &sums(other), &signature, &keys), "invalid"),
        ] {
            assert!(result.unwrap_err().to_string().contains(reason), "{reason}");
        }
    }

    #[test]
    fn checksums_are_read_as_any_tool_writes_them() {
        let digest = Digest::of(b"archive");
        let hex = digest.hex();
        for text in [
            format!("\u{feff}{hex}  skep.tar.gz\r\n"),
            format!("{} *skep.tar.gz", hex.to_uppercase()),
            format!("SHA256 (skep.tar.gz) = {hex}"),
        ] {
            assert!(verify(&digest, &text, "", &[]).is_ok(), "{text}");
        }
        assert!(verify(&digest, &format!("0{hex}"), "", &[]).is_err());
    }

    #[test]
    fn a_debian_package_is_named() {
        let error = extract_binary(&b"!<arch>\ndebian-binary"[..], &mut io::sink()).unwrap_err();
        assert!(error.message.contains("it is a Debian package"), "{error}");
    }
}
