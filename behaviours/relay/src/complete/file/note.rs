//! The note on a file, which precedes each top.
//!
//! It is an edge frame with the sequence number [`FileNote::SEQ`]. Its payload has eight numbers
//! (u64, little-endian), in the order of the fields; all bits set stands for `None`. Times are in
//! milliseconds.

use std::time::Duration;

use bytes::BytesMut;

use super::state::FlowFiles;
use crate::{
    bulk::piece::SEQ_END,
    context::{ControlHeader, Ctx},
    header::{FrameKind, u64_at},
    overlay::failover::wire::EDGE_TAG,
    peer::PeerIndex,
};

const FIELDS: usize = 8;

/// What a parent knows about a flow's latest file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileNote {
    /// The flow's tag.
    pub(crate) flow: u64,
    pub(super) first: u64,
    /// The source has dropped the frames before this one.
    pub(super) floor: u64,
    /// One past the last frame.
    pub(super) end: Option<u64>,
    pub(super) bytes: u64,
    pub(super) age: Duration,
    pub(super) closed_for: Option<Duration>,
    /// The age of the source's last frame before the file.
    pub(super) previous_age: Option<Duration>,
}

impl FileNote {
    pub(crate) const SEQ: u64 = u64::MAX - 4;

    /// Returns `None` for a payload of another length, or an inconsistent one.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; 8 * FIELDS] = bytes.try_into().ok()?;
        let [flow, first, floor, end, length, age, closed, previous] =
            std::array::from_fn(|index| u64_at(bytes, 8 * index));
        let optional = |number: u64| (number != u64::MAX).then_some(number);

        let is_valid = (1..=floor).contains(&first)
            && floor < SEQ_END
            && optional(end).is_none_or(|end| (first..SEQ_END).contains(&end));
        is_valid.then(|| Self {
            flow,
            first,
            floor,
            end: optional(end),
            bytes: length,
            age: Duration::from_millis(age),
            closed_for: optional(closed).map(Duration::from_millis),
            previous_age: optional(previous).map(Duration::from_millis),
        })
    }

    fn encode(&self) -> Vec<u8> {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(0);
        let fields: [u64; FIELDS] = [
            self.flow,
            self.first,
            self.floor,
            self.end.unwrap_or(u64::MAX),
            self.bytes,
            ms(self.age),
            self.closed_for.map_or(u64::MAX, ms),
            self.previous_age.map_or(u64::MAX, ms),
        ];
        fields
            .iter()
            .flat_map(|field| field.to_le_bytes())
            .collect()
    }
}

impl FlowFiles {
    /// Writes the note on the flow's file for `peer`, if there is one.
    pub(in crate::complete) fn write_file_note(
        &self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        out: &mut BytesMut,
    ) {
        let Some(file) = &self.latest else {
            return;
        };

        let note = FileNote {
            flow: self.name.tag,
            first: file.first,
            floor: file.floor,
            end: file.end,
            bytes: file.bytes,
            age: ctx.now.since(file.began),
            closed_for: file.closed.map(|at| ctx.now.since(at)),
            previous_age: file.previous.map(|sent| sent.age(ctx.now)),
        };
        let control = ControlHeader {
            kind: FrameKind::Top,
            flags: 0,
            seq: FileNote::SEQ,
        };
        ctx.write_control(peer, EDGE_TAG, control, &note.encode(), out);
    }
}

#[cfg(test)]
mod tests {
    use opus_core::testing::Golden;

    use super::*;

    const NOTE: FileNote = FileNote {
        flow: 7,
        first: 3,
        floor: 4,
        end: None,
        bytes: 9,
        age: Duration::from_millis(258),
        closed_for: Some(Duration::ZERO),
        previous_age: Some(Duration::from_secs(1)),
    };

    #[test]
    fn note_matches_its_golden_bytes() {
        Golden::new("file_note")
            .bytes("number", &FileNote::SEQ.to_le_bytes())
            .bytes("note", &NOTE.encode())
            .bytes(
                "ended",
                &FileNote {
                    end: Some(5),
                    ..NOTE
                }
                .encode(),
            )
            .check();

        assert_eq!(FileNote::decode(&NOTE.encode()), Some(NOTE));
    }

    #[test]
    fn rejects_short_long_and_inconsistent_notes() {
        assert_eq!(FileNote::decode(&[NOTE.encode(), vec![0]].concat()), None);
        assert_eq!(FileNote::decode(&NOTE.encode()[1..]), None);
        for note in [
            FileNote { first: 0, ..NOTE },
            FileNote { floor: 2, ..NOTE },
            FileNote {
                end: Some(2),
                ..NOTE
            },
            FileNote {
                floor: SEQ_END,
                ..NOTE
            },
        ] {
            assert_eq!(FileNote::decode(&note.encode()), None);
        }
    }
}
