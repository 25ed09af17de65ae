//! The event trace of a run: a hash of all events, the recent events per node, and an optional full
//! recording.
//!
//! The hash covers time, node, kind, peer and bytes of every input in order, except for the text of
//! commands and timeouts. Runs with equal seeds have equal hashes. Tests never compare a hash with
//! a stored value.

use std::{fmt, fmt::Write as _};

use opus_core::Time;

mod history;

use self::history::{Event, History};

/// Maximum events per node in a failure report.
pub const RECENT_MAX: usize = 50;
/// Maximum size of a recording. Overflow: later events are left out.
pub const RECORD_BYTES_MAX: usize = 512 << 20;
/// Bytes passed to the hasher at a time.
const BATCH: usize = 64 << 10;
/// Time, node, kind, peer and length before an event's bytes in the hash.
const HEAD: usize = 25;
/// Maximum characters per line of a failure report. Longer lines are truncated with an ellipsis.
const LINE_CHARS_MAX: usize = 240;

/// The kind of a traced event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum TraceKind {
    /// The node started.
    Started = 0,
    /// The node received a command.
    Command = 1,
    /// A timer fired.
    Timeout = 2,
    /// A connection is up.
    Connected = 3,
    /// A connection is gone.
    Disconnected = 4,
    /// A dial failed.
    DialFailed = 5,
    /// A message arrived.
    Received = 6,
    /// Frames arrived.
    Frames = 7,
    /// The node crashed.
    Crashed = 8,
    /// The node emitted an event.
    Emitted = 9,
}

impl TraceKind {
    const ALL: [Self; 10] = [
        Self::Started,
        Self::Command,
        Self::Timeout,
        Self::Connected,
        Self::Disconnected,
        Self::DialFailed,
        Self::Received,
        Self::Frames,
        Self::Crashed,
        Self::Emitted,
    ];

    /// Returns the label used in failure reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Command => "command",
            Self::Timeout => "timeout",
            Self::Connected => "connected",
            Self::Disconnected => "disconnected",
            Self::DialFailed => "dial failed",
            Self::Received => "received",
            Self::Frames => "frames",
            Self::Crashed => "crashed",
            Self::Emitted => "told",
        }
    }
}

/// The trace of a run.
pub struct Trace {
    hasher: blake3::Hasher,
    /// Bytes not yet hashed. The hasher is several times faster on large inputs.
    pending: Vec<u8>,
    recent: History,
    recorded: Option<Vec<u8>>,
    events: u64,
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trace")
            .field("events", &self.events)
            .finish_non_exhaustive()
    }
}

impl Trace {
    /// Creates a trace for `nodes` nodes that keeps the last `recent` events of each, at most
    /// [`RECENT_MAX`]. With `record`, it keeps all events; see [`Self::recorded`].
    pub fn new(nodes: usize, recent: usize, record: bool) -> Self {
        Self {
            hasher: blake3::Hasher::new(),
            pending: Vec::with_capacity(BATCH + HEAD),
            recent: History::new(nodes, recent.min(RECENT_MAX)),
            recorded: record.then(Vec::new),
            events: 0,
        }
    }

    /// Records an event. Depending on `kind`, `bytes` hold a message, frames or text.
    pub fn note(
        &mut self,
        at: Time,
        node: usize,
        kind: TraceKind,
        peer: Option<u32>,
        bytes: &[u8],
    ) {
        self.events += 1;
        let node_index = u32::try_from(node).expect("a topology is far below 2^32 nodes");
        let mut head = [0; HEAD];
        head[0..8].copy_from_slice(&at.0.to_le_bytes());
        head[8..12].copy_from_slice(&node_index.to_le_bytes());
        head[12] = kind as u8;
        head[13..17].copy_from_slice(&peer.unwrap_or(u32::MAX).to_le_bytes());
        // Commands and timeouts are described by names, and renaming must not change a hash.
        let is_text = matches!(kind, TraceKind::Command | TraceKind::Timeout);
        let hashed = if is_text { &[] } else { bytes };
        head[17..25].copy_from_slice(&(hashed.len() as u64).to_le_bytes());
        self.pending.extend_from_slice(&head);
        self.pending.extend_from_slice(hashed);
        if self.pending.len() >= BATCH {
            self.hasher.update(&self.pending);
            self.pending.clear();
        }
        if self.recorded.is_some() {
            self.keep(at, node_index, kind, peer, bytes);
        }
        if kind == TraceKind::Frames {
            let length = (bytes.len() as u64).to_le_bytes();
            self.recent.push(node, (at, kind, peer), &length);
        } else {
            self.recent.push(node, (at, kind, peer), bytes);
        }
    }

    /// Adds a note to a node's history. It is neither hashed nor counted.
    pub fn remark(&mut self, at: Time, node: usize, text: &str) {
        let head = (at, TraceKind::Emitted, None);
        self.recent.push(node, head, text.as_bytes());
    }

    /// Whether [`Self::remark`] keeps anything.
    pub const fn remembers(&self) -> bool {
        self.recent.keeps()
    }

    /// Whether the text of commands and timeouts is kept, in the history or in the recording.
    pub const fn keeps_text(&self) -> bool {
        self.remembers() || self.recorded.is_some()
    }

    /// Events so far.
    pub const fn events(&self) -> u64 {
        self.events
    }

