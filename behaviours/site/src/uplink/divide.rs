//! Division of an upload limit among the overlays of a node.

/// Fraction of the limit that children may use, in percent. The rest absorbs bursts and repairs.
const BUDGET_PERCENT: u64 = 80;

/// Fraction of the limit, in percent, beyond which all children lose frames.
const USABLE_PERCENT: u64 = 90;

/// The result for an overlay that the limit does not restrict.
pub(super) const UNLIMITED: Children = Children {
    cap: u8::MAX,
    keep: u8::MAX,
};

/// The demand of one overlay. Rates are bytes per second to one child; 0: none is known.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    /// Present children that count against the limit.
    pub(super) children: u64,
    /// The rate by which children are accepted, measured or presumed.
    pub(super) rate: u64,
    /// The rate of timed frames that currently flow, which is unavailable to other overlays.
    pub(super) flowing: u64,
    /// The rate that timed frames have kept up for the last seconds.
    pub(super) sustained: u64,
    /// Whether a local program sends. Such overlays are served first.
    pub(super) is_source: bool,
}

/// The children that the limit allows in one overlay; see [`opus_overlay::Capacity`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Children {
    pub(super) cap: u8,
    pub(super) keep: u8,
}

/// The result of [`divide`].
#[derive(Clone, Debug)]
pub(super) struct Division {
    /// For each load, in the same order.
    pub(super) children: Vec<Children>,
    /// Bytes per second of the budget that the present children leave.
    pub(super) spare: u64,
}

impl Division {
    /// Restricts the children to those that `other` allows too.
    pub(super) fn within(mut self, other: Option<&Self>) -> Self {
        let Some(other) = other else { return self };
        self.spare = self.spare.min(other.spare);
        for (children, other) in self.children.iter_mut().zip(&other.children) {
            children.cap = children.cap.min(other.cap);
            children.keep = children.keep.min(other.keep);
        }
        self
    }
}

/// Returns the part of `limit` that children may use.
pub(super) fn budget(limit: u64) -> u64 {
    limit.saturating_mul(BUDGET_PERCENT) / 100
}

/// Returns the number of children that `bytes_per_s` can feed at `rate`. A source reserves the rate
/// of one more child for repairs and for a child that replaces another, but always feeds one.
pub(super) fn fed(bytes_per_s: u64, rate: u64, is_source: bool) -> u64 {
    let children = bytes_per_s.checked_div(rate).unwrap_or(u64::MAX);
    if is_source {
        children.saturating_sub(1).max(1)
    } else {
        children
    }
}

/// Divides `limit` among `loads`. `background` is the upload of everything else; it keeps new
/// children out, but evicts none. All in bytes per second.
///
/// Each overlay may grow into the whole spare budget, so each change needs a new division.
pub(super) fn divide(limit: u64, background: u64, loads: &[Load]) -> Division {
    let mut order: Vec<usize> = (0..loads.len()).collect();
    order.sort_by_key(|&index| !loads[index].is_source);
    let (mut spare, mut spare_of_sources) = (budget(limit), budget(limit));
    let mut unsent = limit.saturating_mul(USABLE_PERCENT) / 100;
    let mut held = vec![0; loads.len()];
    let mut children = vec![UNLIMITED; loads.len()];
    for index in order {
        let load = &loads[index];
        let staying = load.children.min(fed(spare, load.flowing, load.is_source));
        held[index] = spare.min((staying + u64::from(load.is_source)) * load.flowing);
        spare -= held[index];
        if load.is_source {
            spare_of_sources = spare;
        }
        let keep = fed(unsent, load.sustained, false).max(load.is_source.into());
        unsent = unsent.saturating_sub(load.children.min(keep) * load.sustained);
        children[index].keep = narrow(keep);
    }
    for ((load, held), children) in loads.iter().zip(held).zip(&mut children) {
        let (available, background) = match (load.is_source, load.flowing) {
            (true, _) => (held + spare_of_sources, 0),
            (false, 0) => (spare, 0),
            (false, _) => (held + spare, background),
        };
        let staying = load.children.min(fed(available, load.rate, load.is_source));
        let free = available.saturating_sub(background);
        children.cap = narrow(staying.max(fed(free, load.rate, load.is_source)));
    }
    Division { children, spare }
}

pub(super) fn narrow(children: u64) -> u8 {
    u8::try_from(children).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn relay(children: u64, rate: u64) -> Load {
        Load {
            children,
            rate,
            flowing: rate,
            sustained: rate,
            is_source: false,
        }
    }

    fn source(children: u64, rate: u64) -> Load {
        Load {
            is_source: true,
            ..relay(children, rate)
        }
    }

    fn caps(background: u64, loads: &[Load]) -> Vec<(u8, u8)> {
        let children = divide(1_000, background, loads).children;
        children.iter().map(|it| (it.cap, it.keep)).collect()
    }

    #[test]
    fn children_get_four_fifths_and_may_keep_nine_tenths() {
        assert_eq!(caps(0, &[relay(0, 100)]), [(8, 9)]);
        assert_eq!(caps(0, &[relay(3, 10_000)]), [(0, 0)]);
        assert_eq!(caps(0, &[Load::default()]), [(u8::MAX, u8::MAX)]);
    }

    #[test]
    fn source_reserves_one_child_but_always_feeds_one() {
        assert_eq!(caps(0, &[source(7, 100)]), [(7, 9)]);
        assert_eq!(caps(0, &[source(3, 10_000)]), [(1, 1)]);
    }

    #[test]
    fn overlays_share_the_budget_and_sources_come_first() {
        assert_eq!(caps(0, &[relay(3, 100), relay(1, 200)]), [(6, 9), (2, 3)]);
        assert_eq!(caps(0, &[relay(6, 100), source(2, 200)]), [(2, 5), (3, 4)]);
    }

    #[test]
    fn background_blocks_new_children_but_evicts_none() {
        assert_eq!(caps(500, &[relay(1, 100)]), [(3, 9)]);
        assert_eq!(caps(500, &[relay(5, 100)]), [(5, 9)]);
    }

    #[test]
    fn presumed_rate_takes_nothing_from_others_and_drops_no_child() {
        let idle = Load {
            children: 5,
            rate: 300,
            ..Load::default()
        };
        assert_eq!(caps(0, &[idle, relay(1, 100)]), [(2, u8::MAX), (8, 9)]);
    }
}
