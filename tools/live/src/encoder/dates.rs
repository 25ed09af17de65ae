//! Moves date ranges (`EXT-X-DATERANGE`) from the encoder's clock to the stream's.
//!
//! A range travels with each segment until it ends, so a relay that joins later has it too.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Once,
};

use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::{
    playlist::{
        DATE_RANGE,
        attributes::{attribute, rewrite},
        date_time,
    },
    segment::TAGS_BYTES_MAX,
};

/// Bytes that a list gains as a tag: the name, milliseconds in both dates, and a longer ID.
const GROWTH_BYTES: usize = 100;

/// Longest attribute list that fits into a segment's description.
const RANGE_BYTES_MAX: usize = TAGS_BYTES_MAX - GROWTH_BYTES;

/// Ranges whose shift is remembered. Overflow: the oldest is forgotten.
const SHIFTS_MAX: usize = 4_096;

/// A date range. Times are Unix ms on the encoder's clock.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DateRange {
    pub(super) id: String,
    pub(super) start_ms: u64,
    pub(super) end_ms: Option<u64>,
    pub(super) attributes: String,
}

/// The ID, start and shift of recent ranges. A range has the same dates in all segments and tracks.
#[derive(Debug, Default)]
pub(crate) struct Timeline(VecDeque<(String, u64, i64)>);

impl Timeline {
    /// Returns the tag of `range`. The stream's clock is `ahead_ms` ahead of the encoder's.
    pub(crate) fn tag(&mut self, range: &DateRange, ahead_ms: i64) -> String {
        let DateRange { id, start_ms, .. } = range;
        let mut namesakes = self.0.iter().filter(|it| it.0 == *id).peekable();
        // A restarted encoder may use an ID again, but the stream's playlist continues.
        let is_reused = namesakes.peek().is_some_and(|it| it.1 != *start_ms);
        let known = namesakes.find(|it| it.1 == *start_ms).map(|it| it.2);
        if known.is_none() {
            self.0.drain(..self.0.len().saturating_sub(SHIFTS_MAX));
            self.0.push_back((id.clone(), *start_ms, ahead_ms));
        }
        let list = rewrite(&range.attributes, |key, value| match key {
            "ID" if is_reused => Some(format!("\"{id}-{start_ms}\"")),
            "START-DATE" | "END-DATE" => {
                let ms = unix_ms(value)?.saturating_add_signed(known.unwrap_or(ahead_ms));
                Some(format!("\"{}\"", date_time(ms)?))
            }
            _ => Some(value.to_owned()),
        });
        format!("{DATE_RANGE}{list}")
    }
}

/// Selects the ranges for a segment that covers `span`, and adds them to `sent`. If too many apply,
/// unsent ranges go first, then the running ones, and then the nearest.
pub(super) fn select(
    listed: &[DateRange],
    span: std::ops::Range<u64>,
    sent: &mut BTreeSet<DateRange>,
) -> Vec<DateRange> {
    static WARNING: Once = Once::new();
    *sent = listed.iter().filter_map(|it| sent.take(it)).collect();
    let mut due: Vec<_> = listed.iter().enumerate().rev().collect();
    due.retain(|(_, it)| {
        let is_over = it.end_ms.is_some_and(|end| end <= span.start);
        it.start_ms < span.end && !(is_over && sent.contains(it))
    });
    due.sort_by_cached_key(|(_, it)| {
        let is_ahead = it.start_ms > span.start;
        let distance = it.start_ms.abs_diff(span.start);
        (sent.contains(it), is_ahead, it.end_ms.is_none(), distance)
    });
    let mut bytes = 0;
    due.retain(|(_, it)| {
        bytes += it.attributes.len() + GROWTH_BYTES;
        bytes <= TAGS_BYTES_MAX
    });
    if bytes > TAGS_BYTES_MAX {
        WARNING.call_once(|| tracing::warn!("too many date ranges; late relays get the nearest"));
    }
    due.sort_unstable();
    sent.extend(due.iter().map(|it| it.1.clone()));
    due.iter().map(|it| it.1.clone()).collect()
}

/// Parses a range. A tag that adds to one of the `earlier` ranges may omit the start.
pub(super) fn date_range(list: &str, earlier: &[DateRange]) -> Option<DateRange> {
    let id = attribute(list, "ID").filter(|_| list.len() <= RANGE_BYTES_MAX)?;
    let start_ms = match attribute(list, "START-DATE") {
        Some(date) => unix_ms(date)?,
        None => {
            earlier
                .iter()
                .rev()
                .take(SHIFTS_MAX)
                .find(|it| it.id == id)?
                .start_ms
        }
    };
    let seconds =
        attribute(list, "DURATION").and_then(|it| it.split('.').next()?.parse::<u32>().ok());
    let rounded_up = seconds.map(|it| start_ms + (u64::from(it) + 1) * 1_000);
    Some(DateRange {
        id: id.to_owned(),
        start_ms,
        end_ms: attribute(list, "END-DATE").and_then(unix_ms).or(rounded_up),
        attributes: list.to_owned(),
    })
}

/// Parses ISO 8601 with the zone `Z`, `+01:00`, `+0100` or `+01`. No zone means UTC.
pub(super) fn unix_ms(text: &str) -> Option<u64> {
    let text = text.trim_matches('"');
    let (head, minutes) = text.split_at_checked(text.len().checked_sub(2)?)?;
    let forms = [
        [text, "", ""],
        [head, ":", minutes],
        [text, ":", "00"],
        [text, "Z", ""],
    ];
    let time = forms
        .iter()
        .find_map(|it| OffsetDateTime::parse(&it.concat(), &Rfc3339).ok())?;
    (time.unix_timestamp_nanos() / 1_000_000).try_into().ok()
}
