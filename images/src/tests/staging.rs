//! Tests that an arriving tar's files become the layer's, and that a slow table blocks no reader.

use super::chunked::{
    Node, layer, node, node_with_image, random_bytes, start_fetch, transfer_part,
};
use crate::staging::Appender;
use crate::testing::{TarBuilder, hello_layer, layout, list_paths, load};
use crate::{Digest, Store};
use rustix::fs::{CWD, FileType, Mode};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::{fs, io};

fn restart(Node { dir, store }: Node) -> Node {
    drop(store);
    let store = Store::open(dir.path()).unwrap();
    Node { dir, store }
}

#[test]
#[ignore = "needs root"]
fn a_received_file_survives_power_cuts_and_becomes_the_layers_own() {
    let (peer, target) = node_with_image("web:1", layer(1));
    let digest = Digest::of(&layer(1));
    let size = layer(1).len() as u64;
    let list = peer.store.blake3_chunks(&digest).unwrap();
    let layout = peer.store.layout(&digest).unwrap();
    let local = node();
    let fetch = start_fetch(&local.store, &peer.store, "web:1", target);
    let partial = fetch
        .open_with_layout(digest, size, &list, &layout)
        .unwrap();
    for part in [2, 0, 1] {
        transfer_part(&peer.store, &digest, &partial, part);
    }
    drop((partial, fetch));
    let first = format!("blobs/partial/{}.files/512", digest.hex());
    let first = fs::File::options()
        .write(true)
        .open(local.dir.path().join(first))
        .unwrap();
    first.set_len(1_400_000).unwrap();

    // The next source is of a version without layouts.
    let local = restart(local);
    let mut fetch = start_fetch(&local.store, &peer.store, "web:1", target);
    let partial = fetch.open(digest, size, &list).unwrap();
    assert_eq!(partial.lacking(), [1]);
    assert!(transfer_part(&peer.store, &digest, &partial, 1) < 250_000);
    assert!(fetch.close(&partial).unwrap());
    drop((partial, fetch));

    let local = restart(local);
    let mut fetch = start_fetch(&local.store, &peer.store, "web:1", target);
    assert!(fetch.layers().unwrap().is_empty());
    let offer = local.store.offer(&digest).unwrap();
    let id = fetch.finish(&mut |_| {}).unwrap()[0].id;
    let file = fs::metadata(local.store.layers(&id).unwrap()[0].join("first")).unwrap();
    assert_eq!(
        (file.ino(), file.nlink()),
        (first.metadata().unwrap().ino(), 1)
    );
    let mut served = vec![0; 9000];
    offer.read(0, 0, &mut served).unwrap();
    assert!(layer(1).starts_with(&served));
}

#[test]
#[ignore = "needs root"]
fn a_wrong_layout_changes_no_layer() {
    let (peer, target) = node_with_image("web:1", layer(1));
    let layouts: [&[u64]; 6] = [
        &[513, 1_500_000],
        &[512, 1_499_999],
        &[512, 1_500_001],
        &[0, layer(1).len() as u64],
        &[900_000, 9000, 512, 1_500_000, 905_000, 9000],
        &[u64::MAX, 9000, 512, 1 << 40, 7],
    ];
    for numbers in layouts {
        let local = node();
        let mut fetch = start_fetch(&local.store, &peer.store, "web:1", target);
        let (digest, size) = fetch.layers().unwrap()[0];
        let layout: Vec<u8> = numbers.iter().flat_map(|it| it.to_be_bytes()).collect();
        let list = peer.store.blake3_chunks(&digest).unwrap();
        let partial = fetch
            .open_with_layout(digest, size, &list, &layout)
            .unwrap();
        for part in partial.lacking() {
            transfer_part(&peer.store, &digest, &partial, part);
        }
        assert!(fetch.close(&partial).unwrap());
        let id = fetch.finish(&mut |_| {}).unwrap()[0].id;
        let first = fs::read(local.store.layers(&id).unwrap()[0].join("first"));
        assert!(first.unwrap() == random_bytes(1, 1_500_000), "{numbers:?}");
        assert!(list_paths(&local.dir.path().join("blobs/partial")).is_empty());
    }
}

#[test]
fn a_stream_resumes_or_ends_at_any_offset() {
    let tar = layer(1);
    for cut in [
        0,
        100,
        512,
        513,
        1_500_512,
        1_500_700,
        1_502_208,
        2_000_000,
        tar.len(),
    ] {
        for end in [cut, tar.len()] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("blob");
            Appender::open(&path, 0)
                .unwrap()
                .append(&tar[..cut])
                .unwrap();
            assert_eq!(Appender::stored_bytes(&path), cut as u64);
            let mut appender = Appender::open(&path, u64::MAX).unwrap();
            appender.append(&tar[cut..end]).unwrap();
            let file = appender.finish().unwrap();
            let mut read = vec![0; end];
            assert_eq!(file.size().unwrap(), end as u64);
            file.read_exact_at(&mut read, 0).unwrap();
            assert!(tar.starts_with(&read), "{cut} {end}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_tar_that_its_layer_cannot_rebuild_ends_as_a_plain_file() {
    let twice = TarBuilder::new().file("a", random_bytes(1, 300_000));
    let twice = twice.file("a", random_bytes(2, 300_000)).finish();
    let (local, _) = node_with_image("web:1", twice.clone());
    let blobs = local.dir.path().join("blobs");
    assert!(fs::read(blobs.join("sha256").join(Digest::of(&twice).hex())).unwrap() == twice);
    assert!(!blobs.join("staged").exists());
}

#[test]
#[ignore = "needs root"]
fn a_task_gets_its_image_while_the_table_is_written() {
    let Node { dir, store } = node();
    let id = load(&store, &layout("x:1", &[hello_layer()]).tar()).unwrap()[0].id;
    // The table no longer fits into a pipe, so its writer blocks until this thread reads.
    store.note_use(&id, &"x".repeat(2 << 20));
    let pipe = dir.path().join("images/table.json.new");
    rustix::fs::mknodat(CWD, &pipe, FileType::Fifo, Mode::RWXU, 0).unwrap();
    std::thread::scope(|scope| {
        let tagging = scope.spawn(|| store.tag("x:1", "x:2"));
        let mut table = fs::File::open(&pipe).unwrap();
        assert!(store.inner.state.try_lock().is_ok());
        drop(store.hold(&store.resolve("x:1", None).unwrap().id));
        store.layers(&id).unwrap();
        io::copy(&mut table, &mut io::sink()).unwrap();
        assert!(tagging.join().unwrap().is_err(), "a pipe has no fsync");
    });
    assert!(store.resolve("x:2", None).is_err());
}
