//! Random IDs for containers, exec sessions and anonymous volumes.

use skep_base::error::{Error, Result};

/// Returns a random ID of 64 hexadecimal characters.
///
/// The first 12 characters are a container's host name and its DNS name on its networks. They are
/// never all digits, which would otherwise happen in 1 of 280 IDs. The C library treats such a name
/// as an invalid IP address and sends no DNS query.
pub fn random_id() -> Result<String> {
    loop {
        let mut bytes = [0_u8; 32];
        rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
            .map_err(|e| Error::internal(format!("no randomness: {e}")))?;
        let id: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        if id.bytes().take(12).any(|digit| !digit.is_ascii_digit()) {
            return Ok(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_id_is_never_all_digits() {
        for _ in 0..10_000 {
            let id = random_id().expect("an id");
            assert_eq!(id.len(), 64);
            assert!(id[..12].parse::<u64>().is_err(), "{id}");
        }
    }
}
