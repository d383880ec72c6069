//! What nodes ask each other about images: one question a stream. Values go in
//! postcard with their length in front, four bytes, little-endian.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_control::model::NodeId;
use skep_control::pulls::Said;
use skep_control::share::{Answer, Wish};
use skep_images::Digest;
use smol::future::or;
use smol::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use std::io;
use std::time::Duration;

/// For an answer that needs no more than a look, over a slow link; and between
/// two pieces of a part.
pub(super) const ANSWER: Duration = Duration::from_secs(30);
/// Bytes of a question: the bits of a layer's parts are eight kilobytes at most.
pub(super) const QUESTION_MAX: usize = 32 << 10;
/// Bytes of a document, and what is around it.
pub(super) const DOCUMENT_MAX: usize = (8 << 20) + 64;
/// Bytes of what is said about a part, before its content.
pub(super) const OFFERED_MAX: usize = 4 << 10;

/// A new question comes at the end: who does not know it ends the stream.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Question {
    /// What image has that name: its [`Distribution`](skep_images::Distribution)
    /// in JSON, or none.
    Name(String),
    /// A manifest, an index or a config.
    Document(Digest),
    /// The list of a layer's chunks.
    Chunks(Digest),
    /// Any part of a layer that is wished for: [`Offered`] first; then the asker
    /// says which bytes of it, and these follow.
    Part { layer: Digest, wish: Wish },
    /// A manager wants the other node to bring an image; the answer is why it
    /// cannot.
    Bring(String),
    /// Whether a service runs the image with that manifest or index, or would go
    /// back to it; only managers know.
    Missed(Digest),
    /// How the asker stands with an image that only a registry has; the leader's
    /// answer is what it is to do.
    Pull { image: String, said: Said },
    /// Some of what is in a layer, by which others like it are found.
    Sample(Digest),
    /// Whether an image came for a task from the registry that this name says.
    Cached { image: Digest, name: String },
    /// Which of these images, by digest or tag in full, a node may have; only managers
    /// know.
    Needed { node: NodeId, names: Vec<String> },
    /// A worker deploys a bundle that builds on this layer. The answer is whether others
    /// may give it; they may until the stream ends.
    Deploying(Digest),
    /// A document of an image that the asker needs: so it needs what that names, too.
    /// The answer is that it was heard.
    Shows(Vec<u8>),
}

impl Question {
    /// The blob whose bytes, or something of them, are the answer.
    pub(super) fn content(&self) -> Option<Digest> {
        match self {
            Self::Document(blob)
            | Self::Chunks(blob)
            | Self::Sample(blob)
            | Self::Part { layer: blob, .. } => Some(*blob),
            Self::Name(_)
            | Self::Bring(_)
            | Self::Missed(_)
            | Self::Pull { .. }
            | Self::Cached { .. }
            | Self::Needed { .. }
            | Self::Deploying(_)
            | Self::Shows(_) => None,
        }
    }
}

/// What a node has to give of a layer.
#[derive(Serialize, Deserialize)]
pub(super) struct Offered {
    pub(super) answer: Answer,
    /// Who takes that layer, too.
    pub(super) others: Vec<NodeId>,
}

/// Where bytes begin in a layer, and how many.
pub(super) type Ranges = Vec<(u64, u32)>;

pub(super) async fn say<T: Serialize>(
    stream: &mut (impl AsyncWrite + Unpin),
    value: &T,
) -> io::Result<()> {
    let bytes = postcard::to_stdvec(value).map_err(io::Error::other)?;
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    stream.write_all(&length.to_le_bytes()).await?;
    stream.write_all(&bytes).await
}

/// A value of at most so many bytes.
pub(super) async fn hear<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    max: usize,
) -> io::Result<T> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).await?;
    let length = u32::from_le_bytes(length) as usize;
    if length > max {
        return Err(wrong(&format!("it says {length} bytes, where {max} fit")));
    }
    // Grows with what comes: a claim costs nothing.
    let mut bytes = Vec::new();
    stream.take(length as u64).read_to_end(&mut bytes).await?;
    postcard::from_bytes(&bytes).map_err(|_| wrong("what it says cannot be read"))
}

/// What comes within a time.
pub(super) async fn within<T>(
    time: Duration,
    future: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    or(future, async {
        smol::Timer::after(time).await;
        Err(io::Error::new(io::ErrorKind::TimedOut, "no answer in time"))
    })
    .await
}

fn wrong(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_is_heard_than_was_said_and_fits() {
        smol::future::block_on(async {
            let mut endless = smol::io::repeat(0xff);
            let refused = hear::<Vec<u8>>(&mut endless, 100).await.unwrap_err();
            let says = "it says 4294967295 bytes, where 100 fit";
            assert_eq!(refused.to_string(), says);

            let mut said = Vec::new();
            say(&mut said, &"short").await.unwrap();
            let length = said.len();
            said.resize(length + 1000, 7);
            let mut rest = said.as_slice();
            assert_eq!(hear::<String>(&mut rest, 100).await.unwrap(), "short");
            assert_eq!(rest.len(), 1000);

            let mut cut = said.get(..length - 1).unwrap();
            assert!(hear::<String>(&mut cut, 100).await.is_err());
        });
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<Question>("image-request");
        skep_compat::postcard::<Offered>("image-offer");
        skep_compat::postcard::<Ranges>("image-ranges");
        skep_compat::postcard::<skep_control::pulls::Turn>("image-pull-turn");
    }
}
