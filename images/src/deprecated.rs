//! The released names of public items that were renamed or moved.
//!
//! Each module here is re-exported by the module that it is named after, so that programs written
//! against the old paths still compile. They are re-exports and not type aliases, because a type
//! alias cannot construct a tuple struct or import an enum's variants. What moved to `skep-http` and
//! returns an error has a wrapper, which keeps this crate's error type.

use crate::error::Result;
use std::sync::Arc;
use std::time::Duration;

#[rustfmt::skip]
#[cfg(target_os = "linux")]
pub(crate) mod root {
    #[deprecated] pub use crate::OciLayout as Layout;
    #[deprecated] pub use crate::LoadedImage as Loaded;
    #[deprecated] pub use crate::PruneReport as Pruned;
    #[deprecated] pub use crate::ImageSummary as Summary;
    #[deprecated] pub use crate::UNCOMPRESSED_RATIO_MAX as UNPACKED_MAX;
    #[deprecated] pub use crate::DiskUsage as Usage;
    #[deprecated] pub use crate::ImageUse as Use;
    #[deprecated] pub use crate::decompress as plain;
}

#[rustfmt::skip]
pub(crate) mod bundle {
    #[cfg(target_os = "linux")]
    #[deprecated] pub use crate::bundle::FetchLayer as Bring;
    #[deprecated] pub use crate::bundle::BundleImage as Listed;
    #[deprecated] pub use crate::bundle::BundleOptions as Recipe;
}

#[rustfmt::skip]
pub(crate) mod registry {
    #[deprecated] pub use crate::registry::insecure_verifier as anybody;
    #[deprecated] pub use crate::registry::system_ca_bundle as host_authorities;
    #[deprecated] pub use crate::registry::post_json as post;
}

/// Posts JSON to a server other than a registry. Returns the response's status and body.
///
/// # Errors
/// Fails if the response is incomplete or exceeds the size limit for documents.
pub fn post_json(
    url: &str,
    json: &serde_json::Value,
    tls: Arc<rustls::ClientConfig>,
    timeout: Duration,
) -> Result<(u16, Vec<u8>)> {
    Ok(skep_http::post_json(url, json, tls, timeout)?)
}

/// [`skep_http::Webhook`], with this crate's error type.
pub struct Webhook {
    inner: skep_http::Webhook,
}

impl Webhook {
    /// # Errors
    /// The text is no HTTP or HTTPS URL.
    pub fn parse(text: &str) -> Result<Self> {
        let inner = skep_http::Webhook::parse(text)?;
        Ok(Self { inner })
    }

    /// Returns the scheme, host and port.
    pub fn origin(&self) -> String {
        self.inner.origin()
    }

    /// Posts `json`, or without it sends a GET. Blocks.
    ///
    /// # Errors
    /// No 2xx status arrives within the timeout.
    pub fn call(&self, json: Option<String>, timeout: Duration) -> Result<()> {
        Ok(self.inner.call(json, timeout)?)
    }
}

/// cargo-semver-checks does not look into other crates, so the compiler checks these items.
#[cfg(test)]
mod compat {
    use crate::registry::{self, CipherPreference, Proxies};
    use rustls::client::danger::ServerCertVerifier;
    use rustls::crypto::CryptoProvider;
    use std::io;
    use std::net::SocketAddr;
    use std::path::PathBuf;
    use std::sync::Arc;

    type Resolver = fn(&str, u16) -> io::Result<Vec<SocketAddr>>;

    const _: fn(PathBuf) -> io::Result<String> = crate::read_text;
    const _: fn(Resolver) = registry::set_resolver;
    const _: Option<registry::Resolver> = None::<Resolver>;
    const _: fn(&str) -> bool = registry::is_in_hosts_file;
    const _: fn() -> Option<PathBuf> = registry::system_ca_bundle;
    const _: fn() -> Arc<dyn ServerCertVerifier> = registry::insecure_verifier;
    const _: fn() -> CipherPreference = CipherPreference::detect;
    const _: fn(CipherPreference) -> Arc<CryptoProvider> = CipherPreference::provider;
    const _: fn(CipherPreference, &mut rustls::ServerConfig) = CipherPreference::apply_to;
    const _: fn(CipherPreference) = |(CipherPreference::AesGcm | CipherPreference::ChaCha20)| ();
    const _: fn() -> Proxies = Proxies::from_environment;
    const _: fn(&Proxies) -> Proxies = Proxies::masked;
    const _: fn(Proxies) -> [String; 3] =
        |Proxies {
             http,
             https,
             no_proxy,
         }| [http, https, no_proxy];
    #[cfg(target_os = "linux")]
    const _: fn(&Arc<std::fs::File>) -> io::Result<()> = |file| {
        let mut writeback = crate::Writeback::default();
        let _: u64 = writeback.copy(io::empty(), file)?;
        io::Write::flush(&mut writeback.writer(file))?;
        writeback.wrote(file, 0_usize)?;
        writeback.finish()
    };

    #[test]
    fn the_wrappers_return_this_crates_error() {
        let error: Option<crate::Error> = registry::Webhook::parse("ftp://nas/").err();
        assert_eq!(error.map(|error| error.kind), Some(crate::Kind::Invalid));
    }
}
