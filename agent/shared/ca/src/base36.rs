//! Formats 256-bit numbers in base 36, as Swarm does for digests.

/// The number of base-36 digits needed for 256 bits.
pub const DIGEST_DIGITS: usize = 50;

/// Formats a digest as 50 base-36 digits, most significant first, padded with zeros.
pub fn encode(digest: [u8; 32]) -> String {
    const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let mut number = digest;
    let mut text = [b'0'; DIGEST_DIGITS];
    for digit in text.iter_mut().rev() {
        let mut rest = 0_u32;
        for byte in &mut number {
            let value = (rest << 8) | u32::from(*byte);
            // `value` is below 36 × 256, so the quotient fits in a byte.
            *byte = (value / 36) as u8;
            rest = value % 36;
        }
        *digit = DIGITS[rest as usize];
    }
    text.iter().map(|digit| char::from(*digit)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_the_smallest_and_largest_digests() {
        assert_eq!(encode([0; 32]), "0".repeat(50));
        let mut one = [0; 32];
        one[31] = 37;
        assert_eq!(encode(one), format!("{}11", "0".repeat(48)));
        // 2^256 - 1, computed independently.
        let all = encode([255; 32]);
        assert_eq!(all, "6dp5qcb22im238nr3wvp0ic7q99w035jmy2iw7i6n43d37jtof");
    }
}
