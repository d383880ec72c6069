//! The released names of public items that were renamed or moved.
//!
//! Each module here is re-exported by the module that it is named after, so that programs written
//! against the old paths still compile. They are re-exports and not type aliases, because a type
//! alias cannot construct a tuple struct or import an enum's variants.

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
