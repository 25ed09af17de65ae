//! Names and tables of nodes, which the sections on the network share.

use std::collections::BTreeMap;

use maud::{Html, html};
use opus_ipc::message::Via;

use super::{findings::without_addresses, overview::Overview, words};

/// Rows of a table that are visible at first.
const ROWS_UNFOLDED: usize = 10;
/// Characters of a name in a drawing.
const CAPTION_LETTERS_MAX: usize = 12;

/// Describes nodes by their peer ids.
pub(super) struct NodeIndex<'a> {
    pub(super) me: &'a str,
    overview: &'a Overview,
    labels: BTreeMap<&'a str, String>,
}

impl<'a> NodeIndex<'a> {
    pub(super) fn new(me: &'a str, overview: &'a Overview) -> Self {
        let labels = overview.machines.iter().filter_map(|machine| {
            let name = machine.name.as_deref()?;
            Some((machine.peer.as_str(), without_addresses(name)))
        });
        Self {
            me,
            overview,
            labels: labels.collect(),
        }
    }

    /// Named nodes come first. Measurements do not affect the order, so rows stay in place.
    pub(super) fn sort_key(&self, peer: &str) -> (bool, bool, Option<(String, Option<u64>)>) {
        let label = self.labels.get(peer).map(|label| words::name_order(label));
        (peer != self.me, label.is_none(), label)
    }

    /// The name and the short id.
    pub(super) fn name(&self, peer: &str) -> Html {
        html! {
            @if let Some(label) = self.labels.get(peer) { bdi { (label) } " " }
            span .id { (words::short_id(peer)) }
            @if peer == self.me { " " span .tag { "this node" } }
        }
    }

    /// A name for little room.
    pub(super) fn caption(&self, peer: &str) -> String {
        match self.labels.get(peer) {
            _ if peer == self.me => "this node".to_owned(),
            Some(label) if label.chars().count() > CAPTION_LETTERS_MAX => label
                .chars()
                .take(CAPTION_LETTERS_MAX - 1)
                .chain(['…'])
                .collect(),
            Some(label) => label.clone(),
            None => words::short_id(peer).to_owned(),
        }
    }

    pub(super) fn path(&self, peer: &str) -> Html {
        let (class, text) = path_kind(self.overview.nodes.get(peer).and_then(|it| it.via));
        html! { @if peer == self.me { "local" } @else { span .key.(class) { (text) } } }
    }

    pub(super) fn delay(&self, peer: &str) -> String {
        words::delay(self.overview.nodes.get(peer).and_then(|it| it.rtt_ms))
    }
}

/// The CSS class and the name of a kind of path.
pub(super) const fn path_kind(via: Option<Via>) -> (&'static str, &'static str) {
    match via {
        Some(Via::Direct) => ("direct", "direct"),
        Some(Via::Relay) => ("relayed", "relayed"),
        None => ("absent", "unconnected"),
    }
}

/// A table whose later rows are folded away. `class` selects the layout of its columns.
pub(super) fn table(class: &str, title: &str, head: &[&str], rows: &[Html]) -> Html {
    let (first, rest) = rows.split_at(rows.len().min(ROWS_UNFOLDED));
    let part = |title: &str, rows: &[Html]| {
        html! {
            table .nodes.(class) aria-label=(title) {
                thead { tr { @for name in head { th scope="col" { (name) } } } }
                tbody { @for row in rows { (row) } }
            }
        }
    };
    html! {
        @if !first.is_empty() { (part(title, first)) }
        // It remains while empty, and so stays open if the table shrinks for a moment.
        details hidden[rest.is_empty()] {
            summary { (rest.len()) " more" span .unseen { ": " (title) } }
            @if !rest.is_empty() { (part(&format!("{title}, continued"), rest)) }
        }
    }
}

/// A length in a drawing, from a fraction of its width or height.
pub(super) fn percent(fraction: f64) -> String {
    format!("{:.1}%", 100.0 * fraction)
}
