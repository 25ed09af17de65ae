//! Tests of a hub's boards, without a clock or network.

use opus_model::Position;

use super::*;
use crate::{
    Money,
    exchange::wire::{HopPrices, PRICES, Price, Quote, RATES},
};

fn listed(cell: u64, version: u64) -> ListedCell {
    ListedCell {
        price: Price {
            cell: Cell(cell),
            agent: id(cell),
            epoch: 1,
            fixed: [Money(1); RATES],
            quote: Quote::flat(version, i64::try_from(cell).unwrap()),
        },
        place: OptionalPosition::default(),
        near: false,
        slots: Slots(4),
        silent: 0,
    }
}

fn id(cell: u64) -> NodeId {
    NodeId::from_index(u32::try_from(cell).unwrap())
}

fn report(cell: u64, version: u64, epoch: Option<u64>) -> ClusterReport {
    ClusterReport {
        level: 1,
        is_new: false,
        cells: Few(vec![listed(cell, version)]),
        sums: epoch.map(|epoch| CertificateSums {
            epoch,
            utility: 2.0,
            bounds: [3.0; RATES],
            cells: 1,
            of: 1,
        }),
        demand: Few(vec![Demand { app: 9, slots: 1.5 }]),
        spent: Few(vec![Spent {
            app: 9,
            slots: 1.0,
            cost: 0.5,
        }]),
    }
}

fn members(cells: u8) -> Vec<(NodeId, u8)> {
    (0..cells).map(|cell| (id(cell.into()), cell)).collect()
}

fn hub(cells: u8) -> Hub {
    let mut hub = Hub::new(2);
    hub.set_children(&members(cells));
    for cell in 0..u64::from(cells) {
        hub.on_report(id(cell), report(cell, 1, None));
    }
    hub
}

#[test]
fn sends_full_list_once_then_only_changes() {
    let mut hub = hub(40);
    let boards = hub.boards(|_| true);
    let to_first: Vec<_> = boards.iter().filter(|(to, _)| *to == id(0)).collect();
    assert_eq!(to_first.len(), 2, "39 cells need two boards");
    assert!(to_first[0].1.fresh && !to_first[1].1.fresh);
    assert!(to_first.iter().all(|(_, board)| {
        let mut cells = board.cells.0.iter();
        cells.all(|listed| listed.near && listed.price.cell != Cell(0))
    }));
    assert_eq!(hub.boards(|_| true), []);
    hub.on_report(id(3), report(3, 2, None));
    let boards = hub.boards(|_| true);
    assert_eq!(boards.len(), 39);
    assert!(boards.iter().all(|(_, board)| board.cells.0.len() == 1));
    hub.set_children(&members(39));
    let boards = hub.boards(|_| true);
    let over = |board: &Board| board.gone.0 == [Cell(39)] && board.ended.0 == [id(39)];
    assert!(boards.len() == 39 && boards.iter().all(|(_, board)| over(board)));
    // The last cell gets a new agent.
    let successor = (id(50), 38);
    hub.set_children(&[&members(38)[..], &[successor]].concat());
    let boards = hub.boards(|_| true);
    let mut others = boards.iter().filter(|(to, _)| *to != successor.0);
    let lives = |board: &Board| board.gone.0 == [Cell(38)] && board.ended.0.is_empty();
    assert!(others.all(|(_, board)| lives(board)));
    // A child that reconnects receives the full list.
    hub.resync(id(5));
    let boards = hub.boards(|_| true);
    assert!(boards.len() == 2 && boards[0].1.fresh);
}

#[test]
fn price_change_does_not_count_as_a_move() {
    let board = |cells: &[ListedCell], gone: &[Cell]| Board {
        cells: Few(cells.to_vec()),
        gone: Few(gone.to_vec()),
        ..Board::default()
    };
    let at = |x_ms: i32, version| ListedCell {
        place: OptionalPosition::at(Position([x_ms * 1_000, 0, 0], 0, 10)),
        ..listed(1, version)
    };
    let mut cells = BTreeMap::new();
    assert!(
        apply_board(&mut cells, &board(&[at(0, 1)], &[])),
        "a new cell"
    );
    assert!(!apply_board(&mut cells, &board(&[at(0, 2)], &[])));
    assert_eq!(cells[&Cell(1)].price.quote.version, 2);
    assert!(
        apply_board(&mut cells, &board(&[at(90, 3)], &[])),
        "the cell moved"
    );
    assert!(
        apply_board(&mut cells, &board(&[], &[Cell(1)])),
        "the cell was removed"
    );
    assert!(cells.is_empty());
}

