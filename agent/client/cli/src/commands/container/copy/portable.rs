//! Extracts a container's archive on macOS and Windows.
//!
//! Invariant: nothing is written through a symbolic link below the destination.

use super::Destination;
use crate::output::exit::{self, CliResult, Exit};
use crate::sys;
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use tar::EntryType;

/// Windows allows these in no name. Some would select a drive or a stream.
const RESERVED: &[u8] = br#"\:*?"<>|"#;

/// Extracts an archive into the destination.
pub(super) fn unpack(
    tar: &mut impl Read,
    destination: &Destination,
    keep_owner: bool,
) -> CliResult {
    let unreadable = |e| Exit::failure(format!("cannot read archive: {e}"));
    // On Windows this is a verbatim path, below which `NUL` is not a device.
    let root = destination.root.canonicalize()?;
    let mut archive = tar::Archive::new(tar);
    archive.set_preserve_ownerships(keep_owner);
    for entry in archive.entries().map_err(unreadable)? {
        let mut entry = entry.map_err(unreadable)?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        write_entry(&mut entry, &name, &|name| locate(&root, destination, name))
            .map_err(|e| format!("cannot copy archive entry {name}: {e}"))?;
    }
    Ok(())
}

fn locate(root: &Path, destination: &Destination, name: &str) -> io::Result<PathBuf> {
    let refuse = |reason| Err(io::Error::other(reason));
    // The first component is replaced.
    let below = name.split_once('/').unwrap_or_default().1;
    let own = destination.name.to_string_lossy();
    if cfg!(windows)
        && own
            .bytes()
            .chain(below.bytes())
            .any(|it| RESERVED.contains(&it))
    {
        return refuse("Windows does not allow its name: copy to - for a tar archive");
    }
    let Some(path) = destination.rebase(format!("./{below}").as_ref()) else {
        return refuse("its path is outside the destination");
    };
    if path
        .ancestors()
        .skip(1)
        .any(|it| root.join(it).is_symlink())
    {
        return refuse("it would be written through a link");
    }
    Ok(root.join(path))
}

fn write_entry(
    entry: &mut tar::Entry<'_, impl Read>,
    name: &str,
    locate: &dyn Fn(&str) -> io::Result<PathBuf>,
) -> io::Result<()> {
    let path = locate(name)?;
    let skip = |kind| {
        exit::warn(&format!("WARNING: {name} is {kind} and was not copied"));
        Ok(())
    };
    match entry.header().entry_type() {
        EntryType::Directory if entry.header().mode()? & 0o077 == 0 => {
            sys::create_private_dir(&path)
        }
        EntryType::Directory => fs::create_dir_all(&path),
        // Creating one needs a privilege.
        EntryType::Symlink if cfg!(windows) => skip("a symbolic link"),
        EntryType::Char | EntryType::Block | EntryType::Fifo => skip("a device or pipe"),
        EntryType::Link => {
            let source = entry.link_name_bytes().unwrap_or_default();
            let source = locate(&String::from_utf8_lossy(&source))?;
            if source == path || !fs::symlink_metadata(&source)?.is_file() {
                return skip("a hard link to no regular file");
            }
            let _ = fs::remove_file(&path);
            fs::hard_link(source, path)
        }
        // This replaces an existing file or link, and never opens it.
        _ => entry.unpack(path).map(drop),
    }
}
