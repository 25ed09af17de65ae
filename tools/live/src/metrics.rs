//! A relay's metrics, in the text format of Prometheus.

use std::collections::BTreeMap;

use opus_http::metrics::{Exposition, Format};

use crate::peers::{RelayState, RelayStatus};

/// Content type of the result of [`render`].
pub(crate) const CONTENT_TYPE: &str = Format::Classic.content_type();

/// The figures that an event's status lacks. Counters start with the relay.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) requests: u64,
    /// Viewers sent to other relays.
    pub(crate) redirects: u64,
    /// Other relays that answer.
    pub(crate) relays: usize,
    pub(crate) window_bytes: u64,
    /// Invalid frames and bodies.
    pub(crate) rejected: u64,
}

/// The figures that all events of a relay share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PortTotals {
    pub(crate) sent_bytes: u64,
    /// Open connections.
    pub(crate) connections: usize,
    /// Connections refused at a limit.
    pub(crate) refused: u64,
}

/// Renders the metrics of one or more named events. With several, the shared figures appear once
/// and without the label `event`, so that sums stay right.
pub(crate) fn render(events: &[(&str, RelayStatus, Totals)], port: &PortTotals) -> String {
    // The format requires all samples of a metric in one group.
    let mut groups = BTreeMap::new();
    let mut add = |event: Option<&str>, metric: &str, help: &str, value: f64| {
        let family = (format!("opus_live_{metric}"), format!("{help}."));
        groups
            .entry(family)
            .or_insert_with(Vec::new)
            .push((event.map(str::to_owned), value));
    };
    for (name, status, totals) in events {
        describe(status, totals, |metric, help, value| {
            add(Some(name), metric, help, value);
        });
    }
    let (name, status, _) = &events[0];
    let only = (events.len() == 1).then_some(*name);
    let mut shared = |metric, help, value| add(only, metric, help, value);
    let (sent, refused) = (port.sent_bytes as f64, port.refused as f64);
    shared("connections", "Open connections", port.connections as f64);
    shared("up_bytes_per_second", "--up", status.up as f64 / 8.0);
    shared("load_ratio", "Upload as a fraction of --up", status.load);
    shared("sent_bytes_total", "Upload, with headers", sent);
    shared("refused_total", "Connections over a limit", refused);

    let mut text = Exposition::default();
    for ((name, help), samples) in groups {
        match name.strip_suffix("_total") {
            Some(name) => text.counter(name, &help),
            None => text.gauge(&name, &help),
        };
        for (event, value) in samples {
            text.sample(
                event.as_deref().map(|event| ("event", event)).as_slice(),
                value,
            );
        }
    }
    Format::Classic.convert(text.finish())
}

/// Calls `add` with the name, the help and the value of each metric of one event.
fn describe(status: &RelayStatus, totals: &Totals, mut add: impl FnMut(&str, &str, f64)) {
    let is_live = status.state == RelayState::Live;
    add("on_air", "1 while the playlists grow", is_live.into());
    add("problems", "Current errors", status.problems.len() as f64);
    add("viewers", "Current viewers", status.viewers as f64);
    add("relays", "Other relays that answer", totals.relays as f64);
    add("window_bytes", "Memory in use", totals.window_bytes as f64);
    if let Some(ms) = status.stream.delay_ms {
        add("delay_seconds", "Segment delay", ms as f64 / 1e3);
    }
    let mut counter = |metric, help, count: u64| {
        add(&format!("{metric}_total"), help, count as f64);
    };
    let segments = status.segments;
    counter("requests", "HTTP requests", totals.requests);
    counter("redirects", "Viewers sent elsewhere", totals.redirects);
    counter("rejected", "Invalid frames and segments", totals.rejected);
    counter("segments_received", "Received as frames", segments.received);
    counter("segments_fetched", "Fetched over HTTP", segments.fetched);
    counter("segments_missing", "Listed as gaps", segments.missing);
}
