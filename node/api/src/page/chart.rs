//! The page's section with the traffic of the last hour.

use maud::{Html, html};
use opus_transport::traffic::PastRates;

use super::{nodes::percent, words::Unit};

pub(super) fn section(history: &[PastRates]) -> Html {
    let peak = history.iter().map(|it| it.up.max(it.down)).max();
    let top = axis_end(peak.unwrap_or(0));
    // A new node's traffic would be a sliver of an hour.
    let minutes = if history.iter().any(|it| it.from_s > 600) {
        60
    } else {
        10
    };
    let series: [(_, _, Vec<u64>); 2] = [
        ("sent", "Sent", history.iter().map(|it| it.up).collect()),
        (
            "received",
            "Received",
            history.iter().map(|it| it.down).collect(),
        ),
    ];
    let content = html! {
        dl #rates {
            @for (class, name, rates) in &series {
                @let sum = rates.iter().copied().fold(0, u64::saturating_add);
                div {
                    dt .key.(class) { (name) }
                    dd {
                        (Unit::Rate.about(sum / rates.len().max(1) as u64)) " on average, peak "
                        (Unit::Rate.about(rates.iter().copied().max().unwrap_or(0)))
                    }
                }
            }
        }
        svg #chart role="img" aria-label={ "Chart of both rates over " (minutes) " minutes" } {
            @for level in [0.0, 0.5, 1.0] {
                line x2="100%" y1=(percent(level)) y2=(percent(level)) {}
            }
            svg viewBox={ "-" (minutes * 60) " -1000 " (minutes * 60) " 1000" }
                preserveAspectRatio="none" {
                @for (class, _, rates) in &series {
                    polyline .(class) points=(points(history, rates, top)) {}
                }
            }
            text .scale dy="-5" { (Unit::Rate.limit(top)) }
            text .scale y="50%" dy="-5" { (Unit::Rate.limit(top / 2)) }
        }
        p .axis aria-hidden="true" {
            span { (minutes) " min ago" } span { (minutes / 2) " min ago" } span { "now" }
        }
    };
    super::section("traffic", "Traffic in the last hour", &content)
}

/// The smallest round rate that is at least `peak`, and whose half is round too.
fn axis_end(peak: u64) -> u64 {
    let mut ends = (3..18).flat_map(|power| [2, 4, 6, 10].map(|it| it * 10_u64.pow(power)));
    ends.find(|&it| it >= peak).unwrap_or(peak)
}

/// The outline of an area: seconds before now, and thousandths of `top`.
fn points(history: &[PastRates], rates: &[u64], top: u64) -> Html {
    let height = |rate: u64| u128::from(rate) * 1_000 / u128::from(top);
    html! {
        @if let (Some(oldest), Some(&latest)) = (history.first(), rates.last()) {
            "-" (oldest.from_s) ",20 "
            @for (step, &rate) in history.iter().zip(rates) {
                "-" (step.from_s) ",-" (height(rate)) " "
            }
            // The area closes outside the visible part.
            "50,-" (height(latest)) " 50,20"
        }
    }
}
