//! Nodes that do not serve every application.

use super::{
    cells::{Cells, Cluster, id, terms},
    *,
};

/// Bars applications 1 and 2 from `nodes`.
fn refuse(cells: &mut Cells, nodes: &[u32]) {
    let known = BTreeMap::from([1, 2].map(|app| (OverlayId(app), false)));
    let serve = Command::Serve(AppFilter::new(&known, false));
    for &node in nodes {
        cells.net.command(id(node), serve.clone());
    }
}

#[test]
fn buys_slots_only_on_nodes_that_serve_the_application() {
    let mut cells = Cells::start(4, &Config::default());
    let both: [Cluster<'_>; 2] = [(1, &[0, 1]), (2, &[2, 3])];
    cells.set_hierarchy(&both, Some(0));
    refuse(&mut cells, &[0, 1, 2]);
    cells.run_ms(20_000);
    cells.set_demand(1, 1, 6.0);
    cells.run_ms(10_000);
    // The users' own cell stays empty, and so does half of the other cell.
    assert_eq!(cells.hosts(1), [3]);
    assert_eq!(cells.min_slots_during(1, 30), 4);
}

#[test]
fn barred_tenant_moves_and_keeps_its_slot_count() {
    let one: [Cluster<'_>; 1] = [(1, &[0, 1, 2])];
    let mut cells = Cells::formed(&one, None, 10_000);
    cells.set_demand(1, 1, 6.0);
    cells.run_ms(10_000);
    assert_eq!(cells.hosts(1), [0, 1, 2]);
    refuse(&mut cells, &[1]);
    cells.run_ms(10_000);
    assert_eq!(cells.hosts(1), [0, 2]);
    assert_eq!(cells.min_slots_during(1, 30), 6);
}

#[test]
fn restricted_applications_compete_for_their_only_node() {
    let mut cells = Cells::start(3, &Config::default());
    cells.set_hierarchy(&[(1, &[0, 1, 2])], None);
    refuse(&mut cells, &[0, 1]);
    cells.run_ms(10_000);
    cells.set_demand(1, 1, 4.0);
    cells.run_ms(10_000);
    assert_eq!((cells.hosts(1), cells.has(1)), (vec![2], 4));
    let mut half = terms(Consistency::None);
    half.worth.curve.scale /= 2.0;
    for node in 0..3 {
        let (app, terms) = (OverlayId(1), Some(Box::new(half.clone())));
        cells.net.command(id(node), Command::App { app, terms });
    }
    cells.set_demand(1, 2, 3.0);
    cells.run_ms(20_000);
    // The other nodes are free, but serve neither application.
    assert_eq!((cells.has(1), cells.has(2)), (1, 3));
    assert_eq!(cells.min_slots_during(2, 30), 3);
}

#[test]
fn least_demand_keeps_one_replica_at_the_nearest_willing_node() {
    let one: &[Cluster<'_>] = &[(1, &[0, 1, 2, 3])];
    let many: &[Cluster<'_>] = &[(1, &[0]), (2, &[1]), (3, &[2]), (4, &[3])];
    for (clusters, hub) in [(one, None), (many, Some(0))] {
        let mut cells = Cells::formed(clusters, hub, 0);
        let app = OverlayId(1);
        let mut terms = terms(Consistency::None);
        terms.is_on_demand = true;
        // Node 3 is beyond the latency bound.
        for (node, ms) in (0..).zip([0, 20, 60, 900]) {
            let mut position = cells.trader(node).ctx.position.clone();
            position.place = OptionalPosition::at(Position([ms * 1_000, 0, 0], 10, 10));
            cells.place(node, position);
            let terms = Some(Box::new(terms.clone()));
            cells.net.command(id(node), Command::App { app, terms });
        }
        cells.run_ms(20_000);
        for (client, willing, hosts) in [
            (Some(0), vec![], vec![]),
            (Some(0), vec![3], vec![3]),
            (Some(0), vec![1, 2, 3], vec![1]),
            (Some(2), vec![1, 2, 3], vec![2]),
            (None, vec![1, 2, 3], vec![]),
        ] {
            for node in 0..4 {
                let filter = AppFilter::new(&[(app, willing.contains(&node))].into(), false);
                cells.net.command(id(node), Command::Serve(filter));
                let slots = if client == Some(node) { 1e-5 } else { 0.0 };
                cells.net.command(id(node), Command::Demand { app, slots });
            }
            for ms in [25_000, 300_000] {
                cells.run_ms(ms);
                assert_eq!(cells.hosts(1), hosts, "{clusters:?}, {client:?}, {ms}");
            }
        }
    }
}
