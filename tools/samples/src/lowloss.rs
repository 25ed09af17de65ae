//! A fixed-rate stream of small frames with a deadline, as in voice, games or control traffic.
//!
//! The receiver computes the on-time rate from the numbers in the frames. It gets delays from its
//! node, which measures them without synchronised clocks. Only the source's node knows the plan's
//! prediction, so the sender includes it in the frames.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use opus_apps::{Spec, SpecError};
use opus_ipc::{
    client::{Attachment, CallError, Client},
    message::{AppShow, AppView, Frame},
};
use tokio::time::Instant;

pub use crate::attach;

/// The application's unsigned spec.
pub const APP_TOML: &str = include_str!("../lowloss/app.toml");

/// Interval between reports and between queries to the node.
const SECOND: Duration = Duration::from_secs(1);

/// Parses the application's spec. This cannot fail for the bundled file.
pub fn spec() -> Result<Spec, SpecError> {
    Spec::from_toml(APP_TOML)
}

/// One frame.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Beat {
    /// Counts from 0.
    pub number: u64,
    /// Predicted fraction of frames on time, or `None` without a plan.
    pub predicted: Option<f32>,
}

impl Beat {
    /// Minimum encoded size.
    pub const BYTES_MIN: usize = 12;

    /// Encodes the number and prediction in little endian, padded with zeros to `bytes`. A negative
    /// prediction means none.
    pub fn encode(&self, bytes: usize) -> Bytes {
        let mut payload = BytesMut::with_capacity(bytes.max(Self::BYTES_MIN));
        payload.put_u64_le(self.number);
        payload.put_f32_le(self.predicted.unwrap_or(-1.0));
        payload.resize(bytes.max(Self::BYTES_MIN), 0);
        payload.freeze()
    }

    /// Decodes a payload. Returns `None` if it is too short.
    pub fn decode(mut payload: &[u8]) -> Option<Self> {
        (payload.len() >= Self::BYTES_MIN).then(|| Self {
            number: payload.get_u64_le(),
            predicted: Some(payload.get_f32_le()).filter(|share| (0.0..=1.0).contains(share)),
        })
    }
}

/// The parameters of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stream {
    /// Interval between frames.
    pub interval: Duration,
    /// Payload size.
    pub bytes: usize,
    /// Total number of frames.
    pub count: u64,
}

/// Sends `stream` and ends it. Once per second, a frame waits for a local query of the plan's
/// prediction.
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
            // If the query fails, keep sending without a prediction.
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

/// Returns the plan's lowest prediction across sinks.
#[expect(
    clippy::cast_possible_truncation,
    reason = "a share in seven digits is exact enough to be shown"
)]
fn prediction(view: &AppView) -> Option<f32> {
    let plan = view.plan.as_ref().filter(|plan| plan.followed)?;
    let shares = plan.sinks.iter().map(|sink| sink.predicted as f32);
    shares.min_by(f32::total_cmp)
}

/// A receiver's statistics for one second or the whole stream.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Tally {
    /// Frames that were due.
    pub due: u64,
    /// Frames that arrived on time.
    pub on_time: u64,
    /// Frames that failed authentication, because of a wrong secret or tampering.
    pub refused: u64,
    /// 99th percentile delay since the flow began, ms.
    pub p99_ms: Option<f64>,
    /// The plan's latest prediction.
    pub predicted: Option<f32>,
}

impl Tally {
    /// Returns the fraction of frames on time, or `None` before the first frame.
    pub fn share(&self) -> Option<f64> {
        (self.due > 0).then(|| self.on_time as f64 / self.due as f64)
    }

    /// Counts a received frame and the frames missing between `next` and it.
    fn take(&mut self, beat: Beat, next: Option<u64>) {
        let next = next.unwrap_or(beat.number);
        self.due += beat.number.saturating_sub(next) + 1;
        self.on_time += 1;
        self.predicted = beat.predicted;
    }
}

/// Receives until the stream or the attachment ends. Reports each second's statistics and returns
/// the totals.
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
                    // Keep receiving if the node is briefly unavailable.
                    let flows = show(client, sink).await.map_or_default(|view| view.flows);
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
    fn bundled_spec_is_valid_and_timed() {
        let spec = spec().unwrap();
        assert_eq!(spec.name, "lowloss");
        assert!(spec.sla.reliability < 1.0 && spec.sla.reliability > 0.995);
    }

    #[test]
    fn payload_round_trips_at_any_size() {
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
