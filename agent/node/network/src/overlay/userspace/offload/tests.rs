//! Tests of splitting and merging, against frames that are built one by one.

use super::tcp::{ACK, CWR, FIN, PSH};
use super::*;
use crate::overlay::userspace::checksum::Checksum;

/// The sequence number of a stream's first byte. It wraps in the second segment.
const START: u32 = u32::MAX - 1500;
const SEGMENT: usize = 1001;

#[derive(Clone, Copy, Debug)]
struct Stream {
    is_v6: bool,
    has_vlan: bool,
}

const V4: Stream = Stream {
    is_v6: false,
    has_vlan: false,
};
const V6: Stream = Stream { is_v6: true, ..V4 };
const TAGGED: Stream = Stream {
    has_vlan: true,
    ..V4
};

impl Stream {
    fn tcp_at(self) -> usize {
        14 + if self.has_vlan { 4 } else { 0 } + if self.is_v6 { 40 } else { 20 }
    }

    /// Builds the segment with `size` bytes from the start of the `index`th full segment.
    fn frame(self, index: usize, size: usize, flags: u8) -> Vec<u8> {
        let from = index * SEGMENT;
        let mut tcp = vec![0x80, 1, 0, 80];
        tcp.extend(START.wrapping_add(from as u32).to_be_bytes());
        tcp.extend([0, 0, 0, 9, 0x80, flags, 1, 0, 0, 0, 0, 0]);
        tcp.extend([1, 1, 8, 10, 0, 0, 0, 1, 0, 0, 0, 2]);
        tcp.extend((from..from + size).map(|at| (at % 251) as u8));
        let length = tcp.len() as u16;
        let addresses: Vec<u8> = (1..=if self.is_v6 { 32 } else { 8 }).collect();
        let pseudo_header = [&addresses[..], &[0, 6], &length.to_be_bytes()].concat();
        let checksum = Checksum::of(&pseudo_header).with(&tcp).finish();
        tcp[16..18].copy_from_slice(&checksum.to_be_bytes());
        let mut frame = vec![2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2];
        if self.has_vlan {
            frame.extend([0x81, 0, 0, 5]);
        }
        if self.is_v6 {
            let [high, low] = length.to_be_bytes();
            frame.extend([0x86, 0xdd, 0x60, 0, 0, 0, high, low, 6, 64]);
            return [frame, addresses, tcp].concat();
        }
        let [high, low] = (length + 20).to_be_bytes();
        let mut ip = vec![0x45, 0, high, low, 0, index as u8, 0x40, 0, 64, 6, 0, 0];
        ip.extend(addresses);
        let checksum = Checksum::of(&ip).finish();
        ip[10..12].copy_from_slice(&checksum.to_be_bytes());
        [frame, vec![8, 0], ip, tcp].concat()
    }

    fn frames(self, count: usize) -> Vec<Vec<u8>> {
        (0..count).map(|at| self.frame(at, SEGMENT, ACK)).collect()
    }

    /// Builds a packet to be segmented whose checksum is complete, as some drivers deliver it.
    fn packet(self, size: usize, flags: u8, segment_size: usize) -> Vec<u8> {
        let header = VirtioHeader {
            gso_type: if self.is_v6 { GSO_TCP_V6 } else { GSO_TCP_V4 },
            segment_size: segment_size as u16,
            ..VirtioHeader::decode(&PLAIN_HEADER)
        };
        [&header.encode()[..], &self.frame(0, size, flags)].concat()
    }
}

#[test]
fn a_large_packet_becomes_the_frames_that_tcp_would_have_sent() {
    for stream in [V4, V6, TAGGED] {
        let packet = stream.packet(2 * SEGMENT + 7, ACK | CWR | PSH | FIN, SEGMENT);
        let expected = vec![
            stream.frame(0, SEGMENT, ACK | CWR),
            stream.frame(1, SEGMENT, ACK),
            stream.frame(2, 7, ACK | PSH | FIN),
        ];
        assert_eq!(frames_of(&packet), Some(expected), "{stream:?}");
    }
}

#[test]
fn consecutive_segments_become_one_packet_that_splits_into_them() {
    for stream in [V4, V6, TAGGED] {
        let mut frames = stream.frames(5);
        frames.push(stream.frame(5, 33, ACK | PSH));
        let packets = packets_of(&frames);
        assert_eq!(packets.len(), 1, "{stream:?}");
        assert_eq!(frames_of(&packets[0]), Some(frames));
        let many = stream.frames(100);
        let packets = packets_of(&many);
        assert_eq!(packets.len(), 2);
        let again = packets.iter().flat_map(|it| frames_of(it).unwrap());
        assert!(again.eq(many));
    }
}

#[test]
fn segments_that_do_not_continue_each_other_pass_unchanged() {
    let assert_unchanged = |frames: [Vec<u8>; 2]| {
        let plain = frames.clone().map(|it| [&PLAIN_HEADER[..], &it].concat());
        assert_eq!(packets_of(&frames), plain);
    };
    for stream in [V4, V6] {
        let frame = |index, size, flags| stream.frame(index, size, flags);
        let first = || frame(0, SEGMENT, ACK);
        assert_unchanged([first(), frame(2, SEGMENT, ACK)]);
        assert_unchanged([first(), frame(1, SEGMENT + 1, ACK)]);
        assert_unchanged([first(), frame(1, 0, ACK)]);
        assert_unchanged([first(), frame(1, SEGMENT, ACK | FIN)]);
        assert_unchanged([frame(0, SEGMENT, ACK | PSH), frame(1, SEGMENT, ACK)]);
        assert_unchanged([first(), [frame(1, 2, ACK), vec![0; 4]].concat()]);
        // A change to any byte breaks a checksum or makes the headers differ.
        for at in 0..stream.tcp_at() + 40 {
            for which in 0..2 {
                let mut frames = [first(), frame(1, SEGMENT, ACK)];
                frames[which][at] ^= 0x10;
                assert_unchanged(frames);
            }
        }
    }
}

#[test]
fn a_partial_checksum_is_completed_and_never_zero() {
    let header = VirtioHeader {
        needs_checksum: true,
        checksum_start: 2,
        checksum_offset: 2,
        ..VirtioHeader::decode(&PLAIN_HEADER)
    };
    let complete = |frame: &[u8]| frames_of(&[&header.encode()[..], frame].concat());
    let expected = vec![9, 9, 1, 2, !4, !2, 3];
    assert_eq!(complete(&[9, 9, 1, 2, 0, 0, 3]), Some(vec![expected]));
    let expected = vec![9, 9, 0xff, 0, 0xff, 0xff];
    assert_eq!(complete(&[9, 9, 0xff, 0, 0, 0xff]), Some(vec![expected]));
    assert_eq!(complete(&[9, 9, 1, 2, 0]), None);
}

#[test]
fn malformed_packets_are_refused_without_a_panic() {
    assert_eq!(frames_of(&V4.packet(100, ACK, 0)), None);
    assert_eq!(frames_of(&V4.packet(0, ACK, 100)), None);
    assert_eq!(frames_of(&V4.packet(60_000, ACK, 1)), None);
    for stream in [V4, V6, TAGGED] {
        let packet = packets_of(&stream.frames(2)).remove(0);
        for at in 0..HEADER_BYTES + stream.tcp_at() + 40 {
            check_round_trip(&packet[..at]);
            for byte in [0, 1, 4, 0x2b, 0x4f, 0x81, 0xf0, 0xff] {
                let mut changed = packet.clone();
                changed[at] = byte;
                check_round_trip(&changed);
            }
        }
    }
}
