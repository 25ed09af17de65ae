//! Words that get lost on their way, or come too early.

use opus_core::testing::LinkFault;

use super::{cells::Cells, *};

#[test]
fn who_misses_the_name_of_its_cell_hears_it_soon_all_the_same() {
    let mut cells = Cells::start(4, &Config::default());
    let mut missed = BTreeSet::new();
    cells.net.set_fault(move |_, _, to, message| {
        if matches!(message, Message::Tenants(_)) && missed.insert(to) {
            LinkFault::Lose
        } else {
            LinkFault::Deliver
        }
    });
    cells.stand(&[(1, &[0, 1, 2, 3])], None);
    cells.run_ms(5_000);
    for node in 0..4 {
        assert!(cells.trader(node).cell().is_some(), "node {node}");
    }
}

#[test]
fn nobody_waits_a_minute_for_the_first_price_of_its_cell() {
    let mut cells = Cells::start(4, &Config::default());
    cells.stand(&[(1, &[0, 1, 2, 3])], None);
    cells.run_ms(5_000);
    for node in 0..4 {
        assert!(cells.trader(node).price() > Money::ZERO, "node {node}");
    }
}
