//! Encodes foca's headers and members with postcard. foca's own codec would link a second version
//! of postcard.

use bytes::{Buf, BufMut};
use foca::{Codec, Header, Member};
use serde::Serialize;
use serde::de::DeserializeOwned;

#[derive(Debug, thiserror::Error)]
pub(super) enum CodecError {
    #[error("the value does not fit into the datagram")]
    DoesNotFit,
    #[error("the datagram is malformed")]
    Malformed,
    #[error("the member is outside the radius of probes")]
    OutsideRadius,
}

pub(super) struct PostcardCodec;

impl<T: Serialize + DeserializeOwned> Codec<T> for PostcardCodec {
    type Error = CodecError;

    fn encode_header(&mut self, header: &Header<T>, to: impl BufMut) -> Result<(), CodecError> {
        encode(header, to)
    }

    fn decode_header(&mut self, from: impl Buf) -> Result<Header<T>, CodecError> {
        decode(from)
    }

    fn encode_member(&mut self, member: &Member<T>, to: impl BufMut) -> Result<(), CodecError> {
        encode(member, to)
    }

    fn decode_member(&mut self, from: impl Buf) -> Result<Member<T>, CodecError> {
        decode(from)
    }
}

/// Writes all of the value, or nothing.
fn encode(value: &impl Serialize, mut to: impl BufMut) -> Result<(), CodecError> {
    let bytes = crate::codec::encode(value);
    if bytes.len() > to.remaining_mut() {
        return Err(CodecError::DoesNotFit);
    }
    to.put_slice(&bytes);
    Ok(())
}

/// A datagram is one slice, so its first chunk is all of it.
fn decode<T: DeserializeOwned>(mut from: impl Buf) -> Result<T, CodecError> {
    let bytes = from.chunk();
    let (value, rest) = crate::codec::split(bytes).map_err(|_| CodecError::Malformed)?;
    let length = bytes.len() - rest.len();
    from.advance(length);
    Ok(value)
}
