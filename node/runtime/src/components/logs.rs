//! The recent output of components, bounded in lines, bytes and rate.
//!
//! A component that prints faster than [`READS_PER_S`] allows blocks on its pipe, so its output
//! costs the node bounded time and memory.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
};

use opus_core::{Bucket, NodeId, Time};
use opus_swarm::Clock;
use opus_text::terminal::steers;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    sync::watch,
};

/// Maximum lines for each application. Overflow: the oldest is dropped.
const LINES_MAX: usize = 1_000;
/// Maximum bytes for each application. Overflow: the oldest lines are dropped.
const BYTES_MAX: usize = 256 << 10;
/// Maximum length of a line, bytes. Longer lines are split.
const LINE_MAX: usize = 1 << 10;
/// Maximum bytes of one read from a pipe.
const READ_MAX: usize = 4 << 10;
/// Rate and burst of reads: 64 KiB per second after a burst of 256 KiB.
const READS_PER_S: u32 = 16;
const READS_BURST: u32 = 64;

/// The recent output of one application's components.
#[derive(Debug)]
pub struct Log {
    lines: Mutex<Lines>,
    /// Number of the next line.
    next: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Lines {
    kept: VecDeque<(Time, String, Option<NodeId>)>,
    bytes: usize,
    next: u64,
    /// The last line that a program printed and that is not blank.
    last_output: Option<String>,
}

/// Consecutive lines of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPage {
    /// Number of requested lines that were already dropped.
    pub lost: u64,
    /// Time and text of each line, and its node unless that is this one.
    pub lines: Vec<(Time, String, Option<NodeId>)>,
    /// Number of the next line.
    pub next: u64,
}

impl Default for Log {
    fn default() -> Self {
        Self {
            lines: Mutex::default(),
            next: watch::channel(0).0,
        }
    }
}

impl Log {
    /// Appends a line from the node.
    pub fn push(&self, now: Time, line: &str) {
        self.keep(now, printable(line), None);
    }

    /// Appends lines of the replica at another node.
    pub(crate) fn push_remote(&self, now: Time, node: NodeId, lines: &[String]) {
        for line in lines {
            self.keep(now, printable(line), Some(node));
        }
    }

    /// Appends a line that the program printed.
    fn push_output(&self, now: Time, line: &str) {
        let line = printable(line);
        if !line.trim().is_empty() {
            self.lines().last_output = Some(line.clone());
        }
        self.keep(now, line, None);
    }

    /// The last line that a program printed and that is not blank.
    pub(super) fn last_output(&self) -> Option<String> {
        self.lines().last_output.clone()
    }

    fn keep(&self, now: Time, line: String, node: Option<NodeId>) {
        let mut lines = self.lines();
        lines.bytes += line.len();
        lines.kept.push_back((now, line, node));
        while lines.kept.len() > LINES_MAX || lines.bytes > BYTES_MAX {
            let Some((_, gone, _)) = lines.kept.pop_front() else {
                break;
            };
            lines.bytes -= gone.len();
        }
        lines.next += 1;
        self.next.send_replace(lines.next);
    }

    /// Returns the retained lines, starting at number `from`.
    pub fn read(&self, from: u64) -> LogPage {
        let lines = self.lines();
        let first = lines.next - lines.kept.len() as u64;
        let skipped = usize::try_from(from.saturating_sub(first)).unwrap_or(usize::MAX);
        LogPage {
            lost: first.saturating_sub(from),
            lines: lines.kept.iter().skip(skipped).cloned().collect(),
            next: lines.next,
        }
    }

    /// When the last line was printed.
    pub(super) fn last(&self) -> Option<Time> {
        self.lines().kept.back().map(|(at, ..)| *at)
    }

    /// Changes with each line.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.next.subscribe()
    }

    /// Appends the output of `from` until it ends.
    pub async fn follow(&self, mut from: impl AsyncRead + Unpin, clock: Clock) {
        let mut bucket = Bucket::new(READS_PER_S, READS_BURST);
        let mut buffer = [0; READ_MAX];
        let mut partial = Vec::new();
        while let Ok(bytes) = from.read(&mut buffer).await {
            let now = clock.now();
            split_lines(&mut partial, &buffer[..bytes], |line| {
                self.push_output(now, line);
            });
            if bytes == 0 {
                return;
            }
            while !bucket.take(clock.now()) {
                let now = clock.now();
                tokio::time::sleep(bucket.next(now) - now).await;
            }
        }
    }

    fn lines(&self) -> MutexGuard<'_, Lines> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Replaces characters that control a terminal or reverse the direction of text.
pub fn printable(line: &str) -> String {
    let replace = |c| if steers(c) { '\u{fffd}' } else { c };
    line.chars().map(replace).collect()
}

/// Splits `bytes` into lines. `begun` holds the incomplete last line, and empty `bytes` flush it.
fn split_lines(partial: &mut Vec<u8>, bytes: &[u8], mut line: impl FnMut(&str)) {
    let mut end = |partial: &mut Vec<u8>| {
        line(String::from_utf8_lossy(partial).trim_end_matches('\r'));
        partial.clear();
    };
    for &byte in bytes {
        if byte != b'\n' {
            partial.push(byte);
        }
        if byte == b'\n' || partial.len() >= LINE_MAX {
            end(partial);
        }
    }
    if bytes.is_empty() && !partial.is_empty() {
        end(partial);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_at_newlines_and_at_the_length_limit() {
        let mut lines = Vec::new();
        let mut partial = Vec::new();
        let long = "x".repeat(LINE_MAX + 2);
        for part in ["a\r\n\nb", "c\n", &long, ""] {
            split_lines(&mut partial, part.as_bytes(), |line| {
                lines.push(line.to_owned());
            });
        }
        assert_eq!(lines, ["a", "", "bc", &long[2..], "xx"]);
    }

    #[test]
    fn drops_and_counts_the_oldest_lines() {
        let log = Log::default();
        for n in 0..LINES_MAX + 5 {
            log.push(Time::ZERO, &n.to_string());
        }
        let page = log.read(2);
        assert_eq!((page.lost, page.lines.len()), (3, LINES_MAX));
        assert_eq!(page.lines[0].1, "5");
        let rest = log.read(page.next - 1);
        assert_eq!((rest.lost, rest.lines.len()), (0, 1));
        for _ in 0..BYTES_MAX / LINE_MAX + 9 {
            log.push(Time::ZERO, &"y".repeat(LINE_MAX));
        }
        assert_eq!(log.read(0).lines.len(), BYTES_MAX / LINE_MAX);
    }

    #[test]
    fn replaces_terminal_control_characters() {
        let log = Log::default();
        log.push(Time::ZERO, "a\tb\u{1b}[2J\u{9b}1A");
        assert_eq!(log.read(0).lines[0].1, "a\tb\u{fffd}[2J\u{fffd}1A");
    }

    #[tokio::test(start_paused = true)]
    async fn throttles_endless_output() {
        let log = Log::default();
        let clock = Clock::new();
        let endless = tokio::io::repeat(b'\n');
        let follow = log.follow(endless, clock);
        let second = std::time::Duration::from_secs(1);
        assert!(tokio::time::timeout(second, follow).await.is_err());
        let reads = u64::from(READS_PER_S + READS_BURST + 1);
        assert!(log.read(0).next <= reads * READ_MAX as u64);
    }
}
