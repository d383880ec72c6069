//! Writes the user's file or directory as a tar archive, on any system.
//! Holes are stored in the GNU format.

use skep_tree::{Entry, Format, Kind, TarWriter, tar_path};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Writes `source` under `name`, and returns the bytes written. Follows no symlink, except `source`
/// itself with `follow`.
pub fn pack(to: impl Write, source: &Path, name: &str, follow: bool) -> io::Result<u64> {
    let top = if follow {
        source.canonicalize()?
    } else {
        source.to_owned()
    };
    let mut tar = TarWriter::new(to, Format::Gnu);
    let mut pending = vec![(top, PathBuf::from(name))];
    while let Some((path, name)) = pending.pop() {
        let children = append(&mut tar, &path, &name).map_err(|error| {
            io::Error::new(error.kind(), format!("{}: {error}", path.display()))
        })?;
        pending.extend(
            children
                .iter()
                .map(|child| (path.join(child), name.join(child))),
        );
    }
    tar.finish()
}

/// Returns the names in it, if it is a directory.
fn append(tar: &mut TarWriter<impl Write>, path: &Path, name: &Path) -> io::Result<Vec<PathBuf>> {
    let mut entry = Entry::of_metadata(tar_path(name), &fs::symlink_metadata(path)?);
    match entry.kind {
        Kind::Directory => {
            entry.path.push(b'/');
            tar.append(&entry, io::empty())?;
            let children = fs::read_dir(path)?;
            return children
                .map(|child| Ok(child?.file_name().into()))
                .collect();
        }
        Kind::File => tar.append_sparse(&entry, &File::open(path)?)?,
        Kind::Symlink => {
            entry.link = tar_path(&fs::read_link(path)?);
            tar.append(&entry, io::empty())?;
        }
        _ => tar.append(&entry, io::empty())?,
    }
    Ok(Vec::new())
}
