//! The tonic codec for the public API.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::ProstCodec;

/// Initial buffer size in bytes. Most RPCs carry a single key. Messages of up to half this size need no reallocation,
/// because tonic reserves the message's length again after it has received the message. The buffer grows for larger
/// messages.
const BUFFER: usize = 4 << 10;
/// Number of encoded bytes after which a stream yields its buffer to the transport. This is tonic's default.
const YIELD_AFTER: usize = 32 << 10;

/// The prost codec with smaller buffers than tonic's default of 8 KiB.
///
/// Each RPC allocates two buffers at each end. A decoded value is a slice of its buffer, so even a 100-byte value keeps
/// the entire buffer in memory.
#[derive(Debug)]
pub struct SmallBuffers<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SmallBuffers<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + Send + 'static, U: Message + Default + Send + 'static> Codec for SmallBuffers<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = <ProstCodec<T, U> as Codec>::Encoder;
    type Decoder = <ProstCodec<T, U> as Codec>::Decoder;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(BufferSettings::new(BUFFER, YIELD_AFTER))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<T, U>::raw_decoder(BufferSettings::new(BUFFER, YIELD_AFTER))
    }
}