    /// The hash so far: 64 hexadecimal digits.
    pub fn hash(&self) -> String {
        let mut hasher = self.hasher.clone();
        hasher.update(&self.pending);
        hasher.finalize().to_hex().to_string()
    }

    /// The last events of a node, oldest first, one line each. `show` renders a message's bytes.
    pub fn recent(&self, node: usize, show: impl Fn(&[u8]) -> String) -> Vec<String> {
        let events = self.recent.events(node);
        events.iter().map(|event| line(event, &show)).collect()
    }

    /// Returns the recording as a sequence of CBOR arrays `[time in us, node, kind, peer or null,
    /// bytes]`, or `None` if recording is off.
    pub fn recorded(&self) -> Option<&[u8]> {
        self.recorded.as_deref()
    }

    fn keep(&mut self, at: Time, node: u32, kind: TraceKind, peer: Option<u32>, bytes: &[u8]) {
        let Some(kept) = &mut self.recorded else {
            return;
        };
        if kept.len() + bytes.len() > RECORD_BYTES_MAX {
            return;
        }
        let bytes = serde_bytes::Bytes::new(bytes);
        kept.extend_from_slice(&opus_core::codec::encode(&(
            at, node, kind as u8, peer, bytes,
        )));
    }
}

fn line(event: &Event, show: &impl Fn(&[u8]) -> String) -> String {
    let kind = TraceKind::ALL[usize::from(event.kind)];
    let mut line = format!("{:?} {}", event.at, kind.name());
    let written = match event.peer {
        Some(peer) => write!(line, " n{peer}"),
        None => Ok(()),
    };
    let content = &event.content;
    let detail = match kind {
        TraceKind::Received => show(content),
        TraceKind::Frames => {
            let length = content
                .first_chunk()
                .map_or(0, |&le| u64::from_le_bytes(le));
            format!("{length} bytes")
        }
        TraceKind::Started
        | TraceKind::Command
        | TraceKind::Timeout
        | TraceKind::Connected
        | TraceKind::Disconnected
        | TraceKind::DialFailed
        | TraceKind::Crashed
        | TraceKind::Emitted => String::from_utf8_lossy(content).into_owned(),
    };
    let whole = written.and_then(|()| write!(line, " {detail}"));
    whole.expect("writing into a string cannot fail");
    if line.chars().count() > LINE_CHARS_MAX {
        line = line
            .chars()
            .take(LINE_CHARS_MAX)
            .chain("...".chars())
            .collect();
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(trace: &mut Trace, node: usize, at: u64, bytes: &[u8]) {
        trace.note(Time(at), node, TraceKind::Received, Some(3), bytes);
    }

    #[test]
    fn hash_ignores_the_text_of_commands_and_timeouts() {
        for kind in [TraceKind::Command, TraceKind::Timeout] {
            let hash = |at, text: &str| {
                let mut trace = Trace::new(1, 0, false);
                trace.note(Time(at), 0, kind, None, text.as_bytes());
                trace.hash()
            };
            assert_eq!(hash(1, "Start"), hash(1, "Begin { id: 1 }"));
            assert_ne!(hash(1, "Start"), hash(2, "Start"));
        }
    }

    #[test]
    fn the_hash_changes_with_time_node_and_bytes() {
        let hash = |node, at, bytes: &[u8]| {
            let mut trace = Trace::new(2, 0, false);
            note(&mut trace, node, at, bytes);
            trace.hash()
        };
        let base = hash(0, 1, b"a");
        assert_eq!(base.len(), 64);
        assert_eq!(base, hash(0, 1, b"a"));
        for other in [
            hash(1, 1, b"a"),
            hash(0, 2, b"a"),
            hash(0, 1, b"b"),
            hash(0, 1, b""),
        ] {
            assert_ne!(base, other);
        }
    }

    #[test]
    fn batching_does_not_change_the_hash() {
        let mut trace = Trace::new(2, 0, false);
        let mut all = Vec::new();
        for at in 0..3_000_u64 {
            let bytes = at.to_be_bytes().repeat(5);
            note(&mut trace, 1, at, &bytes);
            all.extend_from_slice(&at.to_le_bytes());
            all.extend_from_slice(&[1, 0, 0, 0, 6, 3, 0, 0, 0, 40, 0, 0, 0, 0, 0, 0, 0]);
            all.extend_from_slice(&bytes);
        }
        assert_eq!(trace.hash(), blake3::hash(&all).to_hex().to_string());
        assert!(trace.recent(1, |_| String::new()).is_empty());
    }

    #[test]
    fn a_kind_is_found_by_its_number() {
        for (number, kind) in TraceKind::ALL.into_iter().enumerate() {
            assert_eq!(kind as usize, number);
        }
    }

    #[test]
    fn shows_only_the_last_fifty_events() {
        let mut trace = Trace::new(2, RECENT_MAX, true);
        for at in 0..60 {
            note(&mut trace, 1, at, &[7]);
        }
        let lines = trace.recent(1, |_| String::new());
        assert_eq!(lines.len(), RECENT_MAX);
        assert!(
            lines[0].starts_with("0.000010s received n3"),
            "{}",
            lines[0]
        );
        assert!(trace.recent(0, |_| String::new()).is_empty());
        assert_eq!(trace.events(), 60);
        // [time, node, kind, peer, bytes] in 6 or 7 bytes each, the first with time 0.
        assert_eq!(trace.recorded().unwrap()[..7], [0x85, 0, 1, 6, 3, 0x41, 7]);
    }
}
