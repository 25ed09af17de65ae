//! A bounded queue of log lines, and the thread that writes them.
//!
//! A reader that stops, such as a pager, blocks only that thread. When the queue is full, new lines
//! are dropped until it is empty again, and a notice with their number takes their place.

use std::{
    collections::VecDeque,
    io::{self, Write},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

/// Maximum bytes of queued lines. [`Urgency::Vital`] lines may use as much again.
const QUEUE_BYTES_MAX: usize = 1 << 20;

/// Maximum bytes of short lines in one write. Pipes keep writes of this size atomic.
const WRITE_BYTES_MAX: usize = 4_096;

/// Maximum wait for one line. After a timeout, callers stop waiting until the reader has caught up.
const LINE_TIMEOUT: Duration = Duration::from_millis(50);

/// [`Queue::flush`] gives up after this time without progress.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Priority of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// The caller does not wait for it.
    Detail,
    /// The caller waits briefly until it is written, so that a crash does not lose it.
    Normal,
    /// As `Normal`, and a full queue still takes it: the greeting, a panic, a fatal error.
    Vital,
}

/// The lines that are not written yet.
#[derive(Debug, Default)]
pub(super) struct Queue {
    state: Mutex<QueueState>,
    has_work: Condvar,
    has_progressed: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Total lines queued, and total lines written.
    queued: u64,
    written: u64,
    /// Dropped lines that no notice has reported yet.
    dropped: u64,
    is_behind: bool,
}

impl Queue {
    /// Starts the thread, which lasts as long as the process. `notice` formats the line that
    /// reports a number of dropped lines. Errors: the system refuses a thread.
    pub(super) fn start(
        mut sink: impl Write + Send + 'static,
        notice: fn(u64) -> String,
    ) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let shared = Arc::clone(&queue);
        let builder = thread::Builder::new().name("log".to_owned());
        builder.spawn(move || shared.run_writer(&mut sink, notice))?;
        Ok(queue)
    }

    /// Queues or drops a line, which includes its line end.
    pub(super) fn push(&self, line: &[u8], urgency: Urgency) {
        let mut state = self.lock();
        let bytes = state.bytes + line.len();
        let fits = match urgency {
            Urgency::Vital => bytes <= 2 * QUEUE_BYTES_MAX,
            Urgency::Detail | Urgency::Normal => state.dropped == 0 && bytes <= QUEUE_BYTES_MAX,
        };
        self.has_work.notify_one();
        if !fits {
            state.dropped += 1;
            return;
        }
        state.add(line.to_vec());
        if urgency != Urgency::Detail && !state.is_behind {
            let own = state.queued;
            let waited = self
                .has_progressed
                .wait_timeout_while(state, LINE_TIMEOUT, |it| it.written < own);
            let (mut state, wait) = waited.unwrap_or_else(PoisonError::into_inner);
            state.is_behind |= wait.timed_out();
        }
    }

    /// Waits until all lines so far are written, or the reader has stopped.
    pub(super) fn flush(&self) {
        let mut state = self.lock();
        let last = state.queued + u64::from(state.dropped > 0);
        while state.written < last {
            let before = state.written;
            let waited = self
                .has_progressed
                .wait_timeout_while(state, FLUSH_TIMEOUT, |it| it.written == before);
            (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
            if state.written == before {
                return;
            }
        }
    }

    fn run_writer(&self, sink: &mut impl Write, notice: fn(u64) -> String) -> ! {
        loop {
            let is_idle = |it: &mut QueueState| it.lines.is_empty() && it.dropped == 0;
            let waited = self.has_work.wait_while(self.lock(), is_idle);
            let mut state = waited.unwrap_or_else(PoisonError::into_inner);
            if state.lines.is_empty() {
                let dropped = std::mem::take(&mut state.dropped);
                state.add(notice(dropped).into_bytes());
            }
            let (batch, count) = state.take_batch();
            drop(state);
            // A closed terminal must not stop a node.
            drop(sink.write_all(&batch));
            let mut state = self.lock();
            state.written += count;
            state.is_behind &= !state.lines.is_empty();
            self.has_progressed.notify_all();
        }
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl QueueState {
    fn add(&mut self, line: Vec<u8>) {
        self.bytes += line.len();
        self.queued += 1;
        self.lines.push_back(line);
    }

    /// The bytes of the next write, and their number of lines.
    fn take_batch(&mut self) -> (Vec<u8>, u64) {
        let (mut batch, mut count) = (Vec::new(), 0);
        while let Some(line) = self.lines.front()
            && (count == 0 || batch.len() + line.len() <= WRITE_BYTES_MAX)
        {
            batch.extend_from_slice(line);
            count += 1;
            self.lines.pop_front();
        }
        self.bytes -= batch.len();
        (batch, count)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn unread_log_keeps_its_order_and_counts_the_dropped_lines() {
        const LINES: usize = 30_000;
        let (reader, writer) = io::pipe().unwrap();
        let queue = Queue::start(writer, |count| format!("dropped {count}\n")).unwrap();
        for number in 0..LINES {
            queue.push(format!("{number:099}\n").as_bytes(), Urgency::Normal);
        }
        queue.push(b"fatal\n", Urgency::Vital);
        assert!(queue.lock().bytes <= QUEUE_BYTES_MAX + 6);
        let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
        let kept: Vec<String> = lines.by_ref().take_while(|it| it != "fatal").collect();
        let numbers = kept.iter().map(|line| line.parse::<usize>().unwrap());
        assert!(numbers.eq(0..kept.len()));
        let notice = format!("dropped {}", LINES - kept.len());
        assert_eq!(lines.next(), Some(notice));
        queue.push(b"later\n", Urgency::Detail);
        assert_eq!(lines.next().unwrap(), "later");
    }

    #[test]
    fn flush_writes_every_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let queue = Queue::start(file.reopen().unwrap(), |_| String::new()).unwrap();
        for _ in 0..50_000 {
            queue.push(b"line\n", Urgency::Detail);
        }
        queue.flush();
        assert_eq!(file.as_file().metadata().unwrap().len(), 250_000);
    }
}
