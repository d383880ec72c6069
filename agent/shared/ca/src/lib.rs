//! A swarm's CA, its certificates and its join tokens, for the agent and for the client. Nothing
//! here reads a file or opens a socket.

pub mod base36;
pub mod ca;
pub mod certificate;
mod pkcs8;
mod token;

pub use ca::RootCa;
pub use certificate::{Certificate, TlsInfo, digest, parse_pem_certs};
pub use token::JoinToken;

use ring::rand::{SecureRandom as _, SystemRandom};
use skep_base::error::{Error, Result};
use skep_base::provision::FleetKeys;
use skep_model::{ID_LEN, NodeId};
use std::time::{SystemTime, UNIX_EPOCH};

/// Derives a node ID from a raw public key: the last 25 base-36 digits of its SHA-256, read as a
/// number. IDs are uniformly distributed to within one part in 2^126.
pub fn node_id(public: &[u8]) -> NodeId {
    let mut digest = [0; 32];
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, public).as_ref());
    let digits = base36::encode(digest);
    NodeId(digits[base36::DIGEST_DIGITS - ID_LEN..].to_owned())
}

/// Generates the CA and the worker token of a swarm that does not exist yet.
pub fn create_fleet_keys() -> Result<FleetKeys> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let ca = RootCa::create(now.map_or(0, |since| since.as_secs()))?;
    Ok(FleetKeys {
        founder_pem: [ca.certificate_pem(), ca.key_pem()].concat(),
        certificate_pem: ca.certificate_pem().to_owned(),
        worker_token: JoinToken::create(&ca)?.text,
    })
}

fn fill_random(bytes: &mut [u8]) -> Result<()> {
    let filled = SystemRandom::new().fill(bytes);
    filled.map_err(|_| Error::internal("the system's random number generator failed"))
}