#[test]
fn announces_abandoned_cell_id_as_ended() {
    let ended = |hub: &mut Hub| -> Vec<Vec<NodeId>> {
        let boards = hub.boards(|_| true);
        boards.into_iter().map(|(_, board)| board.ended.0).collect()
    };
    let renamed = |agent, cell| {
        let mut report = report(agent, 2, None);
        report.cells.0[0].price.cell = Cell(cell);
        report
    };
    let mut hub = hub(4);
    ended(&mut hub);
    // The agent of the last cell crashed with most of its nodes. The rest form a new cell.
    let successor = (id(50), 3);
    hub.set_children(&[&members(3)[..], &[successor]].concat());
    assert!(ended(&mut hub).iter().all(Vec::is_empty));
    hub.on_report(successor.0, renamed(50, 77));
    assert_eq!(ended(&mut hub), vec![vec![id(3)]; 4]);
    // After a split, the larger half keeps the ID and may report it later.
    let half = (id(60), 4);
    hub.set_children(&[&members(3)[..], &[successor, half]].concat());
    hub.on_report(id(2), renamed(2, 78));
    hub.on_report(half.0, renamed(60, 2));
    assert!(ended(&mut hub).iter().all(Vec::is_empty));
}

#[test]
fn sums_count_the_cells_they_cover() {
    let mut hub = hub(3);
    for cell in 0..2 {
        hub.on_report(id(cell), report(cell, 2, Some(4)));
    }
    assert!(!hub.is_summed(4));
    let sums = hub.sums(4);
    assert_eq!((sums.utility, sums.cells, sums.of), (4.0, 2, 3));
    hub.on_report(id(2), report(2, 2, Some(4)));
    assert!(hub.is_summed(4));
    assert_eq!(hub.demand_below(), [Demand { app: 9, slots: 4.5 }]);
    let spent = hub.spent_below();
    assert_eq!((spent[0].slots, spent[0].cost), (3.0, 1.5));
    let verdict = OptimalityGap {
        epoch: 4,
        ..OptimalityGap::default()
    };
    let replicas = (9, Few(vec![Cell(1)]));
    hub.set_results(verdict, vec![(9, Slots(5))], vec![replicas.clone()]);
    let boards = hub.boards(|id| id != self::id(0));
    let before = boards.iter().map(|(_, board)| board.demand.0[0].1);
    let total = 4.5;
    let ranges = |before| DemandRange {
        before,
        end: before + 1.5,
        total,
    };
    assert_eq!(before.collect::<Vec<_>>(), [ranges(1.5), ranges(3.0)]);
    let mut affordable = boards.iter().map(|(_, board)| &board.affordable.0);
    assert!(affordable.all(|affordable| *affordable == [(9, Slots(5))]));
    let mut sets = boards.iter().map(|(_, board)| &board.replicas.0);
    assert!(sets.all(|sets| *sets == [replicas.clone()]));
    // When the last cell dissolves, the others get new demand ranges immediately.
    assert!(hub.set_children(&members(2)));
    hub.redistribute_shares();
    let boards = hub.boards(|_| true);
    let mut ends = boards.iter().map(|(_, board)| board.demand.0[0].1.total);
    assert!(boards.len() == 2 && ends.all(|total| (total - 3.0).abs() < 1e-6));
}

/// Remote cells with equal prices.
fn equal(cells: std::ops::Range<u64>, ask: i64, version: u64) -> Vec<ListedCell> {
    let equal = cells.map(|cell| {
        let mut listed = listed(cell, version);
        listed.price.quote.asks = HopPrices([Money(ask); PRICES]);
        listed
    });
    equal.collect()
}

/// The remote cells sent to each child.
fn remote(boards: &[(NodeId, Board)]) -> BTreeMap<NodeId, Vec<Cell>> {
    let mut remote: BTreeMap<_, Vec<Cell>> = BTreeMap::new();
    for (to, board) in boards {
        let cells = board.cells.0.iter().filter(|listed| !listed.near);
        remote
            .entry(*to)
            .or_default()
            .extend(cells.map(|listed| listed.price.cell));
    }
    remote
}

#[test]
fn children_get_different_samples_of_equal_cells() {
    let mut hub = hub(8);
    let board = |cells| Board {
        cells: Few(cells),
        ..Board::default()
    };
    for cells in [100..130, 130..160] {
        hub.on_board(&board(equal(cells, 1_000, 1)));
    }
    let first = remote(&hub.boards(|_| true));
    assert!(first.len() == 8 && first.values().all(|cells| cells.len() == REMOTE_MAX));
    let all: std::collections::BTreeSet<_> = first.values().flatten().collect();
    assert!(
        all.len() > 2 * REMOTE_MAX,
        "only {} of 60 cells were sent to any child",
        all.len()
    );
    // A slightly lower price does not change the sample. Half the price does.
    hub.on_board(&board(equal(130..160, 800, 2)));
    let knows = |to: &NodeId, cell: &Cell| first[to].contains(cell);
    let updates = remote(&hub.boards(|_| true));
    assert!(
        updates
            .iter()
            .all(|(to, cells)| cells.iter().all(|cell| knows(to, cell)))
    );
    hub.on_board(&board(equal(130..160, 500, 3)));
    let updates = remote(&hub.boards(|_| true));
    assert!(
        updates
            .values()
            .all(|cells| cells.iter().all(|cell| cell.0 >= 130))
    );
    assert!(
        updates
            .iter()
            .any(|(to, cells)| cells.iter().any(|cell| !knows(to, cell)))
    );
}
