//! `volume export` and `volume import`, with GNU tar as the other side.

use super::{files_of, sh, shell};
use rustix::fs::{XattrFlags, lgetxattr, llistxattr, lsetxattr};
use skep_tests::{Cluster, Lan, Node, until};
use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::Arc;

const TREE: &str = r#"
    long=$(printf 'n%.0s' {1..150})
    mkdir -p dir/$long empty
    head -c 300001 /dev/urandom > dir/$long/$'\xff\n'; ln dir/$long/* dir/$long/twin
    echo 1 > $'\xfe'; touch .wh.file .wh..wh..opq; mknod whiteout c 0 0; mkfifo fifo
    echo 2 > file; chown 3000000:70 file; chmod 6755 file; ln file dir/link
    ln -s /$long symlink; chown -h 5:6 symlink
    head -c 1M /dev/zero > zeros
    truncate -s 3M hole dir/$long/holes
    for at in {1..30}; do echo x | dd of=dir/$long/holes bs=64K seek=$at conv=notrunc; done
    echo x | dd of=tail bs=1M seek=2
    touch -d '1960-01-01 00:00:00.25' tail; chown 7:8 .; chmod 2750 ."#;
/// `u::rwx,u:4106:r-x,g::r-x,m::r-x,o::r-x`. The ID contains a newline.
const ACL: &[u8] = b"\x02\0\0\0\x01\0\x07\0\xff\xff\xff\xff\x02\0\x05\0\x0a\x10\0\0\
    \x04\0\x05\0\xff\xff\xff\xff\x10\0\x05\0\xff\xff\xff\xff\x20\0\x05\0\xff\xff\xff\xff";
const CAPABILITY: &[u8] = b"\x01\0\0\x02\0\x04\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

/// Describes a tree. `xattrs` is the prefix of the attributes that count, or `None` for a format
/// that has neither those nor nanoseconds.
fn describe(root: &Path, xattrs: Option<&str>) -> Vec<String> {
    let mut open = vec![root.to_owned()];
    let mut lines = Vec::new();
    while let Some(path) = open.pop() {
        let meta = path.symlink_metadata().unwrap();
        if meta.is_dir() {
            open.extend(fs::read_dir(&path).unwrap().map(|it| it.unwrap().path()));
        }
        let mut names = [0_u8; 1024];
        let mut value = [0_u8; 1024];
        let length = llistxattr(&path, &mut names[..]).unwrap();
        let names = str::from_utf8(&names[..length])
            .unwrap()
            .split_terminator('\0');
        let names = names.filter(|name| xattrs.is_some_and(|it| name.starts_with(it)));
        let attributes: BTreeMap<_, _> = names
            .map(|name| {
                let length = lgetxattr(&path, name, &mut value[..]).unwrap();
                (name, value[..length].to_vec())
            })
            .collect();
        let has_holes = meta.blocks() * 1024 < meta.len();
        let content = meta
            .is_file()
            .then(|| (crc32c::crc32c(&fs::read(&path).unwrap()), has_holes));
        let numbers = (
            meta.mode(),
            meta.uid(),
            meta.gid(),
            meta.nlink(),
            meta.rdev(),
        );
        let time = (meta.mtime(), xattrs.map(|_| meta.mtime_nsec()));
        let name = path.strip_prefix(root);
        let link = path.read_link().ok();
        lines.push(format!(
            "{name:?} {numbers:?} {time:?} {link:?} {content:?} {attributes:?}"
        ));
    }
    lines.sort();
    lines
}

#[test]
fn every_kind_of_file_survives_skep_and_gnu_tar() {
    let node = Node::start("one");
    node.load("busybox");
    sh(
        &node,
        &format!("skep volume create data; cd $V/data/_data; {TREE}"),
    )
    .ok();
    let source = files_of(&node, "data");
    for (path, name, value) in [
        (".", "user.a=%", &b"\n\0\xff"[..]),
        ("file", "security.capability", CAPABILITY),
        ("tail", "user.large", &[7; 1000]),
        ("symlink", "trusted.empty", b""),
        ("hole", "system.posix_acl_access", ACL),
        ("empty", "system.posix_acl_default", ACL),
    ] {
        lsetxattr(source.join(path), name, value, XattrFlags::empty()).unwrap();
    }
    let check = |script: &str, xattrs| {
        sh(&node, &format!("set -o pipefail; {script}")).ok();
        let copy = describe(&files_of(&node, "copy"), xattrs);
        let original = describe(&source, xattrs);
        assert_eq!(copy.len(), original.len(), "{script}");
        for (copy, original) in copy.iter().zip(&original) {
            assert_eq!(copy, original, "{script}");
        }
        sh(&node, "skep volume rm copy").ok();
    };
    for (flags, xattrs) in [
        ("--format=gnu -z", None),
        ("--acls", Some("system.")),
        ("--xattrs", Some("")),
        ("--xattrs --sparse-version=0.0", Some("")),
        ("--xattrs --sparse-version=0.1 -J", Some("")),
    ] {
        check(
            &format!("tar -C $V/data/_data -cS {flags} . | skep volume import copy -"),
            xattrs,
        );
    }
    let untar = "skep volume create copy; skep volume export data | tar -x -C $V/copy/_data";
    check(&format!("{untar} --xattrs --xattrs-include='*'"), Some(""));
    check(&format!("{untar} --acls"), Some("system."));
    // The files in it must not inherit this.
    lsetxattr(
        source.join("dir"),
        "system.posix_acl_default",
        ACL,
        XattrFlags::empty(),
    )
    .unwrap();
    for before in ["true", "skep run -d -v data:/data busybox sleep 1d"] {
        check(
            &format!("{before}; skep volume export data -o a.tar; skep volume import copy a.tar"),
            Some(""),
        );
        check(&format!("{untar} --xattrs --xattrs-include='*'"), Some(""));
    }
}

/// Returns a node with a small disk, a volume with the file `old`, and `new.tar`.
fn node_with_volume() -> Node {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    node.use_disk(64);
    node.boot();
    node.load("busybox");
    sh(
        &node,
        "skep volume create --label a=b data; touch $V/data/_data/old $V/data/state
        head -c 1M /dev/urandom > new; tar -b1 -cf new.tar new; sync -f $V",
    )
    .ok();
    node
}

#[track_caller]
fn assert_holds(node: &Node, file: &str) {
    assert_eq!(
        sh(node, "echo $(ls -A $V) $(ls -A $V/data/_data)").ok(),
        format!("data {file}")
    );
}

/// Starts an import, which lasts until its input is closed.
fn begin_import(node: &Node) -> Child {
    let mut command = shell(node, "skep volume import -f data -");
    let mut child = command
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let archive = fs::read(node.dir().join("new.tar")).unwrap();
    child.stdin.as_mut().unwrap().write_all(&archive).unwrap();
    until("the import has begun", || {
        (sh(node, "ls $V/.*.removed/*/_data/new").code == 0).then_some(())
    });
    child
}

