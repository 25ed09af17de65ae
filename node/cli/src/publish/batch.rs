//! Cuts a byte stream into lines, and packs these into batches.

use std::mem;

use opus_ipc::client::Batch;

/// Splits a byte stream at newlines, and skips lines that are too long.
#[derive(Debug)]
pub(super) struct LineSplitter {
    line_bytes_max: usize,
    /// The unfinished line. It is empty while a long line is skipped.
    line: Vec<u8>,
    is_skipping: bool,
    /// Number of finished lines.
    count: u64,
}

/// The result of splitting one piece of input.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Chunk {
    /// Whole messages only, so that a standby can drop a chunk.
    pub(super) batches: Vec<Batch>,
    /// Numbers of the lines that were too long, from 1.
    pub(super) skipped: Vec<u64>,
}

impl LineSplitter {
    /// `line_bytes_max` does not count the newline.
    pub(super) fn new(line_bytes_max: usize) -> Self {
        Self {
            line_bytes_max,
            line: Vec::new(),
            is_skipping: false,
            count: 0,
        }
    }

    /// Returns the lines that end in `bytes`. With `last`, a final line needs no newline, and the
    /// end marker follows.
    pub(super) fn split(&mut self, bytes: &[u8], last: bool) -> Chunk {
        let mut chunk = Chunk::default();
        for piece in bytes.split_inclusive(|&byte| byte == b'\n') {
            let text = piece.strip_suffix(b"\n");
            self.extend(text.unwrap_or(piece), &mut chunk);
            if text.is_some() {
                self.finish_line(&mut chunk);
            }
        }
        if last {
            if !self.line.is_empty() {
                self.finish_line(&mut chunk);
            }
            chunk.batches.push(Batch::end());
        }
        chunk
    }

    fn extend(&mut self, text: &[u8], chunk: &mut Chunk) {
        if self.is_skipping {
            return;
        }
        if self.line.len() + text.len() > self.line_bytes_max {
            self.is_skipping = true;
            self.line = Vec::new();
            chunk.skipped.push(self.count + 1);
            return;
        }
        self.line.extend_from_slice(text);
    }

    fn finish_line(&mut self, chunk: &mut Chunk) {
        self.count += 1;
        if mem::take(&mut self.is_skipping) {
            return;
        }
        Batch::append(&mut chunk.batches, mem::take(&mut self.line).into());
    }
}

#[cfg(test)]
mod tests {
    use opus_ipc::wire::{BATCH_MAX, FRAME_MAX, MESSAGE_MAX, PAYLOAD_MAX};
    use proptest::prelude::*;

    use super::*;

    /// The messages and the skipped lines of `input`, read in pieces of `step` bytes.
    fn split(input: &[u8], step: usize, line_bytes_max: usize) -> (Vec<Vec<u8>>, Vec<u64>) {
        let mut splitter = LineSplitter::new(line_bytes_max);
        let pieces = input.chunks(step).map(|piece| (piece, false));
        let (mut messages, mut message, mut skipped) = (Vec::new(), Vec::new(), Vec::new());
        for (piece, last) in pieces.chain([(&[][..], true)]) {
            let chunk = splitter.split(piece, last);
            skipped.extend(chunk.skipped);
            for batch in chunk.batches.iter().filter(|batch| !batch.is_last()) {
                assert!(batch.frames().len() <= BATCH_MAX && batch.bytes() < FRAME_MAX - 4_096);
                for frame in batch.frames() {
                    assert!(frame.len() <= PAYLOAD_MAX);
                    message.extend_from_slice(frame);
                    if !batch.has_more() {
                        messages.push(mem::take(&mut message));
                    }
                }
            }
            assert!(message.is_empty(), "a chunk has whole messages");
        }
        (messages, skipped)
    }

    #[test]
    fn keeps_empty_binary_and_unterminated_lines() {
        let (lines, _) = split(b"one\r\n\n\0\xff\ntwo", 3, 10);
        assert_eq!(lines, [&b"one\r"[..], b"", b"\0\xff", b"two"]);
    }

    #[test]
    fn skips_long_lines_entirely() {
        for step in 1..20 {
            let (lines, skipped) = split(b"1234\n12345\nok\n123456789", step, 4);
            assert_eq!(lines, [&b"1234"[..], b"ok"]);
            assert_eq!(skipped, [2, 4]);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(8))]

        #[test]
        fn lines_up_to_the_limit_arrive_whole(
            lengths in prop::collection::vec(
                prop::sample::select(vec![0, 9, PAYLOAD_MAX, PAYLOAD_MAX + 1, MESSAGE_MAX]),
                1..5,
            ),
            short_lines in 0_usize..600,
        ) {
            let lengths = lengths.into_iter().chain(vec![1; short_lines]);
            let lines: Vec<Vec<u8>> = lengths.map(|length| vec![b'x'; length]).collect();
            let input = [lines.join(&b'\n'), vec![b'\n']].concat();
            prop_assert!(split(&input, Batch::BYTES_MAX, MESSAGE_MAX) == (lines, Vec::new()));
        }
    }
}
