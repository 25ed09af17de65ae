//! The event `stats`: what a bridge has carried, and how that compares with the spec's promise.

use std::{convert::Infallible, time::Duration};

use opus_apps::Spec;
use opus_config::units;
use opus_ipc::{client::Client, message::AppView};
use opus_model::Class;
use serde_json::json;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use super::{
    pump::{Carried, STREAM_FLOW},
    socket::Socket,
};
use crate::{
    connect::{spec_in, view_of},
    session::Session,
};

/// Time between two events.
const INTERVAL: Duration = Duration::from_secs(10);

/// Timeout for the node's figures. A node that restarts has none.
const SHOW_TIMEOUT: Duration = Duration::from_secs(1);

/// Prints the event every [`INTERVAL`].
#[expect(clippy::infinite_loop, reason = "runs until it is dropped")]
pub(super) async fn report(
    session: &Session,
    client: &Client,
    (app, mut spec): (&str, Spec),
    carried: &Carried,
    socket: &Socket,
) -> Infallible {
    let mut ticks = interval_at(Instant::now() + INTERVAL, INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        let view = timeout(SHOW_TIMEOUT, view_of(client, app)).await;
        let view = view.ok().and_then(Result::ok);
        if let Some(Ok(current)) = view.as_ref().map(spec_in) {
            spec = current;
        }
        let in_time = view.as_ref().and_then(in_time);
        let ((frames, bytes), dropped) = (carried.get(), socket.dropped());
        let fields = json!({
            "frames": frames, "bytes": bytes, "in_time": in_time,
            "promised": spec.sla.reliability, "dropped": dropped,
        });
        let measured = in_time.map_or("not".to_owned(), percent);
        let mut text = format!(
            "{app}: {} promised, {measured} measured; {frames} frames, {}",
            promise(&spec),
            units::about(bytes),
        );
        if dropped > 0 {
            text = format!("{text}, {dropped} dropped here");
        }
        session.event("stats", fields, &text);
    }
}

/// The spec's promise, such as "99.9 % within 150 ms".
pub(super) fn promise(spec: &Spec) -> String {
    let fraction = percent(spec.sla.reliability);
    match spec.class() {
        Class::Complete => fraction,
        Class::Timed { deadline } => format!("{fraction} within {} ms", deadline.as_millis()),
    }
}

/// The fraction of frames in time: of the worst sink at a source with a plan, or else of the
/// frames that arrived here within the last 10 s. The stream counts before its replies.
fn in_time(view: &AppView) -> Option<f64> {
    let sinks = view.plan.iter().flat_map(|plan| &plan.sinks);
    let planned = sinks.filter_map(|sink| sink.measured).reduce(f64::min);
    let arrived = |is_stream: bool| {
        let flows = view.flows.iter();
        let flows = flows.filter(|line| (line.flow == STREAM_FLOW) == is_stream);
        let fractions = flows.filter_map(|line| line.availability?.last_10s);
        fractions.reduce(f64::min)
    };
    planned.or_else(|| arrived(true)).or_else(|| arrived(false))
}

fn percent(fraction: f64) -> String {
    let digits = format!("{:.4}", fraction * 100.0);
    format!("{} %", digits.trim_end_matches('0').trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_have_no_trailing_zeros() {
        assert_eq!([0.0, 0.999, 1.0].map(percent), ["0 %", "99.9 %", "100 %"]);
    }
}
