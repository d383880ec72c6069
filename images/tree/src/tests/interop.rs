//! GNU tar, bsdtar, Python and Go on the other side, in both directions. umoci stands for Docker:
//! both use Go's `archive/tar`.

use crate::*;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

const TREE: &str = r#"
    mkdir tree; cd tree
    long=$(printf 'n%.0s' {1..150})
    mkdir -p dir/$long/$long empty
    head -c 300001 /dev/urandom > dir/$long/$long/größe; ln dir/$long/$long/größe dir/$long/twin
    echo 1 > file; chown 3000000:70 file; chmod 6755 file; ln file dir/link
    ln -s /$long symlink; chown -h 5:6 symlink
    mknod null c 1 3; mkfifo fifo; touch nothing program
    truncate -s 5M hole dir/$long/holes
    for at in {1..30}; do echo x | dd of=dir/$long/holes bs=128K seek=$at conv=notrunc; done
    echo x | dd of=tail bs=1M seek=2
    find . -exec touch -h -d @1700000000 {} +"#;
/// `cap_dac_override,cap_fowner`, whose mask is a line feed.
const CAPABILITY: &[u8] = b"\x01\0\0\x02\x0a\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";
const PYTHON_CREATE: &str = r#"python3 -c '
import os, sys, tarfile
def add_xattrs(info):
    for name in os.listxattr(info.name, follow_symlinks=False):
        value = os.getxattr(info.name, name).decode("utf-8", "surrogateescape")
        info.pax_headers["SCHILY.xattr." + name] = value
    return info
os.chdir("tree")
with tarfile.open("../tar", "w", format=getattr(tarfile, sys.argv[1])) as tar:
    tar.add(".", filter=add_xattrs)'"#;
const PYTHON_EXTRACT: &str = r#"python3 -c '
import os, tarfile
with tarfile.open("tar") as tar:
    tar.extraction_filter = lambda info, path: info
    tar.extractall("out", numeric_owner=True)
    for info in tar:
        for key, value in info.pax_headers.items():
            if key.startswith("SCHILY.xattr."):
                os.setxattr("out/" + info.name, key[13:], value.encode("utf-8", "surrogateescape"))'"#;
const UMOCI_NEW: &str = "rm -rf oci bundle; umoci init --layout oci; umoci new --image oci:t";

/// What an archive keeps besides the rest.
#[derive(Clone, Copy)]
struct Keeps {
    holes: bool,
    xattrs: bool,
}

const ALL: Keeps = Keeps {
    holes: true,
    xattrs: true,
};
const HOLES: Keeps = Keeps {
    xattrs: false,
    ..ALL
};
const XATTRS: Keeps = Keeps {
    holes: false,
    ..ALL
};
const NEITHER: Keeps = Keeps {
    holes: false,
    xattrs: false,
};

#[track_caller]
fn run(dir: &Path, script: &str) {
    let mut bash = Command::new("bash");
    bash.args(["-ec", script]).env("LC_ALL", "C.UTF-8");
    let output = bash.current_dir(dir).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{script}: {error}");
}

/// Returns a directory that has the sample in `tree`.
fn sample() -> tempfile::TempDir {
    skep_compat::require_root();
    let dir = tempfile::tempdir().unwrap();
    run(dir.path(), TREE);
    let all_bytes: Vec<_> = (0..=u8::MAX).collect();
    for (path, name, value) in [
        ("program", "security.capability", CAPABILITY),
        ("file", "user.binary", &all_bytes),
        ("tail", "user.lines", b"one\n2 a=b\n"),
        ("dir", "user.note", b"text"),
    ] {
        let path = dir.path().join("tree").join(path);
        rustix::fs::setxattr(path, name, value, rustix::fs::XattrFlags::empty()).unwrap();
    }
    dir
}

fn for_each_entry(root: &Path, mut visit: impl FnMut(Entry, &Inode)) {
    let mut links = HardLinks::new(usize::MAX);
    let top = File::open(root).unwrap();
    let walked = walk(&top, Path::new("."), Order::Sorted, &mut |found| {
        if found.depth > 0 {
            let inode = found.open()?.unwrap();
            let mut entry = inode.entry(tar_path(found.path))?;
            entry.xattrs = inode.xattrs(usize::MAX)?;
            links.apply(&mut entry, &inode)?;
            visit(entry, &inode);
        }
        Ok(Some(()))
    });
    assert!(walked.unwrap());
}

