//! Fuzzes overlay frames. Datagrams from a peer must be rejected or yield a valid frame, and a
//! fragmented frame must reassemble in any order. An ARP or NDP request from a container must yield
//! a reply that is not itself a request. A packet from a TAP device must be refused, or split into
//! TCP segments that can be coalesced (GRO) and segmented again.
#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_control::wire::overlay_frames::{FRAME_MAX, Reader, datagrams};

fuzz_target!(|bytes: &[u8]| {
    skep_network::fuzz::neighbor_request(bytes);
    skep_network::fuzz::tap_packet(bytes);
    let mut reader = Reader::default();
    // Each datagram has a one-byte length prefix, so that one input can hold several fragments.
    let mut rest = bytes;
    while let Some((length, more)) = rest.split_first() {
        let (datagram, more) = more.split_at(more.len().min((*length).into()));
        if let Ok(Some(frame)) = reader.read(datagram) {
            assert!(frame.bytes.len() <= FRAME_MAX && frame.vni < 1 << 24);
        }
        rest = more;
    }
    let Some((&[size, rotation, number], frame)) = bytes.split_first_chunk::<3>() else {
        return;
    };
    let size = 64 + usize::from(size);
    let mut fragments: Vec<Vec<u8>> = datagrams(7, frame, number.into(), size).collect();
    let Some(count) = fragments.len().checked_sub(1) else {
        // The frame is empty, or needs more fragments than any real connection would.
        return;
    };
    fragments.rotate_left(usize::from(rotation) % (count + 1));
    // Frame numbers are per connection, so use a fresh reader.
    let mut reader = Reader::default();
    for (at, fragment) in fragments.iter().enumerate() {
        let read = reader.read(fragment).expect("it was written here");
        let read = read.map(|frame| frame.bytes.into_owned());
        assert_eq!(read.as_deref(), (at == count).then_some(frame));
    }
});
