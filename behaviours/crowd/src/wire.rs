//! The message between partners, and its encoding.
//!
//! Messages may overtake each other, so each states the sender's standing and whole announcements.
//! Numbers are LEB128, except flow tags and the words of bitmaps, which are little-endian.
//!
//! | part | fields |
//! |---|---|
//! | message | flags and grade (one byte each), serial, with a greeting the age in ms, and notes |
//! | note | flow tag, one byte with a bit for each further part, and these parts |
//! | announcement | ranges (run, wanted) as start and length, first word's index, count, words |
//! | its parity groups (bit 4) | count, and each one's number as in a list, and size (one byte) |
//! | requests, refusals, cancellations | count, and each number as its XOR with the previous one |

use std::{ops::Range, time::Duration};

use opus_core::Malformed;

use crate::{
    parity::{GROUPS_MAX, ParityGroup},
    set::{PieceSet, SUMMARY_WORDS_MAX},
};

/// Maximum notes in a message, which then fits 64 KiB. Further flows wait for the next one.
pub(crate) const NOTES_MAX: usize = 8;
/// Maximum numbers in a list, which is also the most requests that a partner has open.
pub(crate) const NUMBERS_MAX: usize = 256;
/// All piece numbers are below this, so that sums of them cannot overflow.
pub(crate) const NUMBER_END: u64 = 1 << 63;

const GREETING: u8 = 1;
const FAREWELL: u8 = 2;
const SERVES: u8 = 4;
const ALONE: u8 = 8;
const STALLED: u8 = 16;
const REPLY: u8 = 32;
const RETURNING: u8 = 64;
const ASSISTING: u8 = 128;
const PRESSED: u8 = RETURNING | ASSISTING;
/// Among the parts of a note.
const HAS_GROUPS: u8 = 16;

/// All that one partner has to tell another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// Counts the sender's messages in this partnership.
    pub serial: u64,
    /// The state of the partnership.
    pub step: PartnerStep,
    /// The sender's situation.
    pub standing: Standing,
    /// The news of each flow.
    pub notes: Vec<FlowNote>,
}

/// The state of a partnership, as the sender of a message sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PartnerStep {
    /// The sender's first message.
    Greeting {
        /// The time since it joined. It needs no earlier pieces of a stream.
        age: Duration,
        /// Whether this answers the receiver's greeting.
        is_reply: bool,
    },
    /// Any later message.
    #[default]
    Continuing,
    /// The partnership is refused or over.
    Farewell,
}

/// A member's situation. A false claim gains no more than an honest member gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// Whether its owner lets it serve others.
    pub serves: bool,
    /// Whether it has at most one partner that serves.
    pub is_alone: bool,
    /// Whether it has waited long for the next piece of a file, which no partner delivers.
    pub is_stalled: bool,
    /// Its part in an overload of a stream.
    pub feeding: Feeding,
    /// Its upload rate, as twice the binary logarithm of bytes per second. It sets its rank in an
    /// overload, and a source avoids first receivers of a low grade.
    pub grade: u8,
}

/// A member's part in an overload of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Feeding {
    /// It fetches the whole stream.
    #[default]
    Fed,
    /// The same, but it has lately been short of upload.
    Pressed,
    /// It was shed, and fetches only a few pieces to pass them on.
    Assisting,
    /// It tries whether the upload that nobody else needs can feed it again.
    Returning,
}

/// The news of one flow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlowNote {
    /// The flow's tag.
    pub flow: u64,
    /// Replaces the sender's previous announcement.
    pub announcement: Option<Announcement>,
    /// Pieces that the sender requests.
    pub requests: Vec<u64>,
    /// Requested pieces that it will not send.
    pub refusals: Vec<u64>,
    /// Requested pieces that it has received elsewhere.
    pub cancellations: Vec<u64>,
}

/// The pieces that a member offers, and those that it would take.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announcement {
    /// The pieces that it serves.
    pub offers: PieceSet,
    /// The range in which it takes the pieces that it lacks.
    pub wanted: Range<u64>,
    /// The offered parity that the receiver may still request.
    pub groups: Vec<ParityGroup>,
}

impl Message {
    /// Ends or refuses a partnership.
    pub const FAREWELL: Self = Self {
        serial: 0,
        step: PartnerStep::Farewell,
        standing: Standing {
            serves: false,
            is_alone: false,
            is_stalled: false,
            feeding: Feeding::Fed,
            grade: 0,
        },
        notes: Vec::new(),
    };

