//! The frames of the protocol `state`: a length, a number and a message.
//!
//! Both numbers have four bytes, big-endian. A reply has the number of its request.

use std::io;

use bytes::Bytes;
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use opus_store::MESSAGE_BYTES_MAX;
use tokio::sync::mpsc;

/// Bytes after which waiting frames are written, instead of gathered.
const WRITE_BYTES: usize = 16 << 10;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) number: u32,
    pub(super) message: Bytes,
}

/// A frame whose message is next.
#[derive(Clone, Copy, Debug)]
pub(super) struct Header {
    pub(super) length: u32,
    number: u32,
}

impl Header {
    /// Errors: the substream has ended, or the message is too long.
    pub(super) async fn read(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let mut fields = [[0; 4]; 2];
        input.read_exact(fields.as_flattened_mut()).await?;

        let [length, number] = fields.map(u32::from_be_bytes);
        if length as usize > MESSAGE_BYTES_MAX {
            return Err(io::Error::other("a message is too long"));
        }
        Ok(Self { length, number })
    }

    pub(super) async fn read_rest(self, input: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
        let mut message = vec![0; self.length as usize];
        input.read_exact(&mut message).await?;

        Ok(Frame {
            number: self.number,
            message: message.into(),
        })
    }
}

/// Writes `frames` until their sender is dropped.
pub(super) async fn write_all(
    mut frames: mpsc::Receiver<Frame>,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut bytes = Vec::new();
    while let Some(Frame { number, message }) = frames.recv().await {
        let length = u32::try_from(message.len()).map_err(io::Error::other)?;
        bytes.extend([length, number].map(u32::to_be_bytes).as_flattened());
        bytes.extend_from_slice(&message);

        if frames.is_empty() || bytes.len() >= WRITE_BYTES {
            output.write_all(&std::mem::take(&mut bytes)).await?;
            output.flush().await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use opus_core::testing::Golden;

    use super::*;

    #[tokio::test]
    async fn frames_return_in_order_and_an_oversized_one_is_refused() {
        let frame = |number: u32, length: usize| Frame {
            number,
            message: vec![7; length].into(),
        };
        let lengths = [0, MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX + 1];

        let (sender, frames) = mpsc::channel(lengths.len());
        for (number, length) in (0..).zip(lengths) {
            sender.try_send(frame(number, length)).unwrap();
        }
        drop(sender);
        let mut bytes = Vec::new();
        write_all(frames, &mut bytes).await.unwrap();

        let mut input = &bytes[..];
        for (number, length) in (0..2).zip(lengths) {
            let header = Header::read(&mut input).await.unwrap();
            assert_eq!(
                header.read_rest(&mut input).await.unwrap(),
                frame(number, length)
            );
        }
        assert!(Header::read(&mut input).await.is_err());
    }

    #[tokio::test]
    async fn frame_keeps_its_golden_bytes() {
        let (sender, frames) = mpsc::channel(1);
        let message = "message".into();
        sender.try_send(Frame { number: 2, message }).unwrap();
        drop(sender);

        let mut bytes = Vec::new();
        write_all(frames, &mut bytes).await.unwrap();
        Golden::new("state-frames").bytes("Frame", &bytes).check();
    }
}
