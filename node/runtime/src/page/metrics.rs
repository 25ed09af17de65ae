//! The metrics of the node itself, rendered from its [`Status`], and the two text formats.
//!
//! All metrics are written as `OpenMetrics` text. [`Format::convert`] derives Prometheus' classic
//! format from that.

use std::{
    collections::BTreeMap,
    fmt::{self, Display, Write},
};

use opus_ipc::message::{Status, Verdict};

pub use self::series::{APPS_MAX, Series};

mod series;
#[cfg(test)]
mod tests;

/// A text format for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Prometheus' text format 0.0.4, which all tools read.
    Classic,
    /// `OpenMetrics` 1.0.0.
    OpenMetrics,
}

impl Format {
    /// The format that an `Accept` header prefers. `OpenMetrics` must be requested by name.
    pub fn accepted(accept: &str) -> Self {
        let quality = |wanted: &str| {
            let offers = accept.split(',').filter_map(|offer| {
                let mut parts = offer.split(';').map(str::trim);
                parts.next().filter(|it| it.eq_ignore_ascii_case(wanted))?;
                let quality = parts.find_map(|part| part.strip_prefix("q="));
                quality.map_or(Some(1.0), |quality| quality.parse().ok())
            });
            offers.fold(0.0, f32::max)
        };
        let open = quality("application/openmetrics-text");
        if open > 0.0 && open >= quality("text/plain") {
            Self::OpenMetrics
        } else {
            Self::Classic
        }
    }

    /// The value of `Content-Type`.
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Classic => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }

    /// Converts `OpenMetrics` text to this format. Each `TYPE` line must precede its `HELP` line.
    ///
    /// The classic format has no units, and declares a counter with its suffix `_total`. It reads
    /// `# EOF` as a comment.
    pub fn convert(self, text: String) -> String {
        if self == Self::OpenMetrics {
            return text;
        }
        let mut classic = String::with_capacity(text.len());
        let mut counter = None;
        for line in text.lines() {
            let words: Vec<&str> = line.splitn(4, ' ').collect();
            if let ["#", "TYPE", name, kind] = words[..] {
                counter = (kind == "counter").then_some(name);
            }
            match words[..] {
                ["#", "UNIT", ..] => {}
                ["#", word, name, rest] if counter == Some(name) => {
                    put(&mut classic, format_args!("# {word} {name}_total {rest}"));
                }
                _ => put(&mut classic, format_args!("{line}")),
            }
        }
        classic
    }
}

/// The metrics of the node as `OpenMetrics` text, without `# EOF`. Adds `status` to `series`.
pub fn render(status: &Status, series: &mut Series) -> String {
    series.update(status.apps.as_deref().unwrap_or_default());
    let mut text = Exposition::default();
    node(&mut text, status);
    network(&mut text, status);
    traffic(&mut text, status, series);
    limits(&mut text, status);
    text.text
}

/// Appends a line.
pub(crate) fn put(text: &mut String, line: fmt::Arguments<'_>) {
    writeln!(text, "{line}").expect("writing to memory cannot fail");
}

fn node(text: &mut Exposition, status: &Status) {
    text.gauge("opus_build_info", "Always 1; the label has the version.")
        .sample(&[("version", &status.version)], 1);
    text.gauge("opus_healthy", "1 if the verdict of the node is ok.")
        .sample(&[], u8::from(status.verdict == Verdict::Ok));
    // Several checks can have one name, but a series must be unique.
    let mut checks = BTreeMap::new();
    for check in status.checks.iter().flatten() {
        let name = super::findings::public_name(&check.name);
        *checks.entry(name).or_insert(true) &= check.ok;
    }
    text.gauge("opus_check_ok", "1 if this check of doctor passes.");
    for (name, ok) in checks {
        text.sample(&[("check", name)], u8::from(ok));
    }
    let resources = status.resources.clone().unwrap_or_default();
    text.gauge("process_start_time_seconds", "Start time, since 1970.")
        .sample(&[], resources.started_s);
    text.gauge("process_resident_memory_bytes", "Resident memory.")
        .sample(&[], resources.memory);
    text.gauge("opus_disk_bytes", "Files below the data directory.")
        .sample(&[], resources.disk);
}