    /// Appends the message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        out.push(
            flag(matches!(self.step, PartnerStep::Greeting { .. }), GREETING)
                | flag(
                    matches!(self.step, PartnerStep::Greeting { is_reply: true, .. }),
                    REPLY,
                )
                | flag(self.step == PartnerStep::Farewell, FAREWELL)
                | flag(self.standing.serves, SERVES)
                | flag(self.standing.is_alone, ALONE)
                | flag(self.standing.is_stalled, STALLED)
                | flag(self.standing.feeding == Feeding::Pressed, PRESSED)
                | flag(self.standing.feeding == Feeding::Returning, RETURNING)
                | flag(self.standing.feeding == Feeding::Assisting, ASSISTING),
        );
        out.push(self.standing.grade);
        put_number(out, self.serial);
        if let PartnerStep::Greeting { age, .. } = self.step {
            put_number(out, u64::try_from(age.as_millis()).unwrap_or(0));
        }

        for note in &self.notes {
            note.encode(out);
        }
    }

    /// Decodes a message.
    ///
    /// Errors: the bytes are cut short, or exceed a limit.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        MessageReader(bytes)
            .message()
            .ok_or(Malformed::Invalid("invalid message between partners"))
    }
}

impl FlowNote {
    fn encode(&self, out: &mut Vec<u8>) {
        let lists = [&self.requests, &self.refusals, &self.cancellations];
        let mut parts = u8::from(self.announcement.is_some());
        for (bit, list) in (1..).zip(lists) {
            parts |= u8::from(!list.is_empty()) << bit;
        }
        let groups = self
            .announcement
            .as_ref()
            .map_or(&[][..], |announcement| &announcement.groups);
        if !groups.is_empty() {
            parts |= HAS_GROUPS;
        }
        out.extend_from_slice(&self.flow.to_le_bytes());
        out.push(parts);

        if let Some(Announcement { offers, wanted, .. }) = &self.announcement {
            for range in [&offers.run, wanted] {
                put_number(out, range.start);
                put_number(out, range.end.saturating_sub(range.start));
            }
            put_number(out, offers.base);
            put_number(out, offers.words.len() as u64);
            out.extend(offers.words.iter().flat_map(|word| word.to_le_bytes()));
        }

        if !groups.is_empty() {
            put_number(out, groups.len() as u64);
            let mut previous = 0;
            for &ParityGroup { parity, count } in groups {
                put_number(out, parity ^ std::mem::replace(&mut previous, parity));
                out.push(count);
            }
        }

        for list in lists.into_iter().filter(|list| !list.is_empty()) {
            put_number(out, list.len() as u64);
            let mut previous = 0;
            for &number in list {
                put_number(out, number ^ std::mem::replace(&mut previous, number));
            }
        }
    }
}

fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

/// The unread bytes of a message.
struct MessageReader<'a>(&'a [u8]);

impl MessageReader<'_> {
    fn message(&mut self) -> Option<Message> {
        let [flags, grade] = self.take()?;
        let serial = self.number()?;
        let step = if flags & GREETING != 0 {
            let age = Duration::from_millis(self.number()?);
            let is_reply = flags & REPLY != 0;
            PartnerStep::Greeting { age, is_reply }
        } else if flags & FAREWELL != 0 {
            PartnerStep::Farewell
        } else {
            PartnerStep::Continuing
        };

        let mut notes = Vec::new();
        while !self.0.is_empty() && notes.len() < NOTES_MAX {
            notes.push(self.note()?);
        }

        self.0.is_empty().then_some(Message {
            serial,
            step,
            standing: Standing {
                serves: flags & SERVES != 0,
                is_alone: flags & ALONE != 0,
                is_stalled: flags & STALLED != 0,
                grade,
                feeding: match flags & (RETURNING | ASSISTING) {
                    0 => Feeding::Fed,
                    PRESSED => Feeding::Pressed,
                    RETURNING => Feeding::Returning,
                    _ => Feeding::Assisting,
                },
            },
            notes,
        })
    }

    fn note(&mut self) -> Option<FlowNote> {
        let mut note = FlowNote {
            flow: u64::from_le_bytes(self.take()?),
            ..FlowNote::default()
        };
        let [parts] = self.take()?;
        if parts & 1 != 0 {
            note.announcement = Some(self.announcement(parts & HAS_GROUPS != 0)?);
        }

        let lists = [
            &mut note.requests,
            &mut note.refusals,
            &mut note.cancellations,
        ];
        for (bit, list) in (1..).zip(lists) {
            if parts >> bit & 1 == 0 {
                continue;
            }
            let mut previous = 0;
            for _ in 0..self.count(NUMBERS_MAX)? {
                previous ^= self.number()?;
                list.push(previous);
            }
        }
        Some(note)
    }

    fn announcement(&mut self, has_groups: bool) -> Option<Announcement> {
        let (run, wanted, base) = (self.range()?, self.range()?, self.number()?);
        let count = self.count(SUMMARY_WORDS_MAX)?;
        if base + count > NUMBER_END / 64 {
            return None;
        }

        let words = (0..count).map(|_| self.take().map(u64::from_le_bytes));
        let words = words.collect::<Option<_>>()?;
        let mut offers = PieceSet { run, base, words };
        offers.trim();

        let groups = if has_groups {
            self.groups()?
        } else {
            Vec::new()
        };
        Some(Announcement {
            offers,
            wanted,
            groups,
        })
    }

    fn groups(&mut self) -> Option<Vec<ParityGroup>> {
        let (mut groups, mut parity) = (Vec::new(), 0);
        for _ in 0..self.count(GROUPS_MAX)? {
            parity ^= self.number()?;
            let [count] = self.take()?;
            groups.push(ParityGroup { parity, count });
        }
        Some(groups)
    }

    fn range(&mut self) -> Option<Range<u64>> {
        let start = self.number()?;
        let end = start + self.number()?;
        (end < NUMBER_END).then_some(start..end)
    }

    fn count(&mut self, max: usize) -> Option<u64> {
        self.number().filter(|&count| count <= max as u64)
    }

    /// Nine bytes hold 63 bits.
    fn number(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..63).step_by(7) {
            let [byte] = self.take()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*bytes)
    }
}

