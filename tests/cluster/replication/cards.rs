//! A card rots or hangs.

use super::*;

fn photo() -> Vec<u8> {
    (0..1 << 20)
        .map(|offset: u32| (offset % 251) as u8)
        .collect()
}

fn wait_for_no_damage(node: &Node) {
    within(PATIENCE, "the condition has ended", || {
        let listed = skep(node, "alert ls");
        (listed.code == 0 && !listed.out.contains("VolumeDamaged")).then_some(())
    });
}

#[test]
fn rot_on_either_card_is_named_and_the_good_bytes_survive() {
    let mut cluster = Cluster::start_on_disks(3, 128);
    skep(&cluster[1], "volume create -d replicated shop_data").ok();
    let path = files(&cluster[1], DATA).join("photo");
    fs::write(&path, photo()).unwrap();
    wait_for_text(&cluster[0], "volume sync shop_data", ": current");
    let replica = copies(&cluster, 0, 2)[1];
    cluster[1].rot_file(&path);
    assert_ne!(fs::read(&path).unwrap(), photo());
    skep(&cluster[0], "volume verify shop_data").fails_with("on n1 has damaged [\"photo\"]");
    cluster[1].pull_plug();
    cluster[1].power_on();
    copies(&cluster, 0, 2);
    wait_for_text(&cluster[0], "volume verify shop_data", "has damaged");
    wait_for_text(
        &cluster[0],
        "alert ls",
        "the card of n1 has damaged \"photo\"",
    );
    wait_for_text(
        &cluster[0],
        "doctor",
        &format!("skep volume move shop_data n{replica}"),
    );
    wait_for_text(
        &cluster[0],
        "volume points shop_data",
        "before damage spread",
    );

    let passphrase = cluster[0].dir().join("passphrase");
    fs::write(&passphrase, "a long enough passphrase\n").unwrap();
    let backup = format!(
        "swarm backup --with-volumes --passphrase-file {} -o {}",
        passphrase.display(),
        cluster[0].dir().join("backup").display()
    );
    skep(&cluster[0], &backup).fails_with("has the damaged files [\"photo\"]");

    move_to(&cluster, 0, 2 - replica).fails_with("has no good copy");
    move_to(&cluster, 0, replica).ok();
    assert_eq!(
        fs::read(files(&cluster[replica], DATA).join("photo")).unwrap(),
        photo()
    );
    wait_for_no_damage(&cluster[0]);

    let other = copies(&cluster, 0, 2)[1];
    wait_for_text(&cluster[0], "volume verify shop_data", "identical");
    let stored = cluster[other]
        .data_dir()
        .join("volumes/.replication/replicas/shop_data/files");
    cluster[other].rot_file(
        &fs::read_dir(stored)
            .unwrap()
            .next()
            .unwrap()
            .unwrap()
            .path(),
    );
    skep(&cluster[0], "volume verify shop_data").fails_with("differed in [\"photo\"]");
    wait_for_text(
        &cluster[0],
        "alert ls",
        &format!("the card of n{other} has damaged"),
    );
    skep(&cluster[0], "volume verify shop_data").ok();
    wait_for_no_damage(&cluster[0]);
}

#[test]
fn a_replica_takes_over_from_a_card_that_hangs() {
    for primary in [1, 0] {
        let cluster = Cluster::start_on_disks(3, 128);
        start_service(&cluster, "interval: 1s, failover: auto");
        move_to(&cluster, 2, primary).ok();
        let replica = copies(&cluster, 2, 2)[1];
        let synced = wait_for_writes(&cluster[primary]);
        skep(&cluster[2], "volume sync shop_data").ok();
        let hung = cluster[primary].hang_disk();
        wait_for_text(
            &cluster[2],
            "alert ls",
            &format!("the disk of n{primary} is read-only or hangs"),
        );
        assert!(wait_for_writes(&cluster[replica]) > synced);
        let written = rows(&cluster[primary], DATA);
        drop(hung);
        within(PATIENCE, "the old primary is given up", || {
            (!files(&cluster[primary], DATA).exists()).then_some(())
        });
        // Only the write that was in the kernel may still land.
        assert!(rows(&cluster[primary], "shop_data.diverged-1") <= written + 1);
    }
}
