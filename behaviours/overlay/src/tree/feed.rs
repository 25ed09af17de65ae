//! The frames that a member has received, as its node reports them.

use std::{collections::BTreeMap, time::Duration};

use opus_core::Time;

use crate::{FlowProgress, wire::NewestFrame};

/// Flows that a member follows. Overflow: the one that has paused longest is forgotten.
const FLOWS_MAX: usize = 128;
/// A member stops reporting its progress after this time without frames.
const REPORTED_FOR: Duration = Duration::from_secs(10);
/// A period over which misses are counted has at least this length and this many frames.
const PERIOD: Duration = Duration::from_millis(500);
const PERIOD_FRAMES: u64 = 8;
/// A larger step of the sequence numbers is a restart of the source, and no loss.
const STEP_MAX: u64 = 1 << 20;

/// Mean frame size from which a stream is bulk. Segments and files fill frames of about 64 KiB.
const BULK_FRAME_BYTES: u64 = 16 << 10;

/// The progress of the flows in one overlay.
#[derive(Debug, Default)]
pub(crate) struct Feed {
    flows: BTreeMap<u64, FlowState>,
    /// The flow that advanced last.
    latest: u64,
    /// Payload of all flows.
    bytes: u64,
    /// Percent of the frames that were missed in the last periods, newest first.
    missed: [u8; 3],
    /// The highest value of [`Self::missed`] within [`REPORTED_FOR`], and its time.
    peak: (u8, Time),
    /// Mean payload of a frame; `None` before the first one.
    frame_bytes: Option<u64>,
}

#[derive(Debug)]
struct FlowState {
    progress: FlowProgress,
    at: Time,
    /// The start of the current period.
    period: (FlowProgress, Time),
}

impl Feed {
    pub(crate) fn on_progress(&mut self, now: Time, progress: FlowProgress) {
        if self.flows.len() >= FLOWS_MAX
            && !self.flows.contains_key(&progress.flow)
            && let Some((&oldest, _)) = self.flows.iter().min_by_key(|(_, it)| it.at)
        {
            self.flows.remove(&oldest);
        }
        let state = self.flows.entry(progress.flow).or_insert(FlowState {
            progress: FlowProgress {
                bytes: 0,
                ..progress
            },
            at: now,
            period: (progress, now),
        });
        self.bytes += progress.bytes.saturating_sub(state.progress.bytes);
        self.latest = progress.flow;
        state.progress = progress;
        state.at = now;
        let (start, since) = state.period;
        let due = progress.top.wrapping_sub(start.top);
        let frame_bytes = match progress.in_time {
            Some(frames) => progress.bytes.checked_div(frames),
            None => progress.bytes.saturating_sub(start.bytes).checked_div(due),
        };
        self.frame_bytes = frame_bytes.or(self.frame_bytes);
        if now.since(since) < PERIOD || due < PERIOD_FRAMES {
            return;
        }
        state.period = (progress, now);
        let in_time = progress
            .in_time
            .zip(start.in_time)
            .filter(|_| due <= STEP_MAX);
        let missed = in_time.map_or(0, |(end, start)| {
            due.saturating_sub(end.saturating_sub(start))
        });
        self.missed.rotate_right(1);
        self.missed[0] = u8::try_from(missed * 100 / due).unwrap_or(100);
        if self.missed() >= self.peak.0 || now.since(self.peak.1) > REPORTED_FOR {
            self.peak = (self.missed(), now);
        }
    }

    /// Forgets the misses, which the previous parent has caused.
    pub(crate) fn restart(&mut self, now: Time) {
        self.missed = [0; 3];
        for state in self.flows.values_mut() {
            state.period = (state.progress, now);
        }
    }

    /// The highest sequence number of `flow`; 0 if none has arrived.
    pub(crate) fn top(&self, flow: u64) -> u64 {
        self.flows.get(&flow).map_or(0, |it| it.progress.top)
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the frames may be so large that an honest, slow parent seems to withhold them.
    pub(crate) fn is_bulk(&self) -> bool {
        self.frame_bytes.is_none_or(|it| it >= BULK_FRAME_BYTES)
    }

    /// The percentage that both of the last two periods have missed. One alone may be an outage.
    pub(crate) fn missed(&self) -> u8 {
        self.missed[0].min(self.missed[1])
    }

    /// The highest recent value of [`Self::missed`], under any parent, because the cause may be the
    /// member's own line. `None` without recent frames.
    pub(crate) fn missed_peak(&self, now: Time) -> Option<u8> {
        self.report(now).map(|_| self.peak.0)
    }

    /// The report for other members. Its misses are the worst recent ones, so that a loss further
    /// up is not blamed on a parent in between.
    pub(crate) fn report(&self, now: Time) -> Option<NewestFrame> {
        let state = self.flows.get(&self.latest)?;
        let age = now.since(state.at);
        (age <= REPORTED_FOR).then(|| NewestFrame {
            flow: self.latest,
            top: state.progress.top,
            age_ms: u16::try_from(age.as_millis()).unwrap_or(u16::MAX),
            missed: self.missed.into_iter().max().unwrap_or(0),
        })
    }
}