fn network(text: &mut Exposition, status: &Status) {
    let relayed = status.peers_relayed.unwrap_or(0);
    text.gauge("opus_peers", "Connected peers.")
        .sample(&[("path", "direct")], status.peers.saturating_sub(relayed))
        .sample(&[("path", "relay")], relayed);
    let help = "Nodes in the network; 1 until this node has joined.";
    text.gauge("opus_network_nodes", help)
        .sample(&[], status.nodes.as_ref().map_or(1.0, |nodes| nodes.v));
}

fn traffic(text: &mut Exposition, status: &Status, series: &Series) {
    let traffic = status.traffic.unwrap_or_default();
    text.counter("opus_sent_bytes", "Bytes sent, with headers and loopback.")
        .sample(&[], traffic.sent);
    let help = "Bytes received, with headers and loopback.";
    text.counter("opus_received_bytes", help)
        .sample(&[], traffic.received);
    text.counter("opus_carried_bytes", "Payload sent for others.");
    for (app, why, counts) in series.iter() {
        text.sample(&[("app", app), ("why", why)], counts.carried);
    }
    let help = "Timed frames dropped because they waited too long.";
    text.counter("opus_dropped_frames", help);
    for (app, why, counts) in series.iter() {
        text.sample(&[("app", app), ("why", why)], counts.dropped);
    }
    let help = "Traffic that counts against the limit of this calendar month (UTC).";
    text.gauge("opus_month_bytes", help)
        .sample(&[], traffic.month);
}

fn limits(text: &mut Exposition, status: &Status) {
    let help = "Estimated upload rate of the line; 0 while it is unknown.";
    let bits_per_s = status.uplink.as_ref().map_or(0, |it| it.bits_per_s);
    text.gauge("opus_uplink_bytes_per_second", help)
        .sample(&[], bits_per_s / 8);
    let limits = status.limits.unwrap_or_default();
    for (key, unit, limit, divisor) in [
        ("up", "bytes_per_second", limits.up, 8.0),
        ("down", "bytes_per_second", limits.down, 8.0),
        ("month", "bytes", limits.month, 1.0),
        ("memory", "bytes", limits.memory, 1.0),
        ("disk", "bytes", limits.disk, 1.0),
    ] {
        let help = format!("The setting limits.{key}; +Inf without a limit.");
        text.gauge(&format!("opus_limit_{key}_{unit}"), &help);
        match limit {
            Some(limit) => text.sample(&[], limit as f64 / divisor),
            None => text.sample(&[], "+Inf"),
        };
    }
}

/// `OpenMetrics` text in the making.
#[derive(Default)]
struct Exposition {
    text: String,
    /// Sample name of the current family.
    name: String,
}

impl Exposition {
    fn gauge(&mut self, name: &str, help: &str) -> &mut Self {
        self.family(name, "gauge", help)
    }

    /// `name` lacks the suffix `_total`.
    fn counter(&mut self, name: &str, help: &str) -> &mut Self {
        self.family(name, "counter", help).name.push_str("_total");
        self
    }

    fn family(&mut self, name: &str, kind: &str, help: &str) -> &mut Self {
        let header = format_args!("# TYPE {name} {kind}\n# HELP {name} {help}");
        put(&mut self.text, header);
        name.clone_into(&mut self.name);
        self
    }

    fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) -> &mut Self {
        let pair = |&(name, value): &(&str, &str)| format!("{name}=\"{}\"", escaped(value));
        let mut labels = labels.iter().map(pair).collect::<Vec<_>>().join(",");
        if !labels.is_empty() {
            labels = format!("{{{labels}}}");
        }
        put(
            &mut self.text,
            format_args!("{}{labels} {value}", self.name),
        );
        self
    }
}

/// A label value with the three escapes that both formats define.
pub(crate) fn escaped(value: &str) -> String {
    let value = value.replace('\\', r"\\");
    value.replace('"', "\\\"").replace('\n', r"\n")
}
