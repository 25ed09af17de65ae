//! Corrections of system clocks, at the top of the hierarchy and below.

use super::{
    cells::{Cells, id},
    *,
};
use crate::cell::clock::CLOCK_OFF_MS;

/// The shared clock at a node, without the time since the test began.
fn shared_ms(cells: &Cells, node: u32) -> u64 {
    let trader = cells.trader(node);
    trader.ctx.clock_ms() - trader.ctx.now.as_micros() / 1_000
}

#[test]
fn corrected_clock_of_the_top_agent_reaches_all() {
    let mut cells = Cells::start(3, &Config::default());
    cells.set_hierarchy(&[(1, &[0, 1]), (2, &[2])], Some(2));
    cells.set_demand(1, 1, 12.0);
    cells.run_ms(30_000);
    let now_ms = 1_800_000_000_000;
    cells.net.command(id(2), Command::Clock(now_ms));
    cells.run_ms(70_000);
    for node in 0..3 {
        let off = shared_ms(&cells, node).abs_diff(now_ms);
        assert!(off <= 2 * CLOCK_OFF_MS, "node {node} is {off} ms off");
    }
    assert_eq!(cells.has(1), 12);
    let billed = cells.net.events.iter().rev().find_map(|(_, _, event)| {
        let Event::Billed(used) = event else {
            return None;
        };
        Some(used[0].epoch)
    });
    assert!(billed > Some(now_ms / 10_000));
}

#[test]
fn corrected_clock_of_a_member_leaves_the_shared_one() {
    let mut cells = Cells::formed(&[(1, &[0, 1])], None, 10_000);
    let before = shared_ms(&cells, 1);
    cells.net.command(id(1), Command::Clock(1_800_000_000_000));
    assert_eq!(shared_ms(&cells, 1), before);
    assert_eq!(cells.trader(1).ahead_ms(), None);
    cells.run_ms(70_000);
    assert_eq!(shared_ms(&cells, 1), before);
    assert_eq!(cells.trader(1).ahead_ms(), Some(-1_800_000_000_000));
}

#[test]
fn clock_that_was_never_set_misleads_no_member() {
    let now_ms = 1_800_000_000_000;
    let config = Config {
        clock_ms: now_ms,
        ..Config::default()
    };
    let mut cells = Cells::start(2, &config);
    cells.net.command(id(0), Command::Clock(0));
    cells.set_hierarchy(&[(1, &[0, 1])], None);
    cells.run_ms(70_000);
    assert_eq!(shared_ms(&cells, 1), now_ms);
    cells.net.command(id(0), Command::Clock(now_ms + 60_000));
    cells.run_ms(70_000);
    assert!(shared_ms(&cells, 1).abs_diff(now_ms + 60_000) <= CLOCK_OFF_MS);
}
