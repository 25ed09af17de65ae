//! Tests of a few spanner members with given edges, where the test controls message delivery.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each test matches one kind of message"
)]

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::{NodeId, Output, OverlayId, Seed, Time};
use opus_model::Position;
use proptest::prelude::*;
use rand::RngExt;

use super::{
    MeshCtx, Spanner, drop,
    graph::{Graph, Rank},
    request::RequestKind,
    rule,
    table::LinkStateTable,
    wire::{DetourQuery, Distance, DropWalk, LinkStateRow, MeshMessage, TableUpdate},
};
use crate::{Config, local::Local, wire::Body};

/// The members, and the messages in flight between them.
struct TestMesh {
    parts: BTreeMap<NodeId, (Local, Spanner)>,
    in_flight: VecDeque<(NodeId, NodeId, MeshMessage)>,
}

fn id(index: u32) -> NodeId {
    NodeId::from_index(index)
}

impl TestMesh {
    /// Creates members with these edges and converged tables.
    fn new(k_milli: u32, edges: &[(u32, u32, u32)]) -> Self {
        let ids: Vec<u32> = edges.iter().flat_map(|&(a, b, _)| [a, b]).collect();
        let part = |&index: &u32| {
            let rng = Seed::new(u64::from(index)).rng();
            let mut local = Local::new(id(index), Config::default(), rng);
            local.now = Time::from_secs(1_000);
            for &other in ids.iter().filter(|&&other| other != index) {
                local.on_connected(id(other));
            }
            let mut mesh = Spanner::new(&local, k_milli);
            mesh.threshold_start = Time::ZERO;
            (id(index), (local, mesh))
        };
        let mut net = Self {
            parts: ids.iter().map(part).collect(),
            in_flight: VecDeque::new(),
        };
        for &(a, b, us) in edges {
            for (one, other) in [(a, b), (b, a)] {
                net.act(one, |mesh, cx| {
                    mesh.record_rtt(cx.local.now, id(other), us);
                    mesh.add_edge(cx, id(other), us);
                });
            }
        }
        for _ in 0..edges.len() {
            for &index in &ids {
                net.act(index, |mesh, cx| mesh.flush(cx, true));
            }
            net.settle();
        }
        let later = Time::from_secs(1_100);
        net.parts
            .values_mut()
            .for_each(|(local, _)| local.now = later);
        net
    }

