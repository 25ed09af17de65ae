//! Draws a tree from the top down. Horizontal lengths are relative, so text keeps its size.

use maud::{Html, html};
use opus_ipc::message::survey::TreeMember;

use super::nodes::{NodeIndex, percent};

/// Distance between two levels, and between the first and the last, px.
const LEVEL_PX_MAX: usize = 60;
const HEIGHT_PX_MAX: usize = 320;
const MARGIN_PX: usize = 28;
/// Leaves whose names fit next to each other on a phone, and on a wide screen.
const NARROW_LEAVES_MAX: usize = 4;
const WIDE_LEAVES_MAX: usize = 9;

/// The place of a member. Each leaf has a column, and a parent is centred above its leaves.
#[derive(Clone, Copy)]
struct Columns {
    parent: Option<usize>,
    first: usize,
    last: usize,
}

/// `members` are in depth-first order. Screen readers get the table instead.
pub(super) fn tree(members: &[TreeMember], index: &NodeIndex<'_>) -> Html {
    let places = layout(members);
    let leaves = places.last().map_or(1, |it| it.last + 1);
    let depth = usize::from(members.iter().map(|it| it.depth).max().unwrap_or(0));
    let level_px = LEVEL_PX_MAX.min(HEIGHT_PX_MAX / depth.max(1));
    let x =
        |at: usize| percent((places[at].first + places[at].last + 1) as f64 / (2 * leaves) as f64);
    let y = |at: usize| MARGIN_PX + level_px * usize::from(members[at].depth);
    let me = members.iter().position(|it| it.peer == index.me);
    let own_path: Vec<_> = std::iter::successors(me, |&at| places[at].parent).collect();
    let has_names = leaves <= WIDE_LEAVES_MAX && level_px > MARGIN_PX;
    let radius = (240 / members.len().max(1)).clamp(2, 6);
    // This node's path comes last, so that it lies on top.
    let mut order: Vec<_> = (0..members.len()).collect();
    order.sort_by_key(|at| own_path.contains(at));
    html! {
        svg .drawing.wide[leaves > NARROW_LEAVES_MAX] aria-hidden="true"
            height=(2 * MARGIN_PX + level_px * depth) {
            @for &at in &order {
                @if let Some(parent) = places[at].parent {
                    line .me[own_path.contains(&at)] x1=(x(parent)) y1=(y(parent))
                        x2=(x(at)) y2=(y(at)) {}
                }
            }
            @for &at in &order {
                @let is_me = me == Some(at);
                @let caption = index.caption(&members[at].peer);
                circle .me[is_me].absent[members[at].state != "reported"] cx=(x(at)) cy=(y(at))
                    r=(if is_me { 8 } else { radius }) { title { (caption) } }
                @if has_names || is_me || at == 0 {
                    text .minor[!is_me && at > 0] x=(x(at)) y=(y(at))
                        dy=(if at == 0 { -13 } else { 21 }) { (caption) }
                }
            }
        }
    }
}

fn layout(members: &[TreeMember]) -> Vec<Columns> {
    let mut places: Vec<Columns> = Vec::new();
    let mut ancestors: Vec<usize> = Vec::new();
    let mut column = 0;
    for (at, member) in members.iter().enumerate() {
        column += usize::from(usize::from(member.depth) < ancestors.len());
        ancestors.truncate(member.depth.into());
        for &ancestor in &ancestors {
            places[ancestor].last = column;
        }
        places.push(Columns {
            parent: ancestors.last().copied(),
            first: column,
            last: column,
        });
        ancestors.push(at);
    }
    places
}