#[track_caller]
fn assert_fails(child: Child, text: &str) -> Vec<u8> {
    let output = child.wait_with_output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains(text), "{error}");
    output.stdout
}

#[test]
fn an_import_replaces_all_files_or_none() {
    let mut node = node_with_volume();
    sh(&node, "mkdir outside; ln -s $PWD/outside link; touch outside/kept; ln new twin; truncate -s 70M big").ok();
    for (archive, error) in [
        ("true", "truncated"),
        ("head -c 70000 new.tar", "truncated"),
        ("head -c -1024 new.tar", "truncated"),
        ("gzip < new.tar | head -c -4", "nothing was imported"),
        ("cat new.tar new.tar", "data follows its end"),
        ("cat new", "not a tar archive"),
        ("cat big", "not a tar archive"),
        ("tar -c new big", "no space left"),
        ("tar -cP --transform 's,^,../,' new", "outside the volume"),
        (
            "tar -c --transform 's,^new,link/new,' link new",
            "outside the volume",
        ),
        (
            "tar -c --transform 's,^new,link/kept,RS' link new twin",
            "outside the volume",
        ),
    ] {
        for volume in ["data", "other"] {
            sh(
                &node,
                &format!("{archive} | skep volume import -f {volume} -"),
            )
            .fails_with(error);
        }
        assert_holds(&node, "old");
    }
    assert_eq!(sh(&node, "ls outside").ok(), "kept");
    sh(&node, "skep volume import data new.tar").fails_with("add --force");
    sh(&node, "skep volume import ../up new.tar").fails_with("invalid characters");

    let import = begin_import(&node);
    sh(
        &node,
        "skep run -d --name reader -v data:/data:ro busybox sleep 1d",
    )
    .ok();
    assert_fails(import, "container reader mounts it");
    sh(&node, "skep volume import -f data new.tar").fails_with("container reader mounts it");
    sh(&node, "skep kill reader").ok();
    let import = begin_import(&node);
    node.reboot();
    assert_fails(import, "");
    assert_holds(&node, "old");

    sh(&node, "skep volume import -f data new.tar").ok();
    assert_holds(&node, "new");
    sh(
        &node,
        "skep start reader; skep exec reader cat /data/new | cmp - new; ls $V/data/state",
    )
    .ok();
    assert_eq!(sh(&node, "skep volume ls -qf label=a=b").ok(), "data");
}