#[cfg(test)]
mod tests {
    use opus_core::testing::Golden;
    use proptest::prelude::*;

    use super::*;

    fn sample() -> Message {
        let first = 3 << 40;
        let offers: PieceSet = (first..first + 5).chain([first + 9]).collect();
        Message {
            serial: 1,
            step: PartnerStep::Greeting {
                age: Duration::from_millis(300),
                is_reply: false,
            },
            standing: Standing {
                serves: true,
                grade: 40,
                ..Standing::default()
            },
            notes: vec![FlowNote {
                flow: 7,
                announcement: Some(Announcement {
                    offers: offers.summary(),
                    wanted: first + 5..first + 517,
                    groups: vec![ParityGroup {
                        parity: first + 9,
                        count: 4,
                    }],
                }),
                requests: vec![first + 6, first + 5],
                refusals: Vec::new(),
                cancellations: vec![2],
            }],
        }
    }

    fn encoded(message: &Message) -> Vec<u8> {
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        bytes
    }

    #[test]
    fn messages_match_their_golden_bytes() {
        let mut reply = sample();
        reply.step = PartnerStep::Greeting {
            age: Duration::ZERO,
            is_reply: true,
        };
        reply.standing.is_alone = true;
        reply.notes[0].refusals = vec![3];
        let stalled = |feeding| Message {
            standing: Standing {
                is_stalled: true,
                feeding,
                ..Standing::default()
            },
            ..Message::default()
        };

        let mut golden = Golden::new("crowd");
        for (label, message) in [
            ("greeting", sample()),
            ("reply", reply),
            ("farewell", Message::FAREWELL),
            ("fed", stalled(Feeding::Fed)),
            ("pressed", stalled(Feeding::Pressed)),
            ("assisting", stalled(Feeding::Assisting)),
            ("returning", stalled(Feeding::Returning)),
        ] {
            let bytes = encoded(&message);
            assert_eq!(Message::decode(&bytes).unwrap(), message);
            golden = golden.bytes(label, &bytes);
        }
        golden.check();
    }

    #[test]
    fn rejects_lists_and_notes_beyond_their_limits() {
        let mut long_list = sample();
        long_list.notes[0].requests = vec![1; NUMBERS_MAX + 1];
        let mut many_notes = sample();
        many_notes.notes = vec![FlowNote::default(); NOTES_MAX + 1];

        assert!(Message::decode(&encoded(&long_list)).is_err());
        assert!(Message::decode(&encoded(&many_notes)).is_err());
    }

    proptest! {
        #[test]
        fn altered_message_is_rejected_or_encodes_again(index in 0_usize..62, byte: u8) {
            let mut bytes = encoded(&sample());
            bytes[index] = byte;
            if let Ok(message) = Message::decode(&bytes) {
                prop_assert_eq!(Message::decode(&encoded(&message)).unwrap(), message);
            }
        }
    }
}
