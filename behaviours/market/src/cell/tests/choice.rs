//! Nodes that do not serve every application.

use super::{
    cells::{Cells, Cluster, id, terms},
    *,
};

/// Slots of these nodes are not for applications 1 and 2.
fn refuse(cells: &mut Cells, nodes: &[u32]) {
    let known = BTreeMap::from([1, 2].map(|app| (OverlayId(app), false)));
    let serve = Command::Serve(Choice::new(&known, false));
    for &node in nodes {
        cells.net.command(id(node), serve.clone());
    }
}

#[test]
fn slots_are_bought_where_somebody_serves_the_application() {
    let mut cells = Cells::start(4, &Config::default());
    let both: [Cluster<'_>; 2] = [(1, &[0, 1]), (2, &[2, 3])];
    cells.stand(&both, Some(0));
    refuse(&mut cells, &[0, 1, 2]);
    cells.run_ms(20_000);
    cells.want(1, 1, 6.0);
    cells.run_ms(10_000);
    // The cell of its users is free, and so is half of the other one.
    assert_eq!(cells.hosts(1), [3]);
    assert_eq!(cells.least(1, 30), 4);
}

#[test]
fn who_is_not_served_any_more_moves_and_gets_back_as_many() {
    let mut cells = Cells::start(3, &Config::default());
    let one: [Cluster<'_>; 1] = [(1, &[0, 1, 2])];
    cells.stand(&one, None);
    cells.run_ms(10_000);
    cells.want(1, 1, 6.0);
    cells.run_ms(10_000);
    assert_eq!(cells.hosts(1), [0, 1, 2]);
    refuse(&mut cells, &[1]);
    cells.run_ms(10_000);
    assert_eq!(cells.hosts(1), [0, 2]);
    assert_eq!(cells.least(1, 30), 6);
}

#[test]
fn applications_that_one_node_serves_alone_compete_for_its_slots() {
    let mut cells = Cells::start(3, &Config::default());
    cells.stand(&[(1, &[0, 1, 2])], None);
    refuse(&mut cells, &[0, 1]);
    cells.run_ms(10_000);
    cells.want(1, 1, 4.0);
    cells.run_ms(10_000);
    assert_eq!((cells.hosts(1), cells.has(1)), (vec![2], 4));
    let mut half = terms(Consistency::None);
    half.worth.curve.scale /= 2.0;
    for node in 0..3 {
        let (app, terms) = (OverlayId(1), Some(Box::new(half.clone())));
        cells.net.command(id(node), Command::App { app, terms });
    }
    cells.want(1, 2, 3.0);
    cells.run_ms(20_000);
    // The other nodes are free, and no use to either.
    assert_eq!((cells.has(1), cells.has(2)), (1, 3));
    assert_eq!(cells.least(2, 30), 3);
}
