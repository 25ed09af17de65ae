//! A plan beside the tree: who has no part of the plan gets its frames over the tree.

mod net;

use std::time::Duration;

use net::{BOOT, CALM, Net, OVERLAY, flow_of, id};
use opus_core::NodeId;
use opus_model::{
    Class, Flow, Link, Network,
    flow::{Plan, Reach},
};
use opus_relay::{Command, Config, Event, Terms, parts};

const DEADLINE: Duration = Duration::from_millis(200);
const PERIOD: Duration = Duration::from_millis(1);

/// 0 is the source; 1 and 2 hang on it, 3 on 1, and 4 on 3. Sinks at all but 0.
fn net() -> Net {
    let class = Class::Timed { deadline: DEADLINE };
    let mut net = Net::new(5, class, Config::default(), 3, CALM);
    net.tree(&[None, Some(0), Some(0), Some(1), Some(3)]);
    for (from, to) in [(2, 3), (1, 2)] {
        net.connect(from, to);
        net.connect(to, from);
    }
    net.source(0, BOOT | 1);
    for sink in 1..5 {
        net.sink(sink, None);
    }
    net
}

/// Node 3 is to have its frames by 1 and by 2; 4 is in no plan.
fn install(net: &mut Net, epoch: u64) {
    install_over(net, epoch, &[0, 2, 4, 6]);
}

/// Of the links there and back those in `hot` carry frames.
fn install_over(net: &mut Net, epoch: u64, hot: &[usize]) {
    let ends = [(0, 1), (0, 2), (1, 3), (2, 3)];
    let both = ends.iter().flat_map(|&(from, to)| [(from, to), (to, from)]);
    let links: Vec<Link> = both.map(|(from, to)| Link::new(from, to, 10.0)).collect();
    let network = Network::new(4, links, vec![]).expect("a network");
    let flow = Flow {
        source: 0,
        destination: 3,
        deadline_ms: 200.0,
    };
    let reach = Reach::new(&network, flow);
    let names: Vec<NodeId> = (0..4).map(id).collect();
    let terms = Terms {
        flow: flow_of(0),
        epoch,
        rate: 10_000,
        burst: 100,
    };
    for (node, mut part) in parts(&reach, &Plan::eager(hot.iter().copied()), &names, terms) {
        part.serves = true;
        let signer = id(0);
        let part = Box::new(part);
        net.command(node, Command::Install { signer, part });
        let told = net.nodes[node].events.last();
        assert!(matches!(told, Some(Event::Installed { refused: None, .. })));
    }
    net.run_for(Duration::from_millis(50));
    let flow = flow_of(0);
    net.command(0, Command::Follow { flow, epoch });
}

#[test]
fn each_node_gets_each_frame_by_the_plan_or_by_the_tree() {
    let mut net = net();
    net.stream(0, 0, 500, PERIOD);
    let before = net.sends.clone();
    install(&mut net, 1);
    net.stream(0, 500, 500, PERIOD);
    net.run_for(Duration::from_secs(2));
    for sink in 1..5 {
        assert_eq!(net.numbers(sink), (0..1_000).collect::<Vec<_>>(), "{sink}");
    }
    // By the plan: nothing twice over a link that is in the tree, too.
    for (link, sends) in [((0, 1), 500), ((1, 3), 500), ((2, 3), 500), ((3, 4), 500)] {
        let before = before.get(&link).copied().unwrap_or(0);
        let late = 20;
        assert!(net.sends[&link] - before <= sends + late, "{link:?}");
    }
    let blamed = |event: &Event| matches!(event, Event::Offence { .. });
    assert!(!net.nodes.iter().any(|node| node.events.iter().any(blamed)));
}

#[test]
fn a_node_that_forgot_its_plan_gets_its_frames_over_the_tree() {
    let mut net = net();
    install(&mut net, 1);
    net.stream(0, 0, 100, PERIOD);
    net.run_for(Duration::from_millis(100));
    net.kill(3);
    net.restart(3);
    net.tree(&[None, Some(0), Some(0), Some(1), Some(3)]);
    let (overlay, source) = (OVERLAY, id(0));
    net.command(3, Command::Root { overlay, source });
    net.sink(3, None);
    let before = net.numbers(3).len();
    net.stream(0, 100, 100, PERIOD);
    net.run_for(Duration::from_secs(1));
    let got = net.numbers(3).split_off(before);
    // And the last ones before, which are still in time.
    let first = got[0];
    assert!((80..=100).contains(&first), "{first}");
    assert_eq!(got, (first..200).collect::<Vec<u64>>());
    let four = net.numbers(4);
    assert!(four.len() >= 170, "{}: what was at 3 is lost", four.len());
}

#[test]
fn who_sends_by_a_plan_that_its_neighbour_forgot_is_not_blamed() {
    let mut net = net();
    install(&mut net, 1);
    net.kill(3);
    net.restart(3);
    net.tree(&[None, Some(0), Some(0), Some(1), Some(3)]);
    net.connect(2, 3);
    let (overlay, source) = (OVERLAY, id(0));
    net.command(3, Command::Root { overlay, source });
    net.sink(3, None);
    net.stream(0, 0, 5_000, PERIOD);
    let blamed = |event: &&Event| matches!(event, Event::Offence { .. });
    assert_eq!(net.nodes[3].events.iter().find(blamed), None);
}

#[test]
fn what_became_of_frames_is_told_each_second() {
    let mut net = net();
    net.stream(0, 0, 2_500, PERIOD);
    net.run_for(Duration::from_secs(3));
    for (node, on_time) in [(0, 0), (4, 2_500)] {
        let (mut offered, mut in_time, mut times) = (0, 0, 0);
        for event in &net.nodes[node].events {
            if let Event::Flowed {
                offered: more,
                on_time,
                ..
            } = event
            {
                offered += more;
                in_time += on_time;
                times += 1;
            }
        }
        assert_eq!((offered, in_time), (2_500, on_time));
        assert!((3..=4).contains(&times), "{times}");
    }
}

#[test]
fn no_frame_is_lost_while_plans_follow_each_other() {
    let mut net = net();
    let ways: [&[usize]; 3] = [&[0, 2, 4, 6], &[0, 2, 4], &[2, 6, 0]];
    let mut ways = ways.into_iter().cycle();
    for epoch in 1..=12 {
        install_over(&mut net, epoch, ways.next().expect("for ever"));
        net.stream(0, (epoch - 1) * 100, 100, PERIOD);
    }
    net.run_for(Duration::from_secs(1));
    for sink in 1..5 {
        assert_eq!(net.numbers(sink), (0..1_200).collect::<Vec<_>>(), "{sink}");
    }
}