    fn act(&mut self, index: u32, act: impl FnOnce(&mut Spanner, &mut MeshCtx<'_>)) {
        let (local, mesh) = self.parts.get_mut(&id(index)).expect("a part");
        act(mesh, &mut MeshCtx::new(local, OverlayId(7), 1));
        while let Some(output) = local.outputs.pop_front() {
            if let Output::Send { to, message, .. } = output
                && let Body::Mesh(message) = message.body
            {
                self.in_flight.push_back((id(index), to, *message));
            }
        }
    }

    fn drop_longest(&mut self, index: u32, drops_left: u8) {
        self.act(index, |mesh, cx| {
            mesh.drops_left = drops_left;
            mesh.drop_longest(cx);
        });
    }

    /// Delivers the oldest message. Returns `false` if the queue is empty.
    fn deliver(&mut self) -> bool {
        let Some((from, to, message)) = self.in_flight.pop_front() else {
            return false;
        };
        self.act(to.index(), |mesh, cx| {
            mesh.dispatch(cx, from, message);
        });
        true
    }

    fn settle(&mut self) {
        while self.deliver() {}
    }

    /// Length of the shortest path over edges that both ends list.
    fn path_us(&self, from: u32, to: u32) -> Option<u32> {
        let rows: Vec<(u64, Vec<(u64, u32)>)> = self
            .parts
            .iter()
            .map(|(id, (_, mesh))| {
                let links = mesh
                    .neighbours
                    .iter()
                    .map(|(other, us)| (other.folded(), us));
                (id.folded(), links.collect())
            })
            .collect();
        let graph = Graph::new(rows.iter().map(|(id, edges)| (*id, edges.iter().copied())));
        graph
            .paths(id(from).folded(), Rank::LAST, u32::MAX)
            .us(id(to).folded())
    }
}

/// Starts two conflicting drops. The edge 2-3 of 100 ms has a detour of 120 ms via 1, and the edge
/// 2-1 on that detour has its own detour via 4. At k = 1.3 either edge may be dropped, but not
/// both.
fn concurrent_drops() -> TestMesh {
    let mut net = TestMesh::new(
        1_300,
        &[
            (2, 3, 100_000),
            (1, 2, 60_000),
            (1, 3, 60_000),
            (2, 4, 40_000),
            (1, 4, 42_000),
        ],
    );
    for index in [2, 1] {
        net.drop_longest(index, 1);
    }
    assert_eq!(net.in_flight.len(), 2, "two walks are in flight");
    net
}

#[test]
fn drops_edge_with_a_detour_at_both_ends() {
    let mut net = TestMesh::new(2_000, &[(1, 2, 50_000), (2, 3, 50_000), (1, 3, 90_000)]);
    net.drop_longest(1, 1);
    net.settle();
    assert_eq!(net.path_us(1, 3), Some(100_000));
    assert!(!net.parts[&id(3)].1.involves(id(1)));
    assert!(!net.parts[&id(1)].1.involves(id(3)));
}

#[test]
fn breaks_ties_between_pairs_with_equal_rtt() {
    // With three members 40 ms apart, any two edges provide a detour for the third pair.
    let mut net = TestMesh::new(2_000, &[(1, 2, 40_000), (2, 3, 40_000), (1, 3, 40_000)]);
    for index in [1, 2, 3, 1, 2, 3] {
        net.drop_longest(index, 4);
        net.settle();
    }
    let edges: usize = net
        .parts
        .values()
        .map(|(_, mesh)| mesh.neighbours.len())
        .sum();
    assert_eq!(edges / 2, 2);
    for (one, other) in [(1, 2), (2, 3), (1, 3)] {
        assert!(net.path_us(one, other).is_some_and(|us| us <= 80_000));
    }
    // The dropped edge is not added again.
    for index in [1, 2, 3] {
        net.act(index, |mesh, cx| {
            mesh.offers_left = 4;
            assert!(!mesh.offer_edge(cx));
        });
    }
}

#[test]
fn keeps_edge_without_a_detour() {
    let mut net = TestMesh::new(1_050, &[(1, 2, 50_000), (2, 3, 50_000), (1, 3, 90_000)]);
    net.drop_longest(1, 4);
    assert!(net.in_flight.is_empty());
    assert_eq!(net.path_us(1, 3), Some(90_000));
}

#[test]
fn drops_edge_when_each_end_knows_half_the_detour() {
    let edges = [
        (1, 2, 40_000),
        (2, 3, 40_000),
        (3, 4, 40_000),
        (1, 4, 90_000),
    ];
    let mut net = TestMesh::new(2_000, &edges);
    net.act(1, |mesh, cx| {
        let serial = mesh
            .request
            .begin(cx.local, RequestKind::Query, id(4), 90_000);
        // Pretend that the table of member 1 ends at member 2.
        let ball = vec![
            Distance(id(1).folded(), 0),
            Distance(id(2).folded(), 40_000),
        ];
        let rtt_us = 90_000;
        let ask = DetourQuery {
            serial,
            rtt_us,
            ball,
        };
        cx.send(id(4), MeshMessage::Ask(ask));
    });
    net.settle();
    assert_eq!(net.path_us(1, 4), Some(120_000));
}

#[test]
fn forged_walk_drops_no_edge() {
    let mut net = TestMesh::new(2_000, &[(1, 2, 50_000), (2, 3, 50_000), (1, 3, 90_000)]);
    let walk = DropWalk {
        serial: 1,
        route: [1, 2, 3].map(|index| id(index).folded()).to_vec(),
        at: 2,
        left_us: 0,
        failed: false,
    };
    net.act(3, |mesh, cx| {
        mesh.dispatch(cx, id(2), MeshMessage::Drop(walk));
    });
    net.settle();
    assert_eq!(net.path_us(1, 3), Some(90_000));
}

#[test]
fn concurrent_drops_keep_every_pair_within_the_bound() {
    let mut net = concurrent_drops();
    while net.deliver() {
        assert!(net.path_us(2, 3).unwrap() <= rule::allowed_us(1_300, 100_000));
        assert!(net.path_us(1, 2).unwrap() <= rule::allowed_us(1_300, 60_000));
    }
}

#[test]
fn concurrent_drops_break_the_bound_without_pins() {
    let mut net = concurrent_drops();
    drop::IGNORE_PINS.set(true);
    net.settle();
    drop::IGNORE_PINS.set(false);
    assert!(net.path_us(2, 3).unwrap() > rule::allowed_us(1_300, 100_000));
}

#[test]
fn adds_edge_only_for_pair_without_a_short_path() {
    let mut net = TestMesh::new(2_000, &[(1, 2, 50_000), (2, 3, 50_000), (4, 5, 9_000)]);
    for (one, other, us) in [(1, 3, 90_000), (1, 4, 80_000)] {
        net.act(one, |mesh, cx| {
            mesh.record_rtt(cx.local.now, id(other), us);
            mesh.offers_left = 4;
        });
    }
    net.act(1, |mesh, cx| assert!(mesh.offer_edge(cx)));
    net.settle();
    assert!(
        net.parts[&id(4)].1.involves(id(1)),
        "a pair without a path gets an edge"
    );
    assert!(
        !net.parts[&id(3)].1.involves(id(1)),
        "a path within the bound exists"
    );
}

/// A chain with edges of 40 ms, whose members have the coordinates `ms` on a line.
fn placed(ms: &[i32]) -> TestMesh {
    let nodes = u32::try_from(ms.len()).unwrap();
    let edges: Vec<_> = (1..nodes).map(|a| (a, a + 1, 40_000)).collect();
    let mut net = TestMesh::new(2_000, &edges);
    for (index, &ms) in (1..).zip(ms) {
        net.act(index, |mesh, cx| {
            cx.local.position = Some(Position([ms * 1_000, 0, 0], 500, 100));
            mesh.publish(cx);
        });
    }
    for _ in 0..nodes {
        for index in 1..=nodes {
            net.act(index, |mesh, cx| mesh.flush(cx, true));
            net.settle();
        }
    }
    net
}

fn measures(net: &TestMesh, index: u32) -> usize {
    net.parts[&id(index)].0.rtts.outstanding()
}

#[test]
fn requests_probe_from_close_member_with_long_path() {
    let mut net = placed(&[0, 40, 50, 10]);
    net.act(1, |mesh, cx| {
        mesh.probe_requests.on_tick();
        mesh.request_probes(cx);
    });
    for index in 1..=4 {
        net.act(index, |mesh, _| mesh.probe_requests.on_tick());
    }
    net.settle();
    let asked: Vec<usize> = (1..=4).map(|index| measures(&net, index)).collect();
    assert_eq!(
        asked,
        [0, 0, 0, 1],
        "120 ms over the mesh, 10 ms by coordinates"
    );
    net.act(1, Spanner::request_probes);
    assert!(
        net.in_flight.is_empty(),
        "the request is not repeated at once"
    );
}

#[test]
fn repeats_lost_probe_request_with_backoff() {
    let mut net = placed(&[0, 40, 50, 10]);
    let mut asked_after_s = Vec::new();
    for second in 0..100 {
        net.act(1, |mesh, cx| {
            mesh.ticks += 1;
            mesh.request_probes(cx);
            cx.local.now = cx.local.now + Duration::from_secs(1);
        });
        if !net.in_flight.is_empty() {
            asked_after_s.push(second);
            net.in_flight.clear();
        }
    }
    let waits: Vec<i32> = asked_after_s
        .windows(2)
        .map(|two| two[1] - two[0])
        .collect();
    assert!(matches!(waits[..], [20..=26, 40..=46]), "{waits:?}");
}

#[test]
fn skips_probe_when_a_neighbouring_pair_is_shorter() {
    // By coordinates, 1 and 5 are 20 ms apart, but their neighbours 2 and 4 only 10 ms.
    let mut net = placed(&[0, 5, 60, 15, 20]);
    net.act(1, Spanner::request_probes);
    let wanted = net
        .in_flight
        .iter()
        .filter_map(|(_, _, message)| match message {
            MeshMessage::Meet(request) => request.route.last().copied(),
            _ => None,
        });
    let wanted: Vec<u64> = wanted.collect();
    assert!(!wanted.contains(&id(5).folded()), "{wanted:?}");
}

#[test]
fn paths_use_only_mutual_edges_below_the_rank_limit() {
    let rows = [
        (1, vec![(2, 10), (3, 50), (9, 5)]),
        (2, vec![(1, 12), (3, 10)]),
        (3, vec![(2, 10), (4, 10)]),
        (4, vec![]),
    ];
    let graph = Graph::new(rows.iter().map(|(id, edges)| (*id, edges.iter().copied())));
    let paths = graph.paths(1, Rank::LAST, u32::MAX);
    assert_eq!(paths.us(2), Some(12), "the larger of the two reported RTTs");
    assert_eq!(paths.us(3), Some(22), "only one end lists the edge of 50");
    assert_eq!(paths.us(4), None);
    assert_eq!(
        paths.us(9),
        Some(5),
        "one end suffices if the other has no row"
    );
    assert_eq!(paths.route(3), [1, 2, 3]);
    assert_eq!(graph.paths(1, Rank::before(12), u32::MAX).us(3), None);
    assert_eq!(graph.paths(1, Rank::LAST, 20).us(3), None);
    assert!(graph.has_path(1, 3, Rank::before(13), 22));
}

fn row(id: u64, seq: u32, edges: &[(u64, u32)]) -> LinkStateRow {
    LinkStateRow {
        id,
        seq,
        edges: edges.iter().map(|&(id, us)| Distance(id, us)).collect(),
        position: None,
    }
}

#[test]
fn row_with_highest_sequence_number_wins() {
    let now = Time::from_secs(1);
    let mut table = LinkStateTable::new(1, now);
    table.set_own(now, vec![Distance(2, 10)], None);
    assert!(table.learn(now, 2, row(2, 5, &[(1, 10), (3, 10)])));
    assert!(!table.learn(now, 2, row(2, 5, &[(1, 99)])));
    assert!(!table.learn(now, 2, row(2, 4, &[(1, 99)])));
    assert_eq!(table.paths().us(3), Some(20));
    assert!(
        table.learn(now, 2, row(1, 400, &[])),
        "the own row from before a restart has a higher number"
    );
    let rows = table.update_for(9, 0).rows;
    assert_eq!(rows.iter().find(|row| row.id == 1).unwrap().seq, 401);
    assert_eq!(table.paths().us(3), Some(20));
}

#[test]
fn evicts_farthest_rows_and_splits_large_updates() {
    let now = Time::from_secs(1);
    let mut table = LinkStateTable::new(0, now);
    table.set_own(now, vec![Distance(1, 1)], None);
    for id in 1..400 {
        table.learn(now, 1, row(id, 1, &[(id - 1, 1), (id + 1, 1)]));
    }
    table.prune(now);
    assert!(table.is_partial());
    assert_eq!(table.paths().us(256), Some(256));
    assert_eq!(table.paths().us(257), None);
    let (mut sent, mut rows) = (0, 0);
    loop {
        let news = table.update_for(999, sent);
        assert_eq!(news.since, sent);
        rows += news.rows.len();
        sent = news.upto;
        if news.rows.is_empty() {
            break;
        }
    }
    assert_eq!(rows, 256);
}

/// Tables on a random graph, which exchange updates in any order.
struct Flooding {
    tables: Vec<LinkStateTable>,
    edges: Vec<(usize, usize, u32)>,
    sent: BTreeMap<(usize, usize), u64>,
}

impl Flooding {
    fn publish(&mut self, node: usize, now: Time) {
        let ends = self.edges.iter().filter_map(|&(a, b, us)| match node {
            _ if node == a => Some(Distance(b as u64, us)),
            _ if node == b => Some(Distance(a as u64, us)),
            _ => None,
        });
        let ends = ends.collect();
        self.tables[node].set_own(now, ends, None);
    }

