//! Changes trees at random, and describes them without the code under test.

use super::*;
use rustix::fs::{CWD, FallocateFlags, FileType, Mode, RenameFlags, XattrFlags};
use std::collections::{BTreeSet, HashMap};
use std::os::unix::{ffi::OsStrExt, fs::MetadataExt};

/// A line for each name.
pub(super) type Tree = BTreeSet<String>;

/// Lists a tree, sorted.
pub(super) fn paths(top: &Path) -> Vec<PathBuf> {
    let mut all = vec![top.to_owned()];
    if top.symlink_metadata().unwrap().is_dir() {
        all.extend(
            fs::read_dir(top)
                .unwrap()
                .flat_map(|entry| paths(&entry.unwrap().path())),
        );
    }
    all.sort();
    all
}

pub(super) fn describe(dir: &Path, name: &str) -> Tree {
    let mut first_names = HashMap::new();
    let line = |path: PathBuf| {
        let stat = path.symlink_metadata().unwrap();
        let name = path.strip_prefix(dir).unwrap();
        let first = first_names.entry(stat.ino()).or_insert(name.to_owned());
        let data = stat
            .is_file()
            .then(|| (stat.len(), blake3::hash(&fs::read(&path).unwrap())));
        let mut list = [0; 1024];
        let mut value = [0; 1024];
        let mut xattrs = BTreeSet::new();
        let length = rustix::fs::llistxattr(&path, &mut list[..]).unwrap();
        for key in str::from_utf8(&list[..length])
            .unwrap()
            .split_terminator('\0')
        {
            let length = rustix::fs::lgetxattr(&path, key, &mut value[..]).unwrap();
            xattrs.insert((key, value[..length].to_vec()));
        }
        let numbers = (
            stat.mode(),
            stat.uid(),
            stat.gid(),
            stat.rdev(),
            stat.mtime(),
            stat.mtime_nsec(),
        );
        format!(
            "{name:?} {first:?} {numbers:?} {data:?} {:?} {xattrs:?}",
            path.read_link().ok()
        )
    };
    paths(&dir.join(name)).into_iter().map(line).collect()
}

const ACL: &[u8] =
    b"\x02\0\0\0\x01\0\x07\0\xff\xff\xff\xff\x02\0\x05\0\x2a\0\0\0\x04\0\x05\0\xff\xff\xff\xff\
    \x10\0\x05\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";
const XATTRS: [(&str, &[u8]); 5] = [
    ("user.empty", b""),
    ("trusted.note", b"\xff\0"),
    (
        "security.capability",
        b"\x01\0\0\x02\0\x04\0\0\0\0\0\0\0\0\0\0\0\0\0\0",
    ),
    ("system.posix_acl_access", ACL),
    ("system.posix_acl_default", ACL),
];

pub(super) struct Random {
    pub(super) state: u64,
}

impl Random {
    pub(super) fn bytes(&mut self, length: u64) -> Vec<u8> {
        let mut bytes = vec![0; length as usize];
        self.state = self.state.wrapping_add(1 << 32);
        blake3::Hasher::new()
            .update(&self.state.to_le_bytes())
            .finalize_xof()
            .fill(&mut bytes);
        bytes
    }

    pub(super) fn below(&mut self, limit: u64) -> u64 {
        u64::from_le_bytes(self.bytes(8).try_into().unwrap()) % limit
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u64) as usize].clone()
    }

    fn size(&mut self) -> u64 {
        let sizes = [
            0,
            4096,
            256 << 10,
            self.below(100),
            self.below(20_000),
            self.below(700_000),
        ];
        self.pick(&sizes)
    }

    /// Makes up to `limit` changes to the volumes in `dir`.
    pub(super) fn mutate(&mut self, dir: &Path, limit: u64) {
        for _ in 0..self.below(limit + 1) {
            let name = self.pick(&NAMES);
            // Many are impossible, such as a move of a directory into itself.
            drop(self.change(&dir.join(name)));
        }
    }

    fn change(&mut self, top: &Path) -> io::Result<()> {
        let all = paths(top);
        let with = |test: fn(&fs::Metadata) -> bool| {
            all.iter()
                .filter(|path| test(&path.symlink_metadata().unwrap()))
                .collect::<Vec<_>>()
        };
        let old = self.pick(&all);
        let files = with(fs::Metadata::is_file);
        let name = [0xff, b'a' + self.below(6) as u8];
        let new = self
            .pick(&with(fs::Metadata::is_dir))
            .join(std::ffi::OsStr::from_bytes(&name));
        let offset = self.size();
        let size = self.size();
        let xattr = self.pick(&XATTRS);
        match self.below(24) {
            0..=2 => File::create_new(new)?.write_all(&self.bytes(size))?,
            3 | 4 => fs::create_dir(new)?,
            5 => std::os::unix::fs::symlink(self.pick(&["..", "missing"]), new)?,
            6 => {
                let kind =
                    self.pick(&[FileType::Fifo, FileType::Socket, FileType::CharacterDevice]);
                rustix::fs::mknodat(CWD, new, kind, Mode::RUSR, rustix::fs::makedev(1, 3))?;
            }
            7 => fs::hard_link(old, new)?,
            8 | 9 => fs::rename(old, new)?,
            10 => rustix::fs::renameat_with(CWD, old, CWD, self.pick(&all), RenameFlags::EXCHANGE)?,
            11 | 12 if old != top => crate::disk::remove_tree(&old)?,
            13 => std::os::unix::fs::lchown(old, Some(size as u32), Some(offset as u32))?,
            14 if !old.is_symlink() => {
                rustix::fs::chmod(old, Mode::from_raw_mode(self.below(0o10000) as u32))?
            }
            15 | 16 => rustix::fs::lsetxattr(old, xattr.0, xattr.1, XattrFlags::empty())?,
            17 => rustix::fs::lremovexattr(old, xattr.0)?,
            choice if !files.is_empty() => {
                let file = File::options().write(true).open(self.pick(&files))?;
                let modified = file.metadata()?.modified()?;
                match choice {
                    18 | 19 => file.set_len(size)?,
                    20 => rustix::fs::fallocate(
                        &file,
                        FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                        offset,
                        size,
                    )?,
                    _ => file.write_all_at(&self.bytes(size), offset)?,
                }
                if choice % 2 == 1 {
                    file.set_modified(modified)?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