/// Starts an export whose client stalls after the returned bytes.
fn begin_export(node: &Node) -> (Child, Vec<u8>) {
    let mut command = shell(node, "skep volume export --max-pause 1m data");
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut start = vec![0; 512];
    child
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut start)
        .unwrap();
    (child, start)
}

#[test]
fn a_failed_export_leaves_nothing_that_looks_complete() {
    let mut node = node_with_volume();
    sh(
        &node,
        "cd $V/data/_data; head -c 8M /dev/urandom | split -b 128K",
    )
    .ok();
    let assert_cut = |node: &Node, (export, start): (Child, Vec<u8>), error| {
        fs::write(
            node.dir().join("cut.tar"),
            [start, assert_fails(export, error)].concat(),
        )
        .unwrap();
        sh(node, "tar -t < <(cat cut.tar)").fails_with("Unexpected EOF");
    };
    for writer in [
        "skep create --name app -v data:/data busybox sleep 1d",
        "skep cp new app:/data",
        "skep volume export data | skep volume import -f data -",
        "skep start app; skep pause app",
        "skep unpause app",
    ] {
        let export = begin_export(&node);
        sh(&node, writer).ok();
        assert_cut(&node, export, "wrote to it meanwhile");
    }
    // The application runs while the client stalls.
    let export = begin_export(&node);
    sh(&node, "skep exec app touch /data/later").ok();
    node.kill_agent();
    assert_cut(&node, export, "connection was lost");
    node.start_agent();
    assert_eq!(sh(&node, "ls -A $V").ok(), "data");

    sh(
        &node,
        "mkdir out; echo good > out/a.tar; head -c 22M /dev/urandom > $V/data/_data/big",
    )
    .ok();
    sh(&node, "skep volume export data >/dev/null").fails_with("takes no temporary copy");
    sh(&node, "skep volume export none -o out/a.tar").fails_with("no such volume");
    assert_eq!(
        sh(&node, "echo $(ls -A out) $(cat out/*) $(ls -A $V)").ok(),
        "a.tar good data"
    );
    // An export to a file needs no room on the node.
    sh(
        &node,
        "skep volume export data -o out/a.tar; tar -tf out/a.tar ./big",
    )
    .ok();
    assert_eq!(sh(&node, "ls -A out").ok(), "a.tar");
    sh(
        &node,
        "skep pause app; skep volume export data | tar -t ./big",
    )
    .ok();
}

#[test]
fn an_export_is_one_instant_of_files_that_keep_changing() {
    let node = Node::start("one");
    node.load("busybox");
    sh(
        &node,
        "skep volume create data; cd $V/data/_data
        for f in a b c; do head -c 4M /dev/urandom > $f; done
        skep run -d -v data:/data -w /data busybox sh -c \
            'n=0; while :; do n=$((n+1)); for f in a b c; do echo $n 1<>$f; done; : > ready; done'",
    )
    .ok();
    until("the writer runs", || {
        files_of(&node, "data").join("ready").exists().then_some(())
    });
    let exports = sh(
        &node,
        "for n in 1 2 3 4; do skep volume export data -o $n.tar & done; wait
        for n in 1 2 3 4; do tar -xf $n.tar ./a ./b ./c; echo $(head -qn1 a b c); done",
    );
    assert_eq!(exports.ok().lines().count(), 4);
    for line in exports.lines() {
        let rows: Vec<_> = line
            .split(' ')
            .map(|it| it.parse::<u64>().unwrap())
            .collect();
        assert!(
            rows.iter().rev().is_sorted() && rows[0] - rows[2] <= 1,
            "{line}"
        );
    }
}

fn task_rows(node: &Node) -> String {
    until("the task runs", || {
        let output = sh(node, "skep exec $(skep ps -q) cat /data/rows");
        (output.code == 0).then(|| output.ok().to_owned())
    })
}

