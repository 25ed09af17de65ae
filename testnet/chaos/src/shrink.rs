//! Reduces a failing schedule to the faults that matter.

use crate::plan::Plan;

/// Drops faults for as long as `fails` holds: all of them, then halves, down to single ones.
///
/// It calls `fails` at most `runs_max` times. If that suffices, every remaining fault is needed.
pub fn shrink(plan: &Plan, runs_max: usize, mut fails: impl FnMut(&Plan) -> bool) -> Plan {
    let mut best = plan.clone();
    let mut runs = 0;
    let mut size = best.schedule.len();
    while size > 0 {
        let before = best.schedule.len();
        let mut start = 0;
        while start < best.schedule.len() && runs < runs_max {
            let mut shorter = best.clone();
            let end = shorter.schedule.len().min(start + size);
            shorter.schedule.drain(start..end);
            runs += 1;
            if fails(&shorter) {
                best = shorter;
            } else {
                start = end;
            }
        }
        // Without one fault, an earlier one may have become needless.
        if size > 1 || best.schedule.len() == before {
            size /= 2;
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{fault::FaultKind, plan::PlanBounds};

    #[test]
    fn keeps_only_the_faults_that_the_failure_needs() {
        let bounds = PlanBounds {
            nodes: 20..=20,
            faulty: Duration::from_secs(300),
            kinds: vec![FaultKind::Pause],
        };
        let plan = Plan::draw(1, &bounds);
        let needs_both = |plan: &Plan| plan.only(&[3, 17]).schedule.len() == 2;
        assert_eq!(shrink(&plan, 100, needs_both), plan.only(&[3, 17]));
        assert_eq!(shrink(&plan, 1, |_| true), plan.only(&[]));
        assert_eq!(shrink(&plan, 0, |_| true), plan);
    }
}