#[track_caller]
fn assert_same_tree(dir: &Path, keeps: Keeps, case: &str) {
    let describe = |name| {
        let mut all = Vec::new();
        for_each_entry(&dir.join(name), |mut entry, inode| {
            entry.xattrs.retain(|_| keeps.xattrs);
            // Python leaves it alone.
            if entry.kind == Kind::Symlink {
                entry.mtime = Time::default();
            }
            let has_holes = keeps.holes && inode.metadata.blocks() * 1024 < entry.size;
            let content = (entry.kind == Kind::File).then(|| fs::read(inode.path()).unwrap());
            all.push((entry, has_holes, content));
        });
        all
    };
    let expected = describe("tree");
    let actual = describe("out");
    assert_eq!(expected.len(), 16);
    for ((wanted, has_holes, content), (entry, kept_holes, kept)) in expected.iter().zip(&actual) {
        assert_eq!((entry, kept_holes), (wanted, has_holes), "{case}");
        assert!(kept == content, "{case}: {:?}", entry.os_path());
    }
    assert_eq!(actual.len(), expected.len(), "{case}");
}

fn extract(dir: &Path) {
    let out = dir.join("out");
    let mut tar = TarReader::strict(File::open(dir.join("tar")).unwrap());
    let mut entries = Vec::new();
    while let Some(Member {
        entry, mut body, ..
    }) = tar.next_member().unwrap()
    {
        let path = out.join(
            entry
                .os_path()
                .strip_prefix("/")
                .unwrap_or(&entry.os_path()),
        );
        match entry.kind {
            Kind::Directory => fs::create_dir_all(&path),
            Kind::File => {
                let file = Arc::new(File::create_new(&path).unwrap());
                body.write_to(&file, &mut Writeback::default())
            }
            Kind::HardLink => fs::hard_link(out.join(entry.os_link()), &path),
            _ => create_special(&path, &entry),
        }
        .unwrap();
        entries.push((path, entry));
    }
    for (path, entry) in entries.iter().rev() {
        set_metadata(path, entry, Unsupported::Fail).unwrap();
    }
}

#[test]
#[ignore = "needs root"]
fn reads_what_other_programs_write() {
    let dir = sample();
    let gnu_tar = |options: &str| format!("tar -C tree -cSf tar {options} .");
    let gnu_pax = |version| {
        gnu_tar(&format!(
            "--format=pax --sparse-version={version} --xattrs --xattrs-include='*'"
        ))
    };
    let umoci = format!(
        "{UMOCI_NEW}; umoci unpack --image oci:t bundle; cp -a tree/. bundle/rootfs
        umoci repack --image oci:t bundle; cd oci/blobs/sha256; zcat $(ls -S | head -1) > ../../../tar"
    );
    for (script, keeps) in [
        (gnu_tar("--format=gnu --label=name"), HOLES),
        (gnu_tar("--format=oldgnu"), HOLES),
        (gnu_pax("0.0"), ALL),
        (gnu_pax("0.1"), ALL),
        (gnu_pax("1.0"), ALL),
        ("bsdtar -C tree -cf tar .".into(), ALL),
        ("bsdtar -C tree -cf tar --format=pax .".into(), ALL),
        ("bsdtar -C tree -cf tar --format=gnutar .".into(), NEITHER),
        (format!("{PYTHON_CREATE} PAX_FORMAT"), XATTRS),
        (format!("{PYTHON_CREATE} GNU_FORMAT"), NEITHER),
        (umoci, XATTRS),
    ] {
        run(dir.path(), &format!("rm -rf out; mkdir out; {script}"));
        extract(dir.path());
        assert_same_tree(dir.path(), keeps, &script);
    }
}

#[test]
#[ignore = "needs root"]
fn other_programs_read_what_it_writes() {
    let dir = sample();
    let umoci = format!(
        "{UMOCI_NEW}; umoci raw add-layer --image oci:t tar; rmdir out; umoci raw unpack --image oci:t out"
    );
    for (format, keeps) in [
        (Format::Pax, ALL),
        (Format::Gnu, HOLES),
        (Format::Layer, XATTRS),
    ] {
        let mut tar = TarWriter::new(File::create(dir.path().join("tar")).unwrap(), format);
        for_each_entry(&dir.path().join("tree"), |entry, inode| {
            match entry.kind {
                Kind::File => tar.append_sparse(&entry, &inode.read().unwrap()),
                _ => tar.append(&entry, io::empty()),
            }
            .unwrap();
        });
        tar.finish().unwrap();
        run(dir.path(), "rm -rf out; mkdir out");
        extract(dir.path());
        assert_same_tree(dir.path(), keeps, &format!("{format:?}"));
        let mut programs = vec![
            ("tar -C out -xf tar --xattrs --xattrs-include='*'", keeps),
            ("bsdtar -C out -xpf tar", keeps),
            (PYTHON_EXTRACT, keeps),
        ];
        // Go fills holes. umoci refuses the type flag of a GNU sparse file.
        if format != Format::Gnu {
            programs.push((&umoci, XATTRS));
        }
        for (script, keeps) in programs {
            run(dir.path(), &format!("rm -rf out; mkdir out; {script}"));
            assert_same_tree(dir.path(), keeps, &format!("{format:?}: {script}"));
        }
    }
}
