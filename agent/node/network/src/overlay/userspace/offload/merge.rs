//! Turns frames into packets for a TAP device, with consecutive segments of a TCP stream in one.
//!
//! Invariants: frames keep their order. The kernel does not verify the checksum of a merged packet,
//! so only segments with correct checksums are merged. Any other frame passes unchanged.

use super::tcp::{
    ACK, IPV4_ADDRESSES, IPV4_BYTES, IPV4_CHECKSUM, IPV4_FRAGMENT, IPV4_ID, IPV4_LENGTH,
    IPV6_LENGTH, IPV6_NEXT_HEADER, PSH, TCP_ACKNOWLEDGED, TCP_CHECKSUM, TCP_FLAGS, TCP_SEQUENCE,
    TCP_URGENT, TCP_WINDOW, TcpLayout, field, set_field,
};
use super::{GSO_TCP_V4, GSO_TCP_V6, PLAIN_HEADER, VirtioHeader};
use crate::overlay::userspace::checksum::Checksum;
use std::io::IoSlice;

/// Maximum frames per packet. Full-sized segments reach [`MERGED_BYTES_MAX`] first.
const SEGMENTS_MAX: usize = 64;
/// Maximum size of a merged frame, so that its length fits into the IP header.
const MERGED_BYTES_MAX: usize = u16::MAX as usize;
/// The "don't fragment" flag of IPv4.
const DONT_FRAGMENT: u16 = 0x4000;

/// Calls `write` for each packet, with its first frame and its parts. All frames of a packet have
/// the same addresses and protocol.
pub(crate) fn merge(mut frames: &[&[u8]], mut write: impl FnMut(&[u8], &[IoSlice<'_>])) {
    while let [first, rest @ ..] = frames {
        let Some((layout, run)) = leading_run(frames) else {
            write(first, &[IoSlice::new(&PLAIN_HEADER), IoSlice::new(first)]);
            frames = rest;
            continue;
        };
        let (virtio, headers) = merged_headers(layout, run);
        let payloads = run.iter().map(|frame| &frame[layout.payload..]);
        let virtio = virtio.encode();
        let parts = [&virtio[..], &headers[..]].into_iter().chain(payloads);
        let parts: Vec<IoSlice<'_>> = parts.map(IoSlice::new).collect();
        write(first, &parts);
        frames = &frames[run.len()..];
    }
}

/// Returns the leading frames that can be merged, if there are at least two.
fn leading_run<'a>(frames: &'a [&'a [u8]]) -> Option<(TcpLayout, &'a [&'a [u8]])> {
    let [first, _, ..] = frames else {
        return None;
    };
    let layout = TcpLayout::parse(first, None)?;
    let mut count = 1;
    let mut size = first.len();
    for pair in frames.windows(2).take(SEGMENTS_MAX - 1) {
        let previous = pair[0];
        let next = pair[1];
        size += next.len().saturating_sub(layout.payload);
        let can_merge = size <= MERGED_BYTES_MAX
            && previous.len() == first.len()
            && continues(layout, previous, next)
            && (count > 1 || is_intact(layout, first))
            && is_intact(layout, next);
        if !can_merge {
            break;
        }
        count += 1;
    }
    (count > 1).then(|| (layout, &frames[..count]))
}

/// Returns whether `next` carries the data after `previous`, with otherwise equal headers.
fn continues(layout: TcpLayout, previous: &[u8], next: &[u8]) -> bool {
    let TcpLayout { ip, tcp, .. } = layout;
    if next.len() <= layout.payload || next.len() > previous.len() {
        return false;
    }
    let same = |from: usize, to: usize| previous[from..to] == next[from..to];
    let has_same_addresses = if layout.is_v6 {
        same(0, ip + IPV6_LENGTH) && same(ip + IPV6_NEXT_HEADER, tcp + TCP_SEQUENCE)
    } else {
        let id = |frame: &[u8]| field(frame, ip + IPV4_ID);
        // The ID matters only if a router may fragment the segment.
        let is_whole = match field(next, ip + IPV4_FRAGMENT) {
            DONT_FRAGMENT => true,
            fragment => fragment == 0 && id(next) == id(previous).wrapping_add(1),
        };
        is_whole
            && tcp == ip + IPV4_BYTES
            && same(0, ip + IPV4_LENGTH)
            && same(ip + IPV4_FRAGMENT, ip + IPV4_CHECKSUM)
            && same(ip + IPV4_ADDRESSES, tcp + TCP_SEQUENCE)
    };
    let sent = (previous.len() - layout.payload) as u32;
    has_same_addresses
        && layout.sequence(next) == layout.sequence(previous).wrapping_add(sent)
        && previous[tcp + TCP_FLAGS] == ACK
        && next[tcp + TCP_FLAGS] & !PSH == ACK
        && same(tcp + TCP_ACKNOWLEDGED, tcp + TCP_FLAGS)
        && same(tcp + TCP_WINDOW, tcp + TCP_CHECKSUM)
        && same(tcp + TCP_URGENT, layout.payload)
}

/// Returns whether a segment's length and checksums are correct.
fn is_intact(layout: TcpLayout, frame: &[u8]) -> bool {
    let (at, length) = layout.ip_length(frame.len());
    let segment = &frame[layout.tcp..];
    let pseudo_header = layout.address_sum(frame).with_field(segment.len() as u16);
    usize::from(field(frame, at)) == length
        && (layout.is_v6 || Checksum::of(&frame[layout.ip..layout.tcp]).finish() == 0)
        && pseudo_header.with(segment).finish() == 0
}

fn merged_headers(layout: TcpLayout, run: &[&[u8]]) -> (VirtioHeader, Vec<u8>) {
    let first = run[0];
    let last = run[run.len() - 1];
    let tcp = layout.tcp;
    let segment_size = first.len() - layout.payload;
    let size = segment_size * (run.len() - 1) + last.len();
    let mut headers = first[..layout.payload].to_vec();
    layout.finish_ip_header(&mut headers, size);
    headers[tcp + TCP_FLAGS] = last[tcp + TCP_FLAGS];
    let pseudo_header = layout.address_sum(first).with_field((size - tcp) as u16);
    set_field(&mut headers, tcp + TCP_CHECKSUM, pseudo_header.partial());
    let virtio = VirtioHeader {
        needs_checksum: true,
        gso_type: if layout.is_v6 { GSO_TCP_V6 } else { GSO_TCP_V4 },
        headers_size: layout.payload as u16,
        segment_size: segment_size as u16,
        checksum_start: tcp as u16,
        checksum_offset: TCP_CHECKSUM as u16,
    };
    (virtio, headers)
}
