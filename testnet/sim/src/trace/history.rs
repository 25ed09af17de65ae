//! The recent events of all nodes, stored in one ring buffer.
//!
//! Each event links to the previous event of the same node, so a history is read backwards and all
//! writes are sequential. With one ring per node, each event would cause three cache misses. The
//! ring is sized for the requested number of events per node on average, so a quiet node among busy
//! ones keeps fewer.

use opus_core::Time;

use super::TraceKind;

/// Typical size of an event in the ring: the header and a small message.
const EVENT_BYTES: usize = 64;
/// Minimum and maximum ring size in bytes. Overflow: the oldest events are overwritten.
const BYTES: (usize, usize) = (4 << 20, 128 << 20);
/// Header size: time, kind, peer, length and position of the previous event.
const HEAD: usize = 8 + 1 + 4 + 4 + 8;
/// Maximum content size of an event. Longer content is truncated.
const CONTENT_MAX: usize = 64 << 10;

/// A ring buffer of events with one linked list per node.
#[derive(Clone, Debug)]
pub(super) struct History {
    ring: Vec<u8>,
    /// The ring's length once it is full.
    size: usize,
    /// Bytes written so far, including padding. Modulo `size`, this is the next write position.
    written: u64,
    /// Position of each node's last event plus one, or 0 if it has none.
    last: Vec<u64>,
    events_max: usize,
}

/// One event as it is read back.
#[derive(Debug)]
pub(super) struct Event {
    pub(super) at: Time,
    pub(super) kind: u8,
    pub(super) peer: Option<u32>,
    pub(super) content: Vec<u8>,
}

impl History {
    /// Creates a history of up to `events_max` events per node. Zero disables it.
    pub(super) fn new(nodes: usize, events_max: usize) -> Self {
        let (min, largest) = BYTES;
        Self::with_size(
            nodes,
            events_max,
            (nodes * events_max * EVENT_BYTES).clamp(min, largest),
        )
    }

    fn with_size(nodes: usize, events_max: usize, size: usize) -> Self {
        Self {
            ring: Vec::new(),
            size,
            written: 0,
            last: vec![0; if events_max > 0 { nodes } else { 0 }],
            events_max,
        }
    }

    /// Whether anything is kept.
    pub(super) const fn keeps(&self) -> bool {
        self.events_max > 0
    }

    pub(super) fn push(
        &mut self,
        node: usize,
        (at, kind, peer): (Time, TraceKind, Option<u32>),
        content: &[u8],
    ) {
        if !self.keeps() {
            return;
        }
        let content = &content[..content.len().min(CONTENT_MAX)];
        let length = u32::try_from(content.len()).expect("content is cut");
        let mut head = [0; HEAD];
        head[..8].copy_from_slice(&at.0.to_le_bytes());
        head[8] = kind as u8;
        head[9..13].copy_from_slice(&peer.unwrap_or(u32::MAX).to_le_bytes());
        head[13..17].copy_from_slice(&length.to_le_bytes());
        head[17..].copy_from_slice(&self.last[node].to_le_bytes());
        let place = self.reserve(HEAD + content.len());
        self.last[node] = self.written + 1;
        self.write(place, &head);
        self.write(place + HEAD, content);
        self.written += (HEAD + content.len()) as u64;
    }

    /// Returns the retained events of a node, oldest first.
    pub(super) fn events(&self, node: usize) -> Vec<Event> {
        let mut events = Vec::new();
        let mut next = self.last.get(node).copied().unwrap_or(0);
        while events.len() < self.events_max
            && let Some(from) = next.checked_sub(1)
            && self.written - from <= self.size as u64
        {
            let place = self.place(from);
            let length = u32::from_le_bytes(self.word(place + 13)) as usize;
            let content = place + HEAD..place + HEAD + length;
            events.push(Event {
                at: Time(u64::from_le_bytes(self.word(place))),
                kind: self.ring[place + 8],
                peer: Some(u32::from_le_bytes(self.word(place + 9)))
                    .filter(|&peer| peer < u32::MAX),
                content: self.ring[content].to_vec(),
            });
            next = u64::from_le_bytes(self.word(place + 17));
        }
        events.reverse();
        events
    }

    /// Returns the position for `bytes` contiguous bytes, padding the end of the ring if needed.
    fn reserve(&mut self, bytes: usize) -> usize {
        let place = self.place(self.written);
        if place + bytes <= self.size {
            return place;
        }
        self.ring.resize(self.size, 0);
        self.written += (self.size - place) as u64;
        0
    }

    fn place(&self, written: u64) -> usize {
        usize::try_from(written % self.size as u64).expect("below the size of the ring")
    }

    fn write(&mut self, place: usize, bytes: &[u8]) {
        if place == self.ring.len() {
            self.ring.extend_from_slice(bytes);
        } else {
            self.ring[place..place + bytes.len()].copy_from_slice(bytes);
        }
    }

    fn word<const N: usize>(&self, place: usize) -> [u8; N] {
        std::array::from_fn(|byte| self.ring[place + byte])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(history: &mut History, node: usize, at: u64, content: &[u8]) {
        history.push(node, (Time(at), TraceKind::Received, Some(3)), content);
    }

    fn times(history: &History, node: usize) -> Vec<u64> {
        let events = history.events(node);
        events.iter().map(|event| event.at.0).collect()
    }

    #[test]
    fn keeps_the_last_events_of_each_node_separately() {
        let mut history = History::new(3, 4);
        for at in 0..30 {
            push(&mut history, usize::from(at % 3 == 0), at, &[7; 9]);
        }
        assert_eq!(times(&history, 0), [25, 26, 28, 29]);
        assert_eq!(times(&history, 1), [18, 21, 24, 27]);
        assert!(times(&history, 2).is_empty());
        let event = &history.events(0)[0];
        assert_eq!((event.peer, &event.content[..]), (Some(3), &[7; 9][..]));
    }

    #[test]
    fn full_ring_drops_oldest_events_of_any_length() {
        let mut history = History::with_size(2, 50, 1_000);
        for at in 0..500_u64 {
            let length = usize::try_from(at * 37 % 101).unwrap();
            push(
                &mut history,
                0,
                at,
                &vec![u8::try_from(length).unwrap(); length],
            );
            let kept = history.events(0);
            let first = kept.first().map_or(0, |event| event.at.0);
            assert!(kept.len() >= 7 || first == 0, "{} at {at}", kept.len());
            let whole = kept.iter().zip(first..).all(|(event, expected)| {
                let length = usize::from(event.content.first().copied().unwrap_or(0));
                event.at.0 == expected && event.content.len() == length
            });
            assert!(whole && times(&history, 0).last() == Some(&at));
            assert!(history.ring.len() <= 1_000);
        }
    }

    #[test]
    fn truncates_large_events_and_can_be_disabled() {
        let mut history = History::new(1, 1);
        push(&mut history, 0, 1, &vec![1; 100_000]);
        assert_eq!(history.events(0)[0].content.len(), CONTENT_MAX);
        let mut history = History::new(1, 0);
        push(&mut history, 0, 1, &[1]);
        assert!(history.events(0).is_empty() && history.ring.is_empty());
    }
}
