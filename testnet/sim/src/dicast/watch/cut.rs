//! Measures how fast each side of a partition learns its size, and how fast the trees merge.

use opus_core::Time;
use opus_dicast::{
    Scope,
    aggregate::{KeyId, Value},
};
use opus_stack::DicastNode;

use super::Watch;
use crate::{
    dicast::Parted,
    driver::Driver,
    hierarchy::{Census, Hierarchy},
};

/// State of the most recent partition.
// RENAME Parts Partition
pub(super) struct Parts {
    at: u64,
    healed: Option<u64>,
    /// Per node: whether it is on the side that was cut off.
    pub(super) sides: Vec<bool>,
    /// Whether the trees have merged, after which `sides` is irrelevant.
    pub(super) over: bool,
    // RENAME told times
    pub(super) told: Parted,
}

impl Watch {
    // RENAME parted on_partition
    pub(in crate::dicast) fn parted(&mut self, second: u64, sides: Vec<bool>) {
        self.cut = Some(Parts {
            at: second,
            healed: None,
            sides,
            over: false,
            told: Parted::default(),
        });
    }

    pub(in crate::dicast) fn healed(&mut self, second: u64) {
        if let Some(cut) = &mut self.cut {
            cut.healed = Some(second);
        }
    }

    pub(super) fn measure_partition(
        &mut self,
        driver: &Driver<DicastNode>,
        hierarchy: &Hierarchy<'_>,
        census: &Census,
        second: u64,
    ) {
        let Some(cut) = self.cut.as_mut().filter(|cut| !cut.over) else {
            return;
        };
        let Some(healed) = cut.healed else {
            let after = second - cut.at;
            if after >= 1 && cut.told.counts_right_s.is_none() {
                let (right, near, alive) = counted(driver, &cut.sides);
                if near * 100 >= alive * 99 {
                    cut.told.counts_near_s.get_or_insert(after);
                }
                if right == alive {
                    cut.told.counts_right_s = Some(after);
                }
            }
            return;
        };
        let after = second - healed;
        if after == 0 || hierarchy.roots != 1 {
            return;
        }
        if census.covered * 100 >= census.alive * 99 {
            cut.told.near_tree_s.get_or_insert(after);
        }
        if census.covered == census.alive {
            cut.told.one_tree_s = Some(after);
            cut.over = true;
            // Each side had its own tree until now, so membership restarts from zero.
            for part in &mut self.parts {
                part.seated_s = part.seated_s.map(|_| 0);
            }
        }
    }
}

/// Counts the live nodes that know the size of their side exactly, those within 1 %, and all live
/// nodes.
// RENAME counted count_accurate_nodes
fn counted(driver: &Driver<DicastNode>, sides: &[bool]) -> (usize, usize, usize) {
    let (mut right, mut near, mut alive) = (0, 0, 0);
    for side in [false, true] {
        let here = || driver.hosts().filter(|(node, _)| sides[*node] == side);
        let truth = here().count() as f64;
        for (node, host) in here() {
            let now: Time = driver.local_time(node);
            alive += 1;
            let answer = host.dicast().view(now, KeyId::MEMBERS, Scope::Root);
            let Some(Value::Number(told)) = answer.map(|answer| answer.value) else {
                continue;
            };
            right += usize::from((told - truth).abs() < 0.5);
            near += usize::from((told - truth).abs() <= truth / 100.0);
        }
    }
    (right, near, alive)
}