#[test]
fn a_services_volume_is_restored_through_a_manager() {
    let mut cluster = Cluster::start(1, 2);
    cluster.load("busybox");
    let manager = &cluster[0];
    sh(manager, "echo good > rows; tar -c rows | skep volume import --node n1 data -
        skep service create -d --name db -l skep.sticky=true --stop-grace-period 4s --mount src=data,dst=/data busybox sleep 1d").ok();
    assert_eq!(task_rows(&cluster[1]), "good");
    sh(manager, "skep volume export data -o a.tar").ok();
    sh(&cluster[1], "echo bad > $V/data/_data/rows").ok();
    sh(manager, "skep volume import data a.tar").fails_with("add --force");
    sh(manager, "echo no tar | skep volume import -f data -").fails_with("nothing was imported");
    assert_eq!(task_rows(&cluster[1]), "bad");
    // The leader stops the service for the exchange, keeps what it has written, and starts it again.
    sh(manager, "skep volume import -f data a.tar").ok();
    assert_eq!(task_rows(&cluster[1]), "good");
    assert_eq!(
        sh(
            manager,
            "skep volume export data.before-restore-1 | tar -xO ./rows"
        )
        .ok(),
        "bad"
    );
    sh(&cluster[1], "echo bad > $V/data/_data/rows").ok();
    let kills = || {
        sh(&cluster[1], "skep events --since 10m --until 0s")
            .out
            .matches("container kill")
            .count()
    };
    let kills_before = kills();
    sh(manager, "skep service scale -d db=0").ok();
    until("the task is being stopped", || {
        (kills() > kills_before).then_some(())
    });
    sh(
        manager,
        "skep volume import -f data a.tar; skep service scale -d db=1",
    )
    .ok();
    assert_eq!(task_rows(&cluster[1]), "good");
    sh(
        manager,
        "head -c 20M /dev/zero | skep volume import --node n1 other -",
    )
    .fails_with("not a tar archive");

    let worker = &cluster[2];
    sh(worker, "skep volume export data --node n1 -o a.tar").ok();
    for access in ["read", "none"] {
        sh(
            manager,
            &format!("skep swarm update --worker-access {access}"),
        )
        .ok();
        until("the worker is restricted", || {
            let export = sh(worker, "skep volume export data --node n1 -o b.tar");
            export
                .err
                .contains(&format!("--worker-access {access}"))
                .then_some(())
        });
        let reply = worker.api("GET", "/skep/v1/volumes/data/export?node=n1", None);
        assert_eq!(reply.status, 403, "{}", reply.text);
        sh(worker, "skep volume import --node n1 other a.tar").fails_with("--worker-access");
        sh(
            worker,
            "skep volume import -f own a.tar; skep volume export own --node n2 -o b.tar",
        )
        .ok();
    }

    cluster[1].power_off();
    let manager = &cluster[0];
    let import = sh(manager, "skep volume import --node n2 data a.tar");
    assert!(
        import.code == 0 && import.err.contains("`node rm n1`"),
        "{import}"
    );
    sh(manager, "skep volume export data -o b.tar").fails_with("n1 (used by db)");
    sh(manager, "skep node rm -f n1").ok();
    assert_eq!(task_rows(&cluster[2]), "good");
}

#[test]
fn a_sparse_file_in_an_export_survives_cp_import_and_load() {
    let node = Node::start("one");
    node.load("busybox");
    sh(
        &node,
        r#"set -o pipefail
        skep run --rm -v data:/d busybox sh -c 'echo a > /d/db; truncate -s 5000000 /d/db; echo b >> /d/db'
        skep volume export data -o v.tar; grep -qa GNUSparseFile v.tar
        skep volume create target; skep create --name box -v target:/r busybox true
        check() { [ "$(ls "$1")" = db ]; cmp "$1/db" $V/data/_data/db; }
        has_holes() { [ "$(du -k "$1" | cut -f1)" -lt 100 ]; }

        skep cp - box:/r < v.tar
        check $V/target/_data; has_holes $V/target/_data/db
        rm $V/target/_data/db; skep cp $V/data/_data/db box:/r
        check $V/target/_data; has_holes $V/target/_data/db

        check_image() {
            skep create --name user sparse:1 /none; rm -rf out; mkdir out
            skep cp user:/db out; check out; skep rm user
            has_holes "$(find $V/.. -path '*/layers/*' -name db)"
        }
        skep import v.tar sparse:1; check_image
        skep save sparse:1 -o image.tar; skep rmi sparse:1
        tar -xOf image.tar "blobs/sha256/$(sha256sum < v.tar | cut -d' ' -f1)" | cmp - v.tar
        skep load -i image.tar; check_image"#,
    )
    .ok();
}

#[test]
fn bsdtars_pipes_are_read_and_a_flipped_bit_is_reported() {
    let node = Node::start("one");
    node.load("busybox");
    sh(
        &node,
        "skep volume create data; head -c 300000 /dev/urandom > $V/data/_data/file",
    )
    .ok();
    let file = files_of(&node, "data").join("file");
    // The group has no rights, so they differ from the mask, which the mode shows.
    let mut acl = ACL.to_vec();
    acl[22] = 0;
    lsetxattr(file, "system.posix_acl_access", &acl, XattrFlags::empty()).unwrap();
    sh(
        &node,
        r#"set -o pipefail
        skep create --name box busybox true
        refuses() { if skep "$@"; then exit 1; fi; }
        for compressor in -z -j -J --zstd; do
            bsdtar -C $V/data/_data -c $compressor -f - . | cat > good
            skep volume import --force copy good; skep import good; skep cp - box:/ < good
            # bsdtar's zstd has no checksum, unlike that of the program zstd.
            [ $compressor != --zstd ] || bsdtar -C $V/data/_data -cf - . | zstd > good
            python3 -c 'b = bytearray(open("good", "rb").read()); b[150000] ^= 1; open("bad", "wb").write(b)'
            refuses volume import --force copy bad; refuses import bad; refuses cp - box:/ < bad
            cmp $V/copy/_data/file $V/data/_data/file
            [ "$(stat -c %a $V/copy/_data/file)" = "$(stat -c %a $V/data/_data/file)" ]
        done"#,
    )
    .ok();
}

#[test]
#[ignore = "needs the binary of 0.5.0 in SKEP_RELEASED_BIN"]
fn a_released_agents_layers_keep_their_digests() {
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    node.use_binary(&skep_tests::skep_released());
    node.boot();
    node.load("busybox");
    // Only the large sparse file gets tar-split metadata.
    sh(
        &node,
        r#"for size in 1K 300K; do
            head -c $size /dev/urandom > db; truncate -s 5M db
            tar -cSf $size.tar --format=pax db; skep import $size.tar sparse:$size
        done
        skep run --name box busybox sh -c '
            long=$(printf %0150d 0); mkdir -p /d/$long; echo a > /d/$long/f; ln /d/$long/f /d.link
            ln -s /d/$long /symlink; truncate -s 1M /hole; mkfifo /fifo; mknod /null c 1 3
            rm /bin/ls; rm -r /usr; mkdir /usr'"#,
    )
    .ok();
    let archives = r#"set -o pipefail
        skep inspect -f '{{.RootFS.Layers}}' $(skep commit box)
        skep export box | sha256sum; skep cp box:/d - | sha256sum; skep cp box:/d.link - | sha256sum
        skep save sparse:1K sparse:300K | sha256sum"#;
    let before = sh(&node, archives).ok().to_owned();
    node.upgrade(&skep_tests::skep());
    sh(&node, "! skep doctor 2>&1 | grep /layers/").ok();
    assert_eq!(sh(&node, archives).ok(), before);
}

/// Versions before 0.3.0 unpacked a PAX sparse file in its encoded form, and no later one rewrites
/// their layers. BusyBox's tar still unpacks it that way.
#[test]
fn layers_with_encoded_sparse_files_keep_their_digests() {
    let mut node = Node::start("one");
    sh(
        &node,
        "for size in 1K 300K; do
            head -c $size /dev/urandom > db; truncate -s 5M db; touch -d @1000000000 db
            tar -cSf $size.tar --format=pax db; skep import $size.tar sparse:$size
        done",
    )
    .ok();
    let save = "set -o pipefail; skep save sparse:1K sparse:300K | sha256sum";
    let before = sh(&node, save).ok().to_owned();
    node.stop_agent();
    sh(
        &node,
        r#"for size in 1K 300K; do
            file=$(find $V/../layers -name db -exec sh -c 'tar -xOf $0 | cmp -s - $1' $size.tar {} \; -print)
            rm "$file"; busybox tar -xf $size.tar -C "${file%/db}"
        done"#,
    )
    .ok();
    node.start_agent();
    let doctor = || sh(&node, "skep doctor 2>&1 || true").ok().to_owned();
    assert!(!doctor().contains("/layers/"), "{}", doctor());
    assert_eq!(sh(&node, save).ok(), before);
    sh(
        &node,
        "truncate -s 1 $(find $V/.. -path '*/GNUSparseFile.*/db')",
    )
    .ok();
    assert!(doctor().contains("/layers/"), "{}", doctor());
}
