//! Tests with lost or early messages.

use super::{cells::Cells, *};

#[test]
fn member_learns_cell_id_despite_lost_assignment() {
    let mut cells = Cells::start(4, &Config::default());
    let mut missed = BTreeSet::new();
    cells.net.lose_if(move |_, _, to, message| {
        matches!(message, Message::Tenants(_)) && missed.insert(to)
    });
    cells.set_hierarchy(&[(1, &[0, 1, 2, 3])], None);
    cells.run_ms(5_000);
    for node in 0..4 {
        assert!(cells.trader(node).cell().is_some(), "node {node}");
    }
}

#[test]
fn members_receive_first_price_promptly() {
    let cells = Cells::formed(&[(1, &[0, 1, 2, 3])], None, 5_000);
    for node in 0..4 {
        assert!(cells.trader(node).price() > Money::ZERO, "node {node}");
    }
}
