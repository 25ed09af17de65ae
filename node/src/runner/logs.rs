//! What components print: the last lines, bounded in number, bytes and rate.
//!
//! A component that prints faster than [`READS_PER_S`] allows waits for its pipe, as any program
//! does whose output is read slowly. So it costs others neither time nor memory.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, PoisonError},
};

use opus_core::{Bucket, Time};
use opus_swarm::Clock;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    sync::watch,
};

/// Lines that are kept of an application. Overflow: the oldest goes.
const LINES_MAX: usize = 1_000;
/// Bytes of them. Overflow: the oldest lines go.
const BYTES_MAX: usize = 256 << 10;
/// A longer line is cut in several.
const LINE_MAX: usize = 1 << 10;
/// Bytes of one look at a pipe.
const READ_MAX: usize = 4 << 10;
/// Looks a second, and at once: 64 KiB a second after 256 KiB.
const READS_PER_S: u32 = 16;
const READS_AT_ONCE: u32 = 64;

/// The last lines of one application's components here.
#[derive(Debug)]
pub struct Log {
    lines: Mutex<Lines>,
    /// The number of the line to come.
    next: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Lines {
    kept: VecDeque<(Time, String)>,
    bytes: usize,
    next: u64,
    /// The last line that a program printed and that is not blank.
    last_output: Option<String>,
}

/// Lines from some number on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Told {
    /// Those that are not kept any more.
    pub lost: u64,
    /// When each was printed, and its text.
    pub lines: Vec<(Time, String)>,
    /// The number of the line to come.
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
    /// Keeps a line of the node's own.
    pub(super) fn push(&self, now: Time, line: &str) {
        self.keep(now, printable(line));
    }

    /// Keeps a line that a program printed.
    fn push_output(&self, now: Time, line: &str) {
        let line = printable(line);
        if !line.trim().is_empty() {
            self.lines().last_output = Some(line.clone());
        }
        self.keep(now, line);
    }

    /// The last line that a program printed and that is not blank.
    pub(super) fn last_output(&self) -> Option<String> {
        self.lines().last_output.clone()
    }

    fn keep(&self, now: Time, line: String) {
        let mut lines = self.lines();
        lines.bytes += line.len();
        lines.kept.push_back((now, line));
        while lines.kept.len() > LINES_MAX || lines.bytes > BYTES_MAX {
            let Some((_, gone)) = lines.kept.pop_front() else {
                break;
            };
            lines.bytes -= gone.len();
        }
        lines.next += 1;
        self.next.send_replace(lines.next);
    }

    /// All lines from number `from` on that are kept.
    pub fn read(&self, from: u64) -> Told {
        let lines = self.lines();
        let first = lines.next - lines.kept.len() as u64;
        let skipped = usize::try_from(from.saturating_sub(first)).unwrap_or(usize::MAX);
        Told {
            lost: first.saturating_sub(from),
            lines: lines.kept.iter().skip(skipped).cloned().collect(),
            next: lines.next,
        }
    }

    /// When the last line was printed.
    pub(super) fn last(&self) -> Option<Time> {
        self.lines().kept.back().map(|(at, _)| *at)
    }

    /// Changes with each line.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.next.subscribe()
    }

    /// Keeps what `from` says until its end.
    pub(super) async fn follow(&self, mut from: impl AsyncRead + Unpin, clock: Clock) {
        let mut bucket = Bucket::new(READS_PER_S, READS_AT_ONCE);
        let mut buffer = [0; READ_MAX];
        let mut begun = Vec::new();
        while let Ok(bytes) = from.read(&mut buffer).await {
            let now = clock.now();
            cut(&mut begun, &buffer[..bytes], |line| {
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
fn printable(line: &str) -> String {
    let steers = |c: char| {
        (c.is_control() && c != '\t')
            || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    let replace = |c| if steers(c) { '\u{fffd}' } else { c };
    line.chars().map(replace).collect()
}

/// Cuts `bytes`, which follow those in `begun`, into lines; no more bytes end the last one.
fn cut(begun: &mut Vec<u8>, bytes: &[u8], mut line: impl FnMut(&str)) {
    let mut end = |begun: &mut Vec<u8>| {
        line(String::from_utf8_lossy(begun).trim_end_matches('\r'));
        begun.clear();
    };
    for &byte in bytes {
        if byte != b'\n' {
            begun.push(byte);
        }
        if byte == b'\n' || begun.len() >= LINE_MAX {
            end(begun);
        }
    }
    if bytes.is_empty() && !begun.is_empty() {
        end(begun);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_cut_where_they_end_or_grow_too_long() {
        let mut lines = Vec::new();
        let mut begun = Vec::new();
        let long = "x".repeat(LINE_MAX + 2);
        for part in ["a\r\n\nb", "c\n", &long, ""] {
            cut(&mut begun, part.as_bytes(), |line| {
                lines.push(line.to_owned());
            });
        }
        assert_eq!(lines, ["a", "", "bc", &long[2..], "xx"]);
    }

    #[test]
    fn the_oldest_lines_go_and_are_counted() {
        let log = Log::default();
        for n in 0..LINES_MAX + 5 {
            log.push(Time::ZERO, &n.to_string());
        }
        let told = log.read(2);
        assert_eq!((told.lost, told.lines.len()), (3, LINES_MAX));
        assert_eq!(told.lines[0].1, "5");
        let rest = log.read(told.next - 1);
        assert_eq!((rest.lost, rest.lines.len()), (0, 1));
        for _ in 0..BYTES_MAX / LINE_MAX + 9 {
            log.push(Time::ZERO, &"y".repeat(LINE_MAX));
        }
        assert_eq!(log.read(0).lines.len(), BYTES_MAX / LINE_MAX);
    }

    #[test]
    fn a_line_cannot_steer_the_readers_terminal() {
        let log = Log::default();
        log.push(Time::ZERO, "a\tb\u{1b}[2J\u{9b}1A");
        assert_eq!(log.read(0).lines[0].1, "a\tb\u{fffd}[2J\u{fffd}1A");
    }

    #[tokio::test(start_paused = true)]
    async fn who_prints_without_end_waits() {
        let log = Log::default();
        let clock = Clock::new();
        let endless = tokio::io::repeat(b'\n');
        let follow = log.follow(endless, clock);
        let second = std::time::Duration::from_secs(1);
        assert!(tokio::time::timeout(second, follow).await.is_err());
        let looks = u64::from(READS_PER_S + READS_AT_ONCE + 1);
        assert!(log.read(0).next <= looks * READ_MAX as u64);
    }
}
