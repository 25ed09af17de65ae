//! Measures how fast each side of a partition learns its size, and how fast the trees merge.

use opus_core::Time;
use opus_dicast::{
    Scope,
    aggregate::{KeyId, Value},
};
use opus_stack::DicastNode;

use super::Monitor;
use crate::{
    dicast::PartitionRecovery,
    driver::Driver,
    hierarchy::{Census, Hierarchy},
};

/// State of the most recent partition.
pub(super) struct Partition {
    at: u64,
    healed: Option<u64>,
    /// Per node: whether it is on the side that was cut off.
    pub(super) sides: Vec<bool>,
    /// Whether the trees have merged, after which `sides` is irrelevant.
    pub(super) over: bool,
    pub(super) times: PartitionRecovery,
}

impl Monitor {
    pub(in crate::dicast) fn on_partition(&mut self, second: u64, sides: Vec<bool>) {
        self.cut = Some(Partition {
            at: second,
            healed: None,
            sides,
            over: false,
            times: PartitionRecovery::default(),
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
            if after >= 1 && cut.times.counts_right_s.is_none() {
                let (right, near, alive) = count_accurate_nodes(driver, &cut.sides);
                if near * 100 >= alive * 99 {
                    cut.times.counts_near_s.get_or_insert(after);
                }
                if right == alive {
                    cut.times.counts_right_s = Some(after);
                }
            }
            return;
        };
        let after = second - healed;
        if after == 0 || hierarchy.roots != 1 {
            return;
        }
        if census.covered * 100 >= census.alive * 99 {
            cut.times.near_tree_s.get_or_insert(after);
        }
        if census.covered == census.alive {
            cut.times.one_tree_s = Some(after);
            cut.over = true;
            // Each side had its own tree until now, so membership restarts from zero.
            for part in &mut self.parts {
                part.member_s = part.member_s.map(|_| 0);
            }
        }
    }
}

/// Counts the live nodes that know the size of their side exactly, those within 1 %, and all live
/// nodes.
fn count_accurate_nodes(driver: &Driver<DicastNode>, sides: &[bool]) -> (usize, usize, usize) {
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
