//! The one parser of mDNS packets. It builds on every system, because the client reads them too.

use simple_dns::Packet;

/// Largest packet that is read, in bytes.
pub const PACKET_MAX: usize = 1500;

/// Parses a packet, or returns `None` if it is malformed. Checks the header's counts first, because
/// the parser allocates by them and a 12-byte header can claim 65,535 records.
pub fn parse(bytes: &[u8]) -> Option<Packet<'_>> {
    /// The root's name, a type and a class.
    const QUESTION_BYTES_MIN: usize = 5;
    /// The root name, a type, a class, a TTL and a length.
    const RECORD_BYTES_MIN: usize = 11;
    let count = |at: usize| {
        let bytes = bytes.get(at..at + 2)?;
        Some(usize::from(u16::from_be_bytes(bytes.try_into().ok()?)))
    };
    let records = count(6)? + count(8)? + count(10)?;
    let min_length = count(4)? * QUESTION_BYTES_MIN + records * RECORD_BYTES_MIN;
    let fits = min_length <= bytes.len();
    fits.then(|| Packet::parse(bytes).ok()).flatten()
}
