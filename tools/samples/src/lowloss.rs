//! Low loss: a voice, a game or a controller sends small frames at a fixed rate, and each is worth
//! something for a moment only.
//!
//! The receiver counts what came in time itself, by the numbers in the frames. Two things it asks:
//! its node for the delays, which are known without clocks that agree, and the sender for what the
//! plan predicts, which the source's node alone knows; the answer comes in the frames.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use opus_apps::{Spec, SpecError};
use opus_ipc::{
    client::{Attachment, CallError, Client},
    message::{AppShow, AppView, Frame},
};
use tokio::time::Instant;

pub use crate::attach;

/// The application's spec, as an owner would sign it.
pub const APP_TOML: &str = include_str!("../lowloss/app.toml");

/// Between two reports, and two questions to a node.
const SECOND: Duration = Duration::from_secs(1);

/// The application's spec. Errors: never for the file that is shipped.
pub fn spec() -> Result<Spec, SpecError> {
    Spec::from_toml(APP_TOML)
}

/// One frame.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Beat {
    /// Counts from 0.
    pub number: u64,
    /// Share of the frames that the plan brings in time, 0 to 1; `None` without a plan.
    pub predicted: Option<f32>,
}

impl Beat {
    /// Least bytes of one.
    pub const BYTES_MIN: usize = 12;

    /// As a payload of `bytes`, at least the least: number, prediction (negative: none), little
    /// endian, and zeros.
    pub fn encode(&self, bytes: usize) -> Bytes {
        let mut payload = BytesMut::with_capacity(bytes.max(Self::BYTES_MIN));
        payload.put_u64_le(self.number);
        payload.put_f32_le(self.predicted.unwrap_or(-1.0));
        payload.resize(bytes.max(Self::BYTES_MIN), 0);
        payload.freeze()
    }

    /// Of a payload; `None` for anything else.
    pub fn decode(mut payload: &[u8]) -> Option<Self> {
        (payload.len() >= Self::BYTES_MIN).then(|| Self {
            number: payload.get_u64_le(),
            predicted: Some(payload.get_f32_le()).filter(|share| (0.0..=1.0).contains(share)),
        })
    }
}

/// What is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stream {
    /// Between two frames.
    pub interval: Duration,
    /// Of each payload.
    pub bytes: usize,
    /// Frames in all.
    pub count: u64,
}

/// Sends `stream`; the last frame ends it. Each second the source's node is asked what its plan
/// predicts: a frame then waits for a word over a local socket.
pub async fn publish(
    client: &Client,
    source: &Attachment,
    stream: Stream,
) -> Result<(), CallError> {
    let mut clock = tokio::time::interval(stream.interval);
    let (mut asked, mut predicted) = (Instant::now(), None);
    for number in 0..stream.count {
        clock.tick().await;
        if asked.elapsed() >= SECOND {
            asked = Instant::now();
            // A node that does not answer predicts nothing; frames go on.
            let view = show(client, source).await.ok();
            predicted = view.as_ref().and_then(prediction);
        }
        let payload = Beat { number, predicted }.encode(stream.bytes);
        let last = number + 1 == stream.count;
        source.send(vec![payload], last).await?;
    }
    Ok(())
}

async fn show(client: &Client, attachment: &Attachment) -> Result<AppView, CallError> {
    let app = attachment.attached().app;
    client.call(&AppShow { app }).await
}

/// What the plan brings the sink that it serves worst.
#[expect(
    clippy::cast_possible_truncation,
    reason = "a share in seven digits is exact enough to be shown"
)]
fn prediction(view: &AppView) -> Option<f32> {
    let plan = view.plan.as_ref().filter(|plan| plan.followed)?;
    let shares = plan.sinks.iter().map(|sink| sink.predicted as f32);
    shares.min_by(f32::total_cmp)
}

/// What a receiver has seen, in one second or in all.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Tally {
    /// Frames that were due.
    pub due: u64,
    /// Of these, in time.
    pub on_time: u64,
    /// Frames that came and did not open: the ends have different secrets, or somebody meddles.
    pub refused: u64,
    /// Largest delay of 99 of 100 frames since the flow began, ms.
    pub p99_ms: Option<f64>,
    /// What the plan predicted last.
    pub predicted: Option<f32>,
}

impl Tally {
    /// Share of the frames in time; `None` before any.
    pub fn share(&self) -> Option<f64> {
        (self.due > 0).then(|| self.on_time as f64 / self.due as f64)
    }

    /// Counts `beat`, and those that are missing before it: `next` was due.
    fn take(&mut self, beat: Beat, next: Option<u64>) {
        let next = next.unwrap_or(beat.number);
        self.due += beat.number.saturating_sub(next) + 1;
        self.on_time += 1;
        self.predicted = beat.predicted;
    }
}

/// Receives until the last frame, or until the node ends the attachment. Tells each second's tally,
/// and gives that of all.
pub async fn follow(
    client: &Client,
    sink: &Attachment,
    mut on_second: impl FnMut(&Tally),
) -> Result<Tally, CallError> {
    let mut frames = sink.frames(Some(0), 1_024);
    let mut clock = tokio::time::interval(SECOND);
    let (mut second, mut all, mut next) = (Tally::default(), Tally::default(), None);
    loop {
        let frame = tokio::select! {
            frame = frames.next() => frame,
            _ = clock.tick() => {
                second.refused = sink.refused() - all.refused;
                all.refused += second.refused;
                if second.due + second.refused > 0 {
                    // A node that is away for a moment comes back, with frames if not with figures.
                    let flows = show(client, sink).await.map(|view| view.flows).unwrap_or_default();
                    second.p99_ms = flows.iter().find_map(|flow| flow.p99_ms);
                    all.p99_ms = second.p99_ms.or(all.p99_ms);
                    on_second(&std::mem::take(&mut second));
                }
                continue;
            }
        };
        let Some(frame) = frame.transpose()? else {
            return Ok(all);
        };
        if let Some(beat) = Beat::decode(&frame.data) {
            second.take(beat, next);
            all.take(beat, next);
            next = Some(beat.number + 1);
        }
        if frame.flags & Frame::LAST != 0 {
            return Ok(all);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shipped_spec_is_lawful_and_timed() {
        let spec = spec().unwrap();
        assert_eq!(spec.name, "lowloss");
        assert!(spec.sla.reliability < 1.0 && spec.sla.reliability > 0.995);
    }

    #[test]
    fn a_beat_survives_the_round_trip_at_any_size() {
        for (bytes, predicted) in [(0, None), (12, Some(0.5)), (200, Some(1.0))] {
            let beat = Beat {
                number: 77,
                predicted,
            };
            let payload = beat.encode(bytes);
            assert_eq!(payload.len(), bytes.max(Beat::BYTES_MIN));
            assert_eq!(Beat::decode(&payload), Some(beat));
        }
        assert_eq!(Beat::decode(b"short"), None);
        let odd = Beat {
            number: 1,
            predicted: Some(f32::NAN),
        };
        assert_eq!(Beat::decode(&odd.encode(0)).unwrap().predicted, None);
    }

    #[test]
    fn missing_numbers_count_as_due_and_not_in_time() {
        let mut tally = Tally::default();
        assert_eq!(tally.share(), None);
        let mut next = None;
        for number in [5, 6, 9, 10] {
            let predicted = None;
            tally.take(Beat { number, predicted }, next);
            next = Some(number + 1);
        }
        assert_eq!((tally.due, tally.on_time), (6, 4));
    }
}