    fn send(&mut self, from: usize, to: usize, now: Time) {
        let since = self.sent.get(&(from, to)).copied().unwrap_or(0);
        let TableUpdate { rows, upto, .. } = self.tables[from].update_for(to as u64, since);
        self.sent.insert((from, to), upto);
        for row in rows {
            self.tables[to].learn(now, from as u64, row);
        }
    }

    /// Exchanges updates on all edges, for twice as many rounds as a row needs to cross the graph.
    fn settle(&mut self, now: Time) {
        for _ in 0..2 * self.tables.len() {
            for (a, b, _) in self.edges.clone() {
                self.send(a, b, now);
                self.send(b, a, now);
            }
        }
    }
}

#[test]
fn restarted_member_supersedes_a_row_that_only_a_distant_member_has() {
    let tables = (0..3).map(|node| LinkStateTable::new(node, Time::ZERO));
    let mut chain = Flooding {
        tables: tables.collect(),
        edges: vec![(0, 1, 10), (1, 2, 10)],
        sent: BTreeMap::new(),
    };
    chain.tables[2].learn(Time::ZERO, 1, row(0, 400, &[(9, 10)]));
    let now = Time::from_secs(60);
    (0..3).for_each(|node| chain.publish(node, now));
    chain.settle(now);
    assert_eq!(chain.tables[2].paths().us(0), Some(20));
}

proptest! {
    #[test]
    fn tables_never_count_to_infinity_after_edge_loss(
        seed: u64,
        nodes in 4_usize..14,
    ) {
        let mut rng = Seed::new(seed).rng();
        let now = Time::from_secs(1);
        let half = nodes / 2;
        // Two connected halves, and one edge between them.
        let mut edges: Vec<(usize, usize, u32)> = (1..nodes)
            .filter(|&node| node != half)
            .map(|node| {
                let first = if node < half { 0 } else { half };
                (rng.random_range(first..node), node, rng.random_range(1..100))
            })
            .collect();
        edges.push((0, half, 50));
        let tables = (0..nodes).map(|node| LinkStateTable::new(node as u64, now)).collect();
        let mut sent = Flooding { tables, edges, sent: BTreeMap::new() };
        for node in 0..nodes {
            sent.publish(node, now);
        }
        sent.settle(now);
        let far = sent.tables[half - 1].paths().us(nodes as u64 - 1);
        prop_assert!(far.is_some(), "connected");
        sent.edges.pop();
        sent.publish(0, now);
        sent.publish(half, now);
        for _ in 0..200 {
            let edge = sent.edges.get(rng.random_range(0..sent.edges.len().max(1))).copied();
            if let Some((a, b, _)) = edge {
                let (from, to) = if rng.random_bool(0.5) { (a, b) } else { (b, a) };
                sent.send(from, to, now);
            }
            // During convergence, the distance is either the old one or unknown.
            let present = sent.tables[half - 1].paths().us(nodes as u64 - 1);
            prop_assert!(present.is_none() || present == far, "{present:?} {far:?}");
        }
        sent.settle(now);
        for (node, table) in sent.tables.iter_mut().enumerate() {
            for other in 0..nodes {
                let reached = table.paths().us(other as u64).is_some();
                prop_assert_eq!(reached, (node < half) == (other < half), "{} {}", node, other);
            }
        }
    }
}
