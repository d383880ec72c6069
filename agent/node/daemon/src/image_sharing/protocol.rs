//! The wire protocol for image requests between nodes, with one request per stream. Each value is
//! encoded with postcard and has a 4-byte little-endian length prefix.

use super::copies::CopyRequest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_control::distribution::copies::Removal;
use skep_control::distribution::pull_lease::PullStatus;
use skep_control::distribution::scheduler::{PartRequest, PartResponse};
use skep_images::Digest;
use skep_model::NodeId;
use smol::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use std::io;
use std::time::Duration;

/// Timeout for a simple response over a slow link, and between two reads or writes of a part.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum request size in bytes. The bitmap of a layer's parts takes at most 8 KB.
pub(super) const REQUEST_BYTES_MAX: usize = 32 << 10;
/// Maximum size of a document, including framing, in bytes.
pub(super) const DOCUMENT_BYTES_MAX: usize = (8 << 20) + 64;
/// Maximum size of the `PartOffer` message that precedes a part, in bytes.
pub(super) const OFFER_BYTES_MAX: usize = 4 << 10;

/// An image request. Add new variants at the end. A node that does not know a variant closes the
/// stream.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum ImageRequest {
    /// Resolves an image name. The response is its [`Distribution`](skep_images::Distribution) as
    /// JSON, or none.
    #[serde(rename = "Name")]
    Resolve(String),
    /// Requests a manifest, an index or a config.
    Document(Digest),
    /// No node answers this. It holds its place, because the variants are numbered on the wire.
    Chunks(Digest),
    /// Requests any one of the wanted parts of a layer. The server responds with [`PartOffer`], the
    /// client sends the byte ranges that it needs, and the server sends those bytes.
    Part {
        layer: Digest,
        #[serde(rename = "wish")]
        request: PartRequest,
    },
    /// A manager's request that the node fetch an image. The response is the error message, if any.
    #[serde(rename = "Bring")]
    Prefetch(String),
    /// Queries whether a service runs the image with this manifest or index, or would roll back to
    /// it. Only managers know.
    #[serde(rename = "Missed")]
    InUse(Digest),
    /// Reports the sender's pull status for an image that only a registry has. The leader responds
    /// with what to do next.
    Pull {
        image: String,
        #[serde(rename = "said")]
        status: PullStatus,
    },
    /// Requests a sample of a layer's content, used to find similar local layers.
    Sample(Digest),
    /// Queries whether the image was pulled for a task from the registry in `name`.
    Cached { image: Digest, name: String },
    /// Queries which of these images, given by digest or fully qualified tag, `node` may download.
    /// Only managers know.
    #[serde(rename = "Needed")]
    Authorize { node: NodeId, names: Vec<String> },
    /// A worker's request for a grant for a base layer of a bundle that it is deploying. The
    /// response is whether it is granted. The grant lasts until the stream ends.
    #[serde(rename = "Deploying")]
    Grant(Digest),
    /// A document of an image that the sender is authorized for. The authorization then extends to
    /// the digests in it. The response is an acknowledgement.
    #[serde(rename = "Shows")]
    ReportDocument(Vec<u8>),
    /// A manager's order to confirm or fetch a copy. The response is its outcome.
    Keep(CopyRequest),
    /// Asks the leader whether the sender may remove the image with these digests and tags. The
    /// response is the service for which it must keep it, if any.
    Release(Vec<String>, Removal),
    /// Tells the leader that a user has set this tag on the sender. The response is an
    /// acknowledgement.
    Tag(String, Digest),
    /// Asks the leader for the latest load of a fully qualified tag.
    LatestLoad(String),
    /// Like `Resolve`, for that load only.
    LatestImage(String),
    /// Requests where the files of an uncompressed layer are in its tar.
    Layout(Digest),
    /// Like `Chunks`, with BLAKE3 hashes.
    Blake3Chunks(Digest),
}

impl ImageRequest {
    /// Returns the blob whose content the response would reveal, in whole or in part.
    pub(super) fn content(&self) -> Option<Digest> {
        match self {
            Self::Document(blob)
            | Self::Chunks(blob)
            | Self::Blake3Chunks(blob)
            | Self::Sample(blob)
            | Self::Layout(blob)
            | Self::Part { layer: blob, .. } => Some(*blob),
            Self::Resolve(_)
            | Self::Prefetch(_)
            | Self::InUse(_)
            | Self::Pull { .. }
            | Self::Cached { .. }
            | Self::Authorize { .. }
            | Self::Keep(_)
            | Self::Release(..)
            | Self::Tag(..)
            | Self::LatestLoad(_)
            | Self::LatestImage(_)
            | Self::Grant(_)
            | Self::ReportDocument(_) => None,
        }
    }
}

/// A node's response to a request for a part of a layer.
#[derive(Serialize, Deserialize)]
pub(super) struct PartOffer {
    pub(super) answer: PartResponse,
    /// Other nodes that are downloading the same layer.
    #[serde(rename = "others")]
    pub(super) peers: Vec<NodeId>,
}

/// Byte ranges in a layer, as offset and length.
pub(super) type Ranges = Vec<(u64, u32)>;

pub(super) async fn write_message<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin),
    value: &T,
) -> io::Result<()> {
    let bytes = postcard::to_vec(value).map_err(io::Error::other)?;
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    stream.write_all(&length.to_le_bytes()).await?;
    stream.write_all(&bytes).await
}

/// Reads a length-prefixed value of at most `max` bytes.
pub(super) async fn read_message<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    max: usize,
) -> io::Result<T> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).await?;
    let length = u32::from_le_bytes(length) as usize;
    if length > max {
        return Err(invalid_data(&format!(
            "message too large: {length} bytes, where the limit is {max}"
        )));
    }
    // Grow the buffer as data arrives, so that a false length allocates nothing.
    let mut bytes = Vec::new();
    stream.take(length as u64).read_to_end(&mut bytes).await?;
    postcard::from_bytes(&bytes).map_err(|_| invalid_data("the message cannot be read"))
}

/// Runs `future` with a timeout, whose expiry is an I/O error like any other.
pub(super) async fn with_timeout<T>(
    timeout: Duration,
    future: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let expired = || io::Error::new(io::ErrorKind::TimedOut, "no response in time");
    let result = skep_base::clock::with_timeout(timeout, future).await;
    result.ok_or_else(expired)?
}

fn invalid_data(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_one_frame_and_rejects_oversized_or_truncated_frames() {
        smol::future::block_on(async {
            let mut endless = smol::io::repeat(0xff);
            let error = read_message::<Vec<u8>>(&mut endless, 100)
                .await
                .unwrap_err();
            let expected = "message too large: 4294967295 bytes, where the limit is 100";
            assert_eq!(error.to_string(), expected);

            let mut encoded = Vec::new();
            write_message(&mut encoded, &"short").await.unwrap();
            let length = encoded.len();
            encoded.resize(length + 1000, 7);
            let mut rest = encoded.as_slice();
            assert_eq!(
                read_message::<String>(&mut rest, 100).await.unwrap(),
                "short"
            );
            assert_eq!(rest.len(), 1000);

            let mut cut = encoded.get(..length - 1).unwrap();
            assert!(read_message::<String>(&mut cut, 100).await.is_err());
        });
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<ImageRequest>("image-request");
        skep_compat::postcard::<PartOffer>("image-offer");
        skep_compat::postcard::<Ranges>("image-ranges");
        skep_compat::postcard::<skep_control::distribution::pull_lease::PullDirective>(
            "image-pull-turn",
        );
    }
}
