//! The page and the metrics of a node: renderings of its [`Status`] and its [`Overview`].
//!
//! The page is one HTML document with inline style and script. The script fetches the document
//! again and copies the differences, so only the node formats numbers. Each field of the status
//! appears once as `<data id="traffic.carried" value="123">`; the id is its path in
//! `status --json`. All users of the machine can read the page, so it shows no addresses but
//! those at which this node itself serves applications.

use std::sync::LazyLock;

use data_encoding::BASE64;
use maud::{DOCTYPE, Html, html};
use opus_ipc::message::{Status, Verdict};
use sha2::{Digest, Sha256};

use self::{
    nodes::NodeIndex,
    overview::Overview,
    words::{Unit, count},
};

mod apps;
mod chart;
mod drawing;
mod findings;
mod lend;
mod limits;
mod machines;
mod map;
pub mod metrics;
mod network;
mod nodes;
pub mod overview;
mod reach;
mod running;
#[cfg(any(test, feature = "testing"))]
pub mod sample;
#[cfg(test)]
mod tests;
mod trees;
pub mod words;

const STYLE: &str = include_str!("page/style.css");
const SCRIPT: &str = include_str!("page/script.js");

/// The page's `Content-Security-Policy`: its own style and script, and requests to the node.
pub fn policy() -> &'static str {
    static POLICY: LazyLock<String> = LazyLock::new(|| {
        let [style, script] = [STYLE, SCRIPT].map(|text| BASE64.encode(&Sha256::digest(text)));
        format!(
            "default-src 'none'; style-src 'sha256-{style}'; script-src 'sha256-{script}'; \
             connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; \
             frame-ancestors 'none'"
        )
    });
    &POLICY
}

/// The page as an HTML document. `now_s`: the current time, seconds since 1970.
pub fn render(status: &Status, overview: &Overview, now_s: u64) -> String {
    let index = NodeIndex::new(&status.peer_id, overview);
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { "Opus node " (state(status)) }
                // Without an icon, browsers request /favicon.ico.
                link rel="icon" href="data:,";
                style { (Html::from_already_escaped_const(STYLE)) }
            }
            body {
                (header())
                main {
                    (summary(status))
                    (machines::section(overview, &index, now_s))
                    (running::section(&overview.running))
                    (reach::section(&overview.reach, &overview.machines))
                    (network::section(status, overview, &index))
                    (trees::section(overview, &index))
                    (chart::section(&overview.history))
                    (apps::section(status))
                    (limits::section(status, now_s))
                    (lend::section(status))
                    (findings::section(status))
                }
                (footer(status))
                script { (Html::from_already_escaped_const(SCRIPT)) }
            }
        }
    };
    document.into_string()
}

/// The parts that belong to the script. Updates leave them alone.
fn header() -> Html {
    html! {
        header {
            h1 { "Opus node" }
            button #pause type="button" { "Pause updates" }
            p #notice role="status" {}
            p #spoken .unseen role="status" {}
        }
    }
}

/// Completes "This node ...".
fn state(status: &Status) -> &'static str {
    match status.verdict {
        _ if status.draining => "is shutting down",
        Verdict::Ok => "is healthy",
        Verdict::Degraded => "needs attention",
        Verdict::Down => "is out of service",
    }
}

fn summary(status: &Status) -> Html {
    let is_well = status.verdict == Verdict::Ok && !status.draining;
    let up = status.traffic.unwrap_or_default().up;
    let sends = match status.limits.and_then(|limits| limits.up) {
        Some(limit) => Unit::Rate.part_of(up, limit),
        None => Unit::Rate.about(up),
    };
    html! {
        div #summary .well[is_well] {
            p .sentence {
                "This node " strong #state { (state(status)) } ", "
                (carries(status)) " and sends " (sends) "."
            }
            @if let Some(cause) = &status.cause {
                p .cause {
                    (findings::message(cause)) ". "
                    a href="#health" { "See what to do" }
                }
            }
        }
    }
}

fn carries(status: &Status) -> String {
    let apps = status.apps.iter().flatten();
    let carried = apps.filter(|app| app.carried > 0 && !app.app.is_empty());
    let current = carried.clone().filter(|app| app.to > 0).count();
    match (current, carried.count()) {
        (0, 0) => "carries for no application".to_owned(),
        (0, past) => format!("has carried for {}", count(past as u64, "application")),
        (current, _) => format!("carries for {}", count(current as u64, "application")),
    }
}

fn footer(status: &Status) -> Html {
    let uptime = words::span(status.uptime_ms / 1_000);
    html! {
        footer {
            dl {
                div { dt { "Network" } dd { bdi { (status.network) } } }
                div { dt { "Connected nodes" } dd { (number("peers", status.peers)) } }
                @if let Some(nodes) = &status.nodes {
                    div #size {
                        dt { "Nodes in the network" }
                        dd { data id="nodes.v" value=(nodes.v) { (nodes.v.round()) } }
                    }
                }
                div { dt { "Running for" } dd { (datum("uptime_ms", status.uptime_ms, &uptime)) } }
                div { dt { "Version" } dd { (status.version) } }
            }
            p {
                "This page only displays; it changes nothing. The same figures are available from "
                code { "opus-node status" } " and as "
                a href="/metrics" { "Prometheus metrics" } "."
            }
        }
    }
}

/// A field of the status: its JSON path, its exact value, and its display text.
fn datum(path: &str, value: u64, text: &str) -> Html {
    html! { data id=(path) value=(value) { (text) } }
}

fn number(path: &str, value: u64) -> Html {
    datum(path, value, &value.to_string())
}

fn bytes(path: &str, value: u64) -> Html {
    datum(path, value, &Unit::Bytes.about(value))
}

/// A landmark with its heading. The heading can take the focus from links and from the script.
fn lead_section(id: &str, title: &str, content: &Html) -> Html {
    html! {
        section aria-labelledby=(id) {
            h2 id=(id) tabindex="-1" { (title) }
            (content)
        }
    }
}

/// Like [`lead_section`], but folded away until the reader opens it.
fn section(id: &str, title: &str, content: &Html) -> Html {
    findings::folded_section(id, title, content, false)
}
