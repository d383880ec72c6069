//! Confines untrusted paths to a root directory. Every name is first normalised into components.
//! Its parent is opened with `openat2` and `RESOLVE_IN_ROOT` or `RESOLVE_BENEATH`, or with an
//! equivalent component-wise walk on kernels without it. The last component is used only relative
//! to that open parent and is never followed.

use crate::error::{Error, Result};
use crate::limits::{DEPTH_MAX, NAME_BYTES_MAX};
use rustix::{
    fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags},
    io::Errno,
};
use std::{
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

/// Maximum number of symlinks followed in one walk, the same as in the kernel.
const LINKS_MAX: usize = 40;

/// A path relative to the root, as components without `.`, `..` or `/`.
pub(crate) type PathComponents = Vec<Vec<u8>>;

/// Normalises an archive entry's name as Docker does. Leading slashes refer to the root, `..` is
/// resolved lexically, and a name that would escape the root is rejected.
pub(crate) fn normalize_name(name: &[u8]) -> Result<PathComponents> {
    if name.contains(&0) {
        return Err(Error::invalid("its name has a zero byte in it"));
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(Error::invalid(format!(
            "its name of {} bytes is longer than the {NAME_BYTES_MAX} a path may have",
            name.len()
        )));
    }
    let mut components = PathComponents::new();
    for component in name.split(|byte| *byte == b'/') {
        match component {
            b"" | b"." => {}
            b".." => {
                if components.pop().is_none() {
                    return Err(Error::invalid(
                        "its name leads outside of the root by \"..\"",
                    ));
                }
            }
            component => components.push(component.to_vec()),
        }
    }
    if components.len() > DEPTH_MAX {
        return Err(Error::invalid(format!(
            "it is {} directories deep, at most {DEPTH_MAX} are allowed",
            components.len()
        )));
    }
    Ok(components)
}

/// How symlinks in a path are confined to the root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Symlinks {
    /// They resolve as if the root were `/`, as in a container (`RESOLVE_IN_ROOT`).
    InRoot,
    /// One that is absolute or leaves the root is an error (`RESOLVE_BENEATH`).
    Beneath,
}

/// An open directory that path lookups cannot escape.
pub(crate) struct RootDir {
    fd: OwnedFd,
    /// Number of components in the root's own path, for measuring depth below it.
    depth: usize,
    symlinks: Symlinks,
}

