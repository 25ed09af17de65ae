//! The progress of a transfer on standard error, for `publish` and `subscribe`.
//!
//! A terminal gets one line that updates. Anything else gets a plain line every 5 s while the
//! transfer advances. A short transfer shows nothing.

use std::{
    collections::VecDeque,
    io::{self, IsTerminal},
    time::Duration,
};

use opus_config::units::{about, about_rate};
use opus_ipc::{client::Client, message::crowd::FileLine};
use tokio::time::{Instant, timeout};

use super::output::{clear_status, note, show_status};

/// Interval between two samples of a transfer.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// Time until the first line on a terminal.
pub(super) const TERMINAL_DELAY: Duration = Duration::from_secs(1);

/// Time until the first plain line, and between two of them. The rate covers the same time.
pub(super) const PLAIN_INTERVAL: Duration = Duration::from_secs(5);

/// Time for the node to report its files. A node that restarts takes longer.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// How progress is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProgressStyle {
    Hidden,
    Updating,
    Plain,
}

/// The state of a transfer, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TransferSample {
    /// At a receiver, what has arrived. At the source, what all receivers have.
    pub(super) done: u64,
    pub(super) total: Option<u64>,
    /// At the source, what its node has taken.
    pub(super) sent: Option<u64>,
}

/// The display of one transfer. Dropping it erases an updating line.
#[derive(Debug)]
pub(super) struct ProgressMeter {
    style: ProgressStyle,
    /// When the next line is due, from the first sample on.
    due: Option<Instant>,
    /// Times and `done` of the samples within [`PLAIN_INTERVAL`], and of one before.
    history: VecDeque<(Instant, u64)>,
    shown: TransferSample,
}

/// The files of `flow` at the node. Progress is optional, so any failure yields none.
pub(super) async fn files(client: &Client, app: &str, flow: u8) -> Vec<FileLine> {
    let Ok(Ok(mut crowd)) = timeout(REPORT_TIMEOUT, client.crowd(app)).await else {
        return Vec::new();
    };
    crowd.files.retain(|file| file.flow == flow);
    crowd.files
}

impl ProgressStyle {
    /// The style that suits standard error.
    pub(super) fn detect(is_hidden: bool) -> Self {
        let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
        if is_hidden {
            Self::Hidden
        } else if io::stderr().is_terminal() && !is_dumb {
            Self::Updating
        } else {
            Self::Plain
        }
    }
}

impl ProgressMeter {
    pub(super) fn new(style: ProgressStyle) -> Self {
        Self {
            style,
            due: None,
            history: VecDeque::new(),
            shown: TransferSample::default(),
        }
    }

    /// Takes a sample, and shows it if a line is due.
    pub(super) fn update(&mut self, sample: TransferSample) {
        match self.line(Instant::now(), sample) {
            Some(line) if self.style == ProgressStyle::Updating => show_status(&line),
            Some(line) => note(&line),
            None => {}
        }
    }

    fn line(&mut self, now: Instant, sample: TransferSample) -> Option<String> {
        let (delay, interval) = match self.style {
            ProgressStyle::Hidden => return None,
            ProgressStyle::Updating => (TERMINAL_DELAY, Duration::ZERO),
            ProgressStyle::Plain => (PLAIN_INTERVAL, PLAIN_INTERVAL),
        };
        let bits_per_s = self.measure(now, sample.done);

        // An idle feed would otherwise fill a log with equal lines.
        let is_repeated = self.style == ProgressStyle::Plain && sample == self.shown;
        if now < *self.due.get_or_insert(now + delay) || is_repeated {
            return None;
        }

        (self.due, self.shown) = (Some(now + interval), sample);
        Some(describe(sample, bits_per_s))
    }

    /// Records `done`, and returns the recent rate in bit/s.
    fn measure(&mut self, now: Instant, done: u64) -> u64 {
        self.history.push_back((now, done));
        while self
            .history
            .get(1)
            .is_some_and(|&(at, _)| now - at >= PLAIN_INTERVAL)
        {
            self.history.pop_front();
        }

        let (since, before) = self.history[0];
        let bits = u128::from(done.saturating_sub(before)) * 8;
        let rate = (bits * 1_000).checked_div((now - since).as_millis());
        rate.map_or(0, |rate| u64::try_from(rate).unwrap_or(u64::MAX))
    }
}

impl Drop for ProgressMeter {
    fn drop(&mut self) {
        clear_status();
    }
}

fn describe(sample: TransferSample, bits_per_s: u64) -> String {
    let subject = match sample.sent {
        Some(sent) => format!("sent {}; all receivers have", about(sent)),
        None => "received".to_owned(),
    };
    let share = sample.total.filter(|&total| total > 0).map(|total| {
        let percent = u128::from(sample.done.min(total)) * 100 / u128::from(total);
        format!(" of {} ({percent} %)", about(total))
    });

    let (done, rate) = (about(sample.done), about_rate(bits_per_s));
    format!("{subject} {done}{}, {rate}", share.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines of 20 s, with their seconds. The transfer moves 1 MiB a second, and stalls at 12.
    fn lines(style: ProgressStyle) -> Vec<(u64, String)> {
        let (mut meter, start) = (ProgressMeter::new(style), Instant::now());
        let line = |second: u64| {
            let sample = TransferSample {
                done: second.min(12) << 20,
                total: Some(20 << 20),
                sent: None,
            };
            let now = start + Duration::from_secs(second);
            Some((second, meter.line(now, sample)?))
        };
        (0..=20).filter_map(line).collect()
    }

    #[test]
    fn plain_lines_appear_every_five_seconds_while_data_moves() {
        let (seconds, texts): (Vec<_>, Vec<_>) = lines(ProgressStyle::Plain).into_iter().unzip();
        assert_eq!(seconds, [5, 10, 15]);

        let rate = about_rate(8 << 20);
        assert_eq!(
            texts[0],
            format!("received 5.0 MiB of 20.0 MiB (25 %), {rate}")
        );
    }

    #[test]
    fn terminal_updates_after_a_second_and_shows_a_stall() {
        let lines = lines(ProgressStyle::Updating);
        assert_eq!((lines[0].0, lines.len()), (1, 20));
        assert!(lines[19].1.ends_with(&format!("(60 %), {}", about_rate(0))));
    }

    #[test]
    fn hidden_progress_has_no_lines() {
        assert_eq!(lines(ProgressStyle::Hidden), []);
    }

    #[test]
    fn source_without_a_length_shows_no_percent() {
        let sample = TransferSample {
            done: 1 << 20,
            total: None,
            sent: Some(3 << 20),
        };
        let expected = format!(
            "sent 3.0 MiB; all receivers have 1.0 MiB, {}",
            about_rate(8)
        );
        assert_eq!(describe(sample, 8), expected);
    }
}
