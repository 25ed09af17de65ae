//! Tests of replica sets for services whose replicas must agree.

use super::{
    cells::{Cells, id, terms},
    *,
};

#[test]
fn consistent_replicas_share_one_cell_and_survive_its_failure() {
    let mut cells = Cells::formed(&[(1, &[0]), (2, &[1]), (3, &[2])], Some(2), 20_000);
    for (app, consistency) in [(1, Consistency::None), (2, Consistency::All)] {
        cells.deploy(app, consistency);
        for node in 0..3 {
            let (app, slots) = (OverlayId(app), 1.0);
            cells.net.command(id(node), Command::Demand { app, slots });
        }
    }
    cells.run_ms(90_000);
    assert_eq!((cells.hosts(1), cells.has(1)), (vec![0, 1, 2], 3));
    let host = cells.hosts(2);
    assert_eq!((host.len(), cells.has(2)), (1, 3), "{host:?}");
    // The explanation names consistency as the reason for the other cells.
    let other = (host[0] + 1) % 3;
    let app = OverlayId(2);
    cells.net.command(id(other), Command::Ask { id: 7, app });
    cells.run_ms(100);
    let offers = cells.net.events.iter().find_map(|(_, _, event)| {
        let Event::Offers { id: 7, offers } = event else {
            return None;
        };
        offers.clone()
    });
    let rows = why::explain(&terms(Consistency::All), &offers.unwrap());
    let words: Vec<_> = rows.iter().map(why::CellExplanation::keyword).collect();
    assert_eq!(words, ["held", "consistency", "consistency"]);
    // The cell fails, possibly together with the hub.
    let left: Vec<u32> = (0..3).filter(|&node| node != host[0]).collect();
    cells.net.crash(id(host[0]));
    cells.set_hierarchy(&[(8, &left[..1]), (9, &left[1..])], Some(left[0]));
    cells.run_ms(150_000);
    let has = |node: u32| {
        cells
            .trader(node)
            .tenants()
            .filter(|(bidder, _)| bidder.app == app)
            .count()
    };
    let hosts: Vec<_> = left.iter().filter(|&&node| has(node) > 0).collect();
    assert_eq!(hosts.len(), 1);
}

#[test]
fn consistent_replicas_use_second_cell_when_first_is_full() {
    let mut cells = Cells::formed(&[(1, &[0]), (2, &[1]), (3, &[2])], Some(2), 20_000);
    cells.deploy(1, Consistency::All);
    let (app, slots) = (OverlayId(1), 2.0);
    for node in 0..3 {
        cells.net.command(id(node), Command::Demand { app, slots });
    }
    cells.run_ms(90_000);
    assert_eq!((cells.hosts(1).len(), cells.has(1)), (2, 6));
}
