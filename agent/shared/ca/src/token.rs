//! Join tokens: `SWMTKN-1-<CA digest>-<secret>`.

use super::RootCa;
use super::base36::{self, DIGEST_DIGITS};
use skep_base::error::{Error, Result};
use skep_model::ID_LEN;
use std::str::FromStr;

/// A join token. It identifies the CA to trust and authorizes the join.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The digest of the CA certificate, as 50 base-36 digits.
    pub digest: String,
    /// The full token, which the managers compare.
    pub text: String,
}

impl JoinToken {
    /// Creates a token with a random secret, for a swarm that will have `ca` as its CA.
    pub fn create(ca: &RootCa) -> Result<Self> {
        let mut bytes = [0; 32];
        crate::fill_random(&mut bytes)?;
        // The least significant digits are evenly distributed.
        let secret = base36::encode(bytes).split_off(DIGEST_DIGITS - ID_LEN);
        format!("SWMTKN-1-{}-{secret}", ca.digest()).parse()
    }
}

impl FromStr for JoinToken {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        // Pasted tokens come with line ends, spaces and byte order marks.
        let text = text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
        let parts: Vec<&str> = text.split('-').collect();
        let is_base36 = |part: &str, len| {
            let is_digit = |b: u8| b.is_ascii_digit() || b.is_ascii_lowercase();
            part.len() == len && part.bytes().all(is_digit)
        };
        match parts[..] {
            ["SWMTKN", "1", digest, secret]
                if is_base36(digest, DIGEST_DIGITS) && is_base36(secret, ID_LEN) =>
            {
                Ok(Self {
                    digest: digest.to_owned(),
                    text: text.to_owned(),
                })
            }
            // Docker's error text. It omits the token, which is a secret.
            _ => Err(Error::invalid("invalid join token")),
        }
    }
}
