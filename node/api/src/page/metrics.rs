//! The metrics of the node itself, rendered from its [`Status`].

use std::collections::BTreeMap;

use opus_http::metrics::Exposition;
use opus_ipc::message::{Status, Verdict};

pub use self::series::{APPS_MAX, Series};

mod series;
#[cfg(test)]
mod tests;

/// The metrics of the node itself. Adds `status` to `series`.
pub fn render(status: &Status, series: &mut Series) -> Exposition {
    series.update(status.apps.as_deref().unwrap_or_default());
    let mut text = Exposition::default();
    node(&mut text, status);
    network(&mut text, status);
    traffic(&mut text, status, series);
    limits(&mut text, status);
    text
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