impl RootDir {
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let fd = rustix::fs::openat(CWD, path, flags, Mode::empty())?;
        Ok(Self::new(fd, Symlinks::InRoot))
    }

    pub(super) fn new(fd: OwnedFd, symlinks: Symlinks) -> Self {
        let depth = real_depth(fd.as_fd()).unwrap_or(0);
        Self {
            fd,
            depth,
            symlinks,
        }
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    /// Opens the directory at `components`, resolving symlinks inside the root. `ENOENT` and
    /// `ENOTDIR` are returned unchanged. `EXDEV` means that [`Symlinks::Beneath`] forbids a
    /// symlink.
    pub(crate) fn open_dir(&self, components: &[Vec<u8>]) -> Result<OwnedFd, Errno> {
        self.resolve(components, OFlags::RDONLY)
    }

    /// Like [`Self::open_dir`], but with `O_PATH`, which needs no permission to read the directory.
    pub(super) fn open_dir_path(&self, components: &[Vec<u8>]) -> Result<OwnedFd, Errno> {
        self.resolve(components, OFlags::PATH)
    }

    fn resolve(&self, components: &[Vec<u8>], access: OFlags) -> Result<OwnedFd, Errno> {
        if components.is_empty() {
            return rustix::io::fcntl_dupfd_cloexec(&self.fd, 0);
        }
        let flags = access | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let no_symlinks =
            ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
        match openat2(self.fd(), &join_components(components), flags, no_symlinks) {
            Err(Errno::LOOP) => {}
            Err(Errno::NOSYS) => return self.walk(components, access),
            result => return result,
        }
        let confined = match self.symlinks {
            Symlinks::InRoot => ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS,
            Symlinks::Beneath => ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS,
        };
        let fd = openat2(self.fd(), &join_components(components), flags, confined)?;
        // Chained symlinks could nest directories deeper than any single name allows.
        match real_depth(fd.as_fd()) {
            Ok(depth) if depth > self.depth + DEPTH_MAX => Err(Errno::NAMETOOLONG),
            Err(Errno::NAMETOOLONG) => Err(Errno::NAMETOOLONG),
            _ => Ok(fd),
        }
    }

    /// Opens the directory at `components` without following any symlink.
    pub(crate) fn open_dir_nofollow(&self, components: &[Vec<u8>]) -> Result<OwnedFd, Errno> {
        let mut fd = rustix::io::fcntl_dupfd_cloexec(&self.fd, 0)?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        for component in components {
            fd = rustix::fs::openat(&fd, component.as_slice(), flags, Mode::empty())?;
        }
        Ok(fd)
    }

    /// Emulates `openat2` for kernels and emulators that lack it.
    fn walk(&self, path: &[Vec<u8>], access: OFlags) -> Result<OwnedFd, Errno> {
        let is_beneath = self.symlinks == Symlinks::Beneath;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut stack: Vec<OwnedFd> = Vec::new();
        let mut todo: Vec<Vec<u8>> = path.iter().rev().cloned().collect();
        let mut links = 0;
        while let Some(component) = todo.pop() {
            if component == b".." {
                if stack.pop().is_none() && is_beneath {
                    return Err(Errno::XDEV);
                }
                continue;
            }
            let current = stack.last().unwrap_or(&self.fd);
            let fd = rustix::fs::openat(current, component.as_slice(), flags, Mode::empty())?;
            match FileType::from_raw_mode(rustix::fs::fstat(&fd)?.st_mode) {
                FileType::Directory if stack.len() >= DEPTH_MAX => return Err(Errno::NAMETOOLONG),
                FileType::Directory => stack.push(fd),
                FileType::Symlink => {
                    links += 1;
                    if links > LINKS_MAX {
                        return Err(Errno::LOOP);
                    }
                    let target = rustix::fs::readlinkat(&fd, c"", Vec::new())?.into_bytes();
                    if target.first() == Some(&b'/') {
                        if is_beneath {
                            return Err(Errno::XDEV);
                        }
                        stack.clear();
                    }
                    let parts = target.split(|byte| *byte == b'/').rev();
                    let named = parts.filter(|c| !c.is_empty() && *c != b".");
                    todo.extend(named.map(<[u8]>::to_vec));
                }
                _ => return Err(Errno::NOTDIR),
            }
        }
        let flags = access | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let current = stack.last().unwrap_or(&self.fd);
        rustix::fs::openat(current, c".", flags, Mode::empty())
    }
}

/// Recursively removes `name` from `parent`, without following symlinks.
pub(crate) fn remove_tree(parent: BorrowedFd<'_>, name: &[u8]) -> Result<(), Errno> {
    match rustix::fs::unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR | Errno::PERM) => {}
        result => return result,
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let dir = rustix::fs::openat(parent, name, flags, Mode::empty())?;
    for entry in Dir::read_from(&dir)? {
        let entry = entry?;
        match entry.file_name().to_bytes() {
            b"." | b".." => {}
            name => remove_tree(dir.as_fd(), name)?,
        }
    }
    rustix::fs::unlinkat(parent, name, AtFlags::REMOVEDIR)
}

pub(crate) fn join_components(components: &[Vec<u8>]) -> Vec<u8> {
    components.join(&b'/')
}

fn openat2(
    root: BorrowedFd<'_>,
    path: &[u8],
    flags: OFlags,
    resolve: ResolveFlags,
) -> Result<OwnedFd, Errno> {
    static OPENAT2_UNSUPPORTED: AtomicBool = AtomicBool::new(false);
    if OPENAT2_UNSUPPORTED.load(Ordering::Relaxed) {
        return Err(Errno::NOSYS);
    }
    loop {
        match rustix::fs::openat2(root, path, flags, Mode::empty(), resolve) {
            // A rename anywhere on the host raced with resolving `..`, so retry.
            Err(Errno::AGAIN | Errno::INTR) => {}
            Err(Errno::NOSYS) => {
                OPENAT2_UNSUPPORTED.store(true, Ordering::Relaxed);
                return Err(Errno::NOSYS);
            }
            result => return result,
        }
    }
}

