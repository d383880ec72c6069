//! Turns a packet from a TAP device into frames: completes checksums and segments TCP.

use super::tcp::{CWR, FIN, IPV4_ID, PSH, TCP_CHECKSUM, TCP_FLAGS, TcpLayout, field, set_field};
use super::{GSO_NONE, GSO_TCP_V4, GSO_TCP_V6, HEADER_BYTES, VirtioHeader};
use crate::overlay::userspace::checksum::Checksum;

/// Maximum frames per packet: 64 kB in segments of 32 bytes, far below any real path's size.
const SEGMENTS_MAX: usize = 2048;

/// Calls `send` with the packet's frames, at least one. Each frame has two parts, and the first
/// holds all headers. Returns `None` for a malformed packet.
pub(crate) fn split<T>(packet: &mut [u8], send: impl FnOnce(&[[&[u8]; 2]]) -> T) -> Option<T> {
    let (header, frame) = packet.split_first_chunk_mut::<HEADER_BYTES>()?;
    let header = VirtioHeader::decode(header);
    match header.gso_type {
        GSO_NONE => {
            if header.needs_checksum {
                complete_checksum(header, frame)?;
            }
            Some(send(&[[&*frame, &[]]]))
        }
        GSO_TCP_V4 | GSO_TCP_V6 => {
            let tcp_hint = header.needs_checksum.then_some(header.checksum_start);
            let layout = TcpLayout::parse(frame, tcp_hint.map(usize::from))?;
            let headers = segment_headers(header, layout, frame)?;
            let payloads = frame[layout.payload..].chunks(header.segment_size.into());
            let frames = headers.chunks(layout.payload).zip(payloads);
            let frames: Vec<[&[u8]; 2]> = frames.map(Into::into).collect();
            Some(send(&frames))
        }
        _ => None,
    }
}

fn complete_checksum(header: VirtioHeader, frame: &mut [u8]) -> Option<()> {
    let covered = frame.get_mut(usize::from(header.checksum_start)..)?;
    let checksum = match Checksum::of(covered).finish() {
        // In UDP, 0 means that there is no checksum.
        0 => u16::MAX,
        checksum => checksum,
    };
    let rest = covered.get_mut(usize::from(header.checksum_offset)..)?;
    *rest.first_chunk_mut::<2>()? = checksum.to_be_bytes();
    Some(())
}

/// Returns the headers of all segments, one after the other.
fn segment_headers(header: VirtioHeader, layout: TcpLayout, frame: &[u8]) -> Option<Vec<u8>> {
    let TcpLayout { ip, tcp, .. } = layout;
    let (template, payload) = frame.split_at(layout.payload);
    let size = usize::from(header.segment_size);
    let count = (size > 0).then(|| payload.len().div_ceil(size))?;
    let tcp_length = u16::try_from(frame.len() - tcp).ok()?;
    if !(1..=SEGMENTS_MAX).contains(&count) {
        return None;
    }
    // The kernel's partial sum is right even with a routing header, but includes the length.
    let addresses = if header.needs_checksum {
        Checksum::of(&frame[tcp + TCP_CHECKSUM..][..2]).with_field(!tcp_length)
    } else {
        layout.address_sum(frame)
    };
    let sequence = layout.sequence(frame);
    let id = field(frame, ip + IPV4_ID);
    let mut all = template.repeat(count);
    let segments = all.chunks_mut(template.len()).zip(payload.chunks(size));
    for (index, (headers, payload)) in segments.enumerate() {
        let frame_size = headers.len() + payload.len();
        if !layout.is_v6 {
            set_field(headers, ip + IPV4_ID, id.wrapping_add(index as u16));
        }
        layout.finish_ip_header(headers, frame_size);
        layout.set_sequence(headers, sequence.wrapping_add((index * size) as u32));
        if index > 0 {
            headers[tcp + TCP_FLAGS] &= !CWR;
        }
        if index + 1 < count {
            headers[tcp + TCP_FLAGS] &= !(FIN | PSH);
        }
        set_field(headers, tcp + TCP_CHECKSUM, 0);
        let sum = addresses.with_field((frame_size - tcp) as u16);
        let checksum = sum.with(&headers[tcp..]).with(payload).finish();
        set_field(headers, tcp + TCP_CHECKSUM, checksum);
    }
    Some(all)
}
