//! Draws each node's slot allocation as a pie on the delay map, like the paper's Figure 1.

use std::f64::consts::TAU;

use super::Map;
use crate::console::Append;

/// Colours of applications, in their order; the rest of a pie is idle.
pub const APPS: [&str; 3] = ["#1f5f99", "#c0392b", "#4c9f70"];
const IDLE: &str = "#e3e7ec";
const DEAD: &str = "#ffffff";
const RADIUS: f64 = 17.0;
/// Half the side of the picture.
const HALF: f64 = 320.0;

/// Draws one pie per node. `slots` holds each node's slots per application and in total, or `None`
/// if it is down.
pub fn pies(map: &Map, slots: &[Option<([u32; 3], u32)>]) -> String {
    let side = 2.0 * HALF;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"{:.0} {:.0} {side:.0} {side:.0}\" \
         role=\"img\" font-family=\"sans-serif\" font-size=\"11\">",
        -HALF, -HALF
    );
    for (node, at) in map.nodes() {
        pie(&mut svg, node, at, slots.get(node).copied().flatten());
    }
    svg.push_str("</svg>");
    svg
}

fn pie(svg: &mut String, node: usize, (x, y): (f64, f64), slots: Option<([u32; 3], u32)>) {
    let (apps, all) = slots.unwrap_or_default();
    let ground = if slots.is_some() { IDLE } else { DEAD };
    write!(
        svg,
        "<g><title>n{node}: {} of {all} slots</title><circle cx=\"{x:.1}\" cy=\"{y:.1}\" \
         r=\"{RADIUS}\" fill=\"{ground}\" stroke=\"#7a8899\"/>",
        apps.iter().sum::<u32>()
    );
    let mut from = 0.0;
    for (slots, colour) in apps.into_iter().zip(APPS).filter(|(slots, _)| *slots > 0) {
        let to = from + f64::from(slots) / f64::from(all.max(1));
        slice(svg, (x, y), (from, to), colour);
        from = to;
    }
    write!(
        svg,
        "<text x=\"{:.1}\" y=\"{:.1}\" fill=\"#333\">n{node}</text></g>",
        x + RADIUS + 2.0,
        y + 4.0
    );
}

/// Draws a slice between two fractions of the circle, clockwise from the top.
fn slice(svg: &mut String, (x, y): (f64, f64), (from, to): (f64, f64), colour: &str) {
    if to - from >= 1.0 {
        write!(
            svg,
            "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"{RADIUS}\" fill=\"{colour}\"/>"
        );
        return;
    }
    let at = |share: f64| {
        let (sin, cos) = (TAU * share).sin_cos();
        (x + RADIUS * sin, y - RADIUS * cos)
    };
    let ((ax, ay), (bx, by)) = (at(from), at(to));
    let large = u8::from(to - from > 0.5);
    write!(
        svg,
        "<path d=\"M{x:.1} {y:.1}L{ax:.1} {ay:.1}A{RADIUS} {RADIUS} 0 {large} 1 {bx:.1} \
         {by:.1}Z\" fill=\"{colour}\"/>"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pie_has_a_slice_for_each_application_that_has_slots() {
        let mut svg = String::new();
        pie(&mut svg, 3, (0.0, 0.0), Some(([1, 0, 2], 4)));
        assert_eq!(svg.matches("<path").count(), 2, "{svg}");
        assert!(svg.contains("n3: 3 of 4 slots"));
        let mut whole = String::new();
        pie(&mut whole, 0, (0.0, 0.0), Some(([0, 4, 0], 4)));
        assert_eq!(
            (
                whole.matches("<path").count(),
                whole.matches("<circle").count()
            ),
            (0, 2)
        );
    }
}