/// Returns the number of components in an open directory's real path.
fn real_depth(fd: BorrowedFd<'_>) -> Result<usize, Errno> {
    use std::os::fd::AsRawFd;
    let link = format!("/proc/self/fd/{}", fd.as_raw_fd());
    let path = rustix::fs::readlink(link, Vec::new())?;
    Ok(path.to_bytes().iter().filter(|byte| **byte == b'/').count())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, os::unix::fs::symlink};

    #[test]
    fn normalises_names_and_rejects_unsafe_ones() {
        let components =
            |name: &[u8]| normalize_name(name).map(|components| join_components(&components));
        assert_eq!(components(b"./a//b/../c/").unwrap(), b"a/c");
        assert_eq!(components(b"/etc/passwd").unwrap(), b"etc/passwd");
        assert_eq!(components(b".").unwrap(), b"");
        for bad in [
            &b"../x"[..],
            b"a/../../x",
            b"/..",
            b"a\0b",
            &b"a/".repeat(300),
            &[b'x'; 5000],
        ] {
            assert!(normalize_name(bad).is_err());
        }
    }

    #[test]
    fn links_stay_inside_with_and_without_openat2() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        fs::create_dir_all(path.join("etc/deep")).unwrap();
        fs::write(path.join("file"), "").unwrap();
        for (link, target) in [
            ("abs", "/etc"),
            ("up", "../../../../../etc"),
            ("chain", "abs/deep"),
            ("loop", "loop"),
            ("dangling", "/no"),
        ] {
            symlink(target, path.join(link)).unwrap();
        }
        let root = RootDir::open(path).unwrap();
        let same = |fd: OwnedFd, to: &str| {
            let a = rustix::fs::fstat(fd).unwrap();
            let b = rustix::fs::stat(path.join(to)).unwrap();
            (a.st_dev, a.st_ino) == (b.st_dev, b.st_ino)
        };
        type Opener<'a> = &'a dyn Fn(&[u8]) -> Result<OwnedFd, Errno>;
        let openers: [Opener<'_>; 2] = [
            &|name| root.open_dir(&normalize_name(name).unwrap()),
            &|name| root.walk(&normalize_name(name).unwrap(), OFlags::RDONLY),
        ];
        for open in openers {
            for (name, to) in [
                ("abs", "etc"),
                ("up", "etc"),
                ("chain", "etc/deep"),
                ("etc/deep", "etc/deep"),
                ("", "."),
            ] {
                assert!(same(open(name.as_bytes()).unwrap(), to), "{name}");
            }
            assert_eq!(open(b"loop/x").unwrap_err(), Errno::LOOP);
            assert_eq!(open(b"dangling").unwrap_err(), Errno::NOENT);
            assert_eq!(open(b"file").unwrap_err(), Errno::NOTDIR);
            assert_eq!(open(b"etc/none").unwrap_err(), Errno::NOENT);
        }
        symlink("../etc/deep", path.join("etc/inside")).unwrap();
        let beneath = RootDir::new(root.open_dir(&[]).unwrap(), Symlinks::Beneath);
        let openers: [Opener<'_>; 2] = [
            &|name| beneath.open_dir_path(&normalize_name(name).unwrap()),
            &|name| beneath.walk(&normalize_name(name).unwrap(), OFlags::PATH),
        ];
        for open in openers {
            assert!(same(open(b"etc/inside").unwrap(), "etc/deep"));
            for name in ["abs", "up", "chain", "dangling"] {
                assert_eq!(open(name.as_bytes()).unwrap_err(), Errno::XDEV, "{name}");
            }
        }
        assert!(
            root.open_dir_nofollow(&normalize_name(b"abs/deep").unwrap())
                .is_err()
        );
        remove_tree(root.fd(), b"etc").unwrap();
        remove_tree(root.fd(), b"abs").unwrap();
        assert!(!path.join("etc").exists() && Path::new("/etc").exists());
    }
}
