//! The HTTP and TLS code that the registry client, the webhooks, the agent and the client share.
//!
//! | module | responsibility |
//! |---|---|
//! | `client` | one blocking request and its response |
//! | `dial`, `proxy` | the connection: name lookup, addresses and proxies |
//! | `tls`, `ciphers` | trusted CAs, client certificates and the choice of cipher |
//! | `url` | the parts of a URL |
//! | `webhook` | calls a URL that a user has configured |
//! | `file_server` | reads and writes the files of a WebDAV server or a bucket |
//! | `sender` | sends requests on one connection |
//! | `stream` | adapts a stream for hyper, for clients and servers |
//!
//! The crate knows nothing of images or clusters. `skep-images` re-exports the items that it has
//! released, so those keep their signatures.

mod ciphers;
mod client;
mod dial;
mod error;
mod file_server;
mod keep_alive;
mod lookup;
mod proxy;
mod sender;
mod stream;
mod timeout;
mod tls;
pub mod url;
mod webhook;
#[cfg(windows)]
mod windows_roots;

pub use ciphers::CipherPreference;
pub use client::{Client, ContactState, HttpRequest, HttpResponse, UploadBody, post_json};
pub use dial::{Resolver, is_in_hosts_file, set_resolver};
pub use error::{Error, Kind, Result};
pub use file_server::{FileError, FileServer, Remainder, SmallFile};
pub use lookup::lookup_by_system;
pub use proxy::Proxies;
pub use sender::{RequestSender, handshake};
pub use stream::{HttpStream, http_stream};
pub use tls::{CERTS_DIR, TlsConfigs, insecure_verifier, system_ca_bundle};
pub use webhook::{Verdict, Webhook};
