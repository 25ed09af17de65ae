//! The map: this node at the centre, and the others at the distance of their measured delay.

use std::f64::consts::TAU;

use maud::{Html, html};
use opus_ipc::message::Via;

use super::{
    nodes::{NodeIndex, path_kind},
    overview::Overview,
    words,
};

/// Radius of the outermost ring, in the units of the drawing.
const RADIUS: f64 = 150.0;
/// Delays of the rings, ms. The scale is logarithmic, so that a LAN and the world fit together.
const RINGS_MS: [f64; 4] = [1.0, 10.0, 100.0, 1_000.0];
/// With more nodes, the dots are small and have no lines or captions.
const SPARSE_MAX: usize = 30;
/// The room that a caption needs.
const CAPTION_WIDTH: f64 = 64.0;
const CAPTION_HEIGHT: f64 = 14.0;

struct MapDot<'a> {
    peer: &'a str,
    via: Option<Via>,
    x: f64,
    y: f64,
}

pub(super) fn figure(overview: &Overview, index: &NodeIndex<'_>) -> Html {
    let delays = overview.nodes.values().filter_map(|it| it.rtt_ms);
    let farthest_ms = delays.reduce(f64::max);
    let rings = if farthest_ms > Some(RINGS_MS[2]) {
        &RINGS_MS[..]
    } else {
        &RINGS_MS[..3]
    };
    let radius = |ms: f64| RADIUS * ((1.0 + ms.max(0.5).log10()) / rings.len() as f64).min(1.0);
    let mut dots = Vec::new();
    for (rank, (peer, node)) in overview.nodes.iter().enumerate() {
        let spread = TAU * rank as f64 / overview.nodes.len() as f64 - 0.4;
        let (sin, cos) = node.angle.unwrap_or(spread).sin_cos();
        dots.extend(node.rtt_ms.map(radius).map(|distance| MapDot {
            peer,
            via: node.via,
            x: (distance * cos).round(),
            y: (distance * sin).round(),
        }));
    }
    let is_sparse = dots.len() <= SPARSE_MAX;
    let count = words::count(dots.len() as u64, "node");
    html! {
        svg #map viewBox="-180 -168 360 336" role="img"
            aria-label={ "Map of " (count) " by delay. The table Peers has the same figures." } {
            @for &ms in rings.iter().rev() { circle .ring r=(radius(ms)) {} }
            @for dot in dots.iter().filter(|it| is_sparse && it.via.is_some()) {
                line .(path_kind(dot.via).0) x2=(dot.x) y2=(dot.y) {}
            }
            @for dot in &dots {
                circle .(path_kind(dot.via).0) cx=(dot.x) cy=(dot.y)
                    r=(if is_sparse { 5.0 } else { 2.5 }) {
                    title { (index.caption(dot.peer)) ", " (index.delay(dot.peer)) }
                }
            }
            circle .me r="7" {}
            @for &ms in rings { text .scale y=(-radius(ms) - 3.0) { (ms) " ms" } }
            @if is_sparse { (captions(&dots, index, rings.iter().map(|&ms| radius(ms)))) }
        }
        p .legend aria-hidden="true" {
            span .key.me { "this node" }
            @for (class, name) in [Some(Via::Direct), Some(Via::Relay), None].map(path_kind) {
                span .key.(class) { (name) }
            }
        }
    }
}

/// Puts each name above or below its dot, unless it would cover another name or a dot.
fn captions(dots: &[MapDot<'_>], index: &NodeIndex<'_>, rings: impl Iterator<Item = f64>) -> Html {
    let mut taken: Vec<_> = rings.map(|radius| (0.0, -radius - 7.0)).collect();
    let mut place = |dot: &MapDot<'_>| {
        let outwards = CAPTION_HEIGHT.copysign(dot.y);
        let y = [dot.y + outwards, dot.y - outwards].into_iter().find(|y| {
            let is_clear = |other: (f64, f64), scale: f64| {
                (other.0 - dot.x).abs() >= scale * CAPTION_WIDTH
                    || (other.1 - y).abs() >= scale * CAPTION_HEIGHT
            };
            let mut centres = dots.iter().map(|it| (it.x, it.y)).chain([(0.0, 0.0)]);
            taken.iter().all(|&it| is_clear(it, 0.9)) && centres.all(|it| is_clear(it, 0.6))
        })?;
        taken.push((dot.x, y));
        Some(y)
    };
    html! {
        @for dot in dots {
            @if let Some(y) = place(dot) {
                text x=(dot.x) y=(y) dy="4" { (index.caption(dot.peer)) }
            }
        }
    }
}
