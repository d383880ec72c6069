//! The content of a `.access` file: a client's private key, and how to recognize its swarm.

use rcgen::{KeyPair, PublicKeyData as _};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::{IpAddr, SocketAddr};

const FORMAT: u32 = 1;
const PORT: u16 = 2377;

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct KeyFile {
    skep_access: u32,
    /// The name under which it is imported by default. It may be empty.
    pub fleet: String,
    /// Where to look besides the LAN, as `HOST` or `HOST:PORT`.
    pub addresses: Vec<String>,
    /// The CA's certificate in PEM, or several during a rotation.
    pub(crate) trust_root: String,
    private_key: String,
}

impl KeyFile {
    pub fn generate(fleet: &str, trust_root: &str) -> io::Result<Self> {
        skep_ca::parse_pem_certs(trust_root).map_err(io::Error::other)?;
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).map_err(io::Error::other)?;
        Ok(Self {
            skep_access: FORMAT,
            fleet: fleet.to_owned(),
            addresses: Vec::new(),
            trust_root: trust_root.to_owned(),
            private_key: key.serialize_pem(),
        })
    }

    pub fn parse(text: &str) -> io::Result<Self> {
        let file: Self = serde_json::from_str(text).unwrap_or_default();
        let is_whole = file.pair().is_ok() && skep_ca::parse_pem_certs(&file.trust_root).is_ok();
        match file.skep_access {
            FORMAT if is_whole => Ok(file),
            0 | FORMAT => Err(io::Error::other(
                "not an access key, or a damaged one: use a file that `skep fleet init` or \
                 `skep access create` wrote",
            )),
            _ => Err(io::Error::other(
                "a newer skep wrote this key: upgrade this client",
            )),
        }
    }

    pub fn to_text(&self) -> io::Result<String> {
        Ok(serde_json::to_string(self)? + "\n")
    }

    /// Returns the digest of the public key, which is all that the swarm stores.
    pub fn id(&self) -> io::Result<String> {
        Ok(skep_ca::node_id(self.pair()?.der_bytes()).0)
    }

    pub(crate) fn pair(&self) -> io::Result<KeyPair> {
        KeyPair::from_pem(&self.private_key).map_err(io::Error::other)
    }
}

/// Returns `HOST` or `HOST:PORT` as the latter, or `None` if it is neither.
pub fn with_port(address: &str) -> Option<String> {
    let of_ip = address.parse::<IpAddr>().map(|ip| (ip, PORT).into());
    if let Ok(addr) = address.parse::<SocketAddr>().or(of_ip) {
        return Some(addr.to_string());
    }
    let (host, port) = match address.split_once(':') {
        Some((host, port)) => (host, port.parse().ok()?),
        None => (address, PORT),
    };
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    (!host.is_empty() && host.chars().all(is_allowed)).then(|| format!("{host}:{port}"))
}
