//! A primary whose card rots, and one that returns after it was replaced.

use super::disks::{Disk, run};
use super::*;

const MARKER: &[u8] = b"the start of a precious file";

fn write_precious(path: &Path, size: u64) {
    patch(path, 0, size);
    disk::open_rw(path)
        .unwrap()
        .write_all_at(MARKER, 0)
        .unwrap();
}

fn damaged(path: &str, is_intact_on_replica: bool) -> [DamagedFile; 1] {
    [DamagedFile {
        path: path.to_owned(),
        is_intact_on_replica,
    }]
}

#[test]
#[ignore = "needs root"]
fn rot_on_the_primary_is_named_and_never_replaces_the_replicas_bytes() {
    for (size, check, is_aged) in [
        (100, Check::Timestamps, false),
        (MB, Check::Timestamps, false),
        (MB, Check::Contents, false),
        (40 * MB, Check::Timestamps, true),
    ] {
        let disk = Disk::new("mkfs.ext4 -b 4096", 96);
        let mut pair = Pair::on(Some(&disk.path), None);
        write_precious(&pair.path("a/photo"), size);
        pair.sync();
        if is_aged {
            age();
            pair.round().unwrap();
        }
        let good = describe(&pair.primary, "a");
        disk.rot(MARKER);
        assert_ne!(describe(&pair.primary, "a"), good);
        // Before Linux 6.8 a new mount has the old one's ID, so only a new boot would void the stamps.
        let has_new_stamps = check == Check::Timestamps;
        for _ in 0..2 {
            pair.restart(EPOCH);
            pair.sources[0].recent = if has_new_stamps {
                Duration::MAX
            } else {
                RECENT
            };
            pair.check = check;
            patch(&pair.path("b/log"), 0, 10);
            assert_eq!(
                pair.round().unwrap().volumes[0].damaged,
                damaged("photo", true)
            );
            pair.check = Check::Timestamps;
            assert_eq!(
                pair.round().unwrap().volumes[0].damaged,
                damaged("photo", true)
            );
            pair.assert_holds(&(&good | &describe(&pair.primary, "b")));
        }

        pair.store.remove("a").unwrap();
        assert_eq!(pair.sync().damaged, damaged("photo", false));
        patch(&pair.path("a/photo"), 0, 10);
        assert!(pair.sync().damaged.is_empty());
    }
}

#[test]
#[ignore = "needs root"]
fn rot_in_a_promoted_replica_is_named_by_the_first_round() {
    let mut pair = Pair::new();
    patch(&pair.path("a/photo"), 0, MB);
    pair.sync();
    patch(&pair.stored(MB), 5000, 8);
    let epoch = Epoch {
        number: 2,
        id: 2,
        ..EPOCH
    };
    pair.store.build_tree("a", &pair.path("a")).unwrap();
    let witnesses = pair.path("state/a.witnesses");
    pair.store
        .release_promoted("a", &pair.path("a"), epoch, &witnesses)
        .unwrap();
    pair.restart(epoch);
    assert_eq!(pair.sync().damaged, damaged("photo", false));
}

#[test]
#[ignore = "needs root"]
fn a_replaced_primary_keeps_only_what_it_never_sent() {
    for (script, expected) in [
        ("true", ""),
        ("touch dir/old; chmod 600 db; mkdir empty; rm link", ""),
        ("echo 2 >>dir/old", "dir dir/old"),
        (
            "mkdir -p new/deep; echo 1 >new/deep/sale; ln -sf other link",
            "link new new/deep new/deep/sale",
        ),
        (
            "touch -r db ../time; echo x | dd of=db conv=notrunc; touch -r ../time db",
            "db",
        ),
    ] {
        let mut pair = Pair::new();
        let data = pair.path("a");
        patch(&data.join("db"), 0, MB);
        run(&data, "mkdir dir; echo 1 >dir/old; ln -s db link");
        pair.sync();
        run(&data, script);
        // What a round has sent and not committed is not on the replica.
        let writers = Writers {
            holds: false,
            ..Writers::default()
        };
        assert_eq!(pair.round_with(writers).is_ok(), script == "true");
        let states = [pair.path("state/a")];
        let witnesses = pair.path("state/a.witnesses");
        let unsent = Unsent::find(&data, EPOCH, &states, &witnesses).unwrap();
        assert_eq!(unsent.is_empty(), expected.is_empty(), "{script}");
        if !unsent.is_empty() {
            fs::create_dir(pair.path("aside")).unwrap();
            unsent.copy_to(&pair.path("aside/a")).unwrap();
            let kept = describe(&pair.path("aside"), "a");
            assert!(kept.is_subset(&describe(&pair.primary, "a")), "{kept:?}");
            assert_eq!(kept.len(), expected.split(' ').count() + 1, "{kept:?}");
            assert!(
                expected.split(' ').all(|path| pair
                    .path("aside/a")
                    .join(path)
                    .symlink_metadata()
                    .is_ok())
            );
        }
        let other = Epoch { id: 2, ..EPOCH };
        assert_fails(Unsent::find(&data, other, &states, &witnesses), "unknown");
    }
}
