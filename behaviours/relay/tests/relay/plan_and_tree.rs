//! Plans and the tree together: the tree serves nodes that have no part in the plan.

use std::time::Duration;

use opus_core::NodeId;
use opus_model::{Class, flow::Plan};
use opus_relay::{Command, Config, Event, PlanParams, split_plan};

use crate::net::{
    BOOT, LOSSLESS, Net,
    commands::root,
    flow_of, id,
    plans::{reach, symmetric},
};

const DEADLINE: Duration = Duration::from_millis(200);
const PERIOD: Duration = Duration::from_millis(1);

/// Source 0 has children 1 and 2; 3 is below 1, and 4 below 3. All but the source have sinks.
fn net() -> Net {
    net_with_sinks(1..5)
}

fn net_with_sinks(sinks: std::ops::Range<usize>) -> Net {
    let class = Class::Timed { deadline: DEADLINE };
    let mut net = Net::new(5, class, Config::default(), 3, LOSSLESS);
    net.tree(&[None, Some(0), Some(0), Some(1), Some(3)]);
    for (from, to) in [(2, 3), (1, 2)] {
        net.connect(from, to);
        net.connect(to, from);
    }
    net.source(0, BOOT | 1);
    for sink in sinks {
        net.sink(sink, None);
    }
    net
}

/// Serves node 3 through both 1 and 2. Node 4 is not in the plan.
fn install(net: &mut Net, epoch: u64) {
    install_over(net, epoch, &[0, 2, 4, 6]);
}

/// Installs a plan whose primary links are `hot`.
fn install_over(net: &mut Net, epoch: u64, hot: &[usize]) {
    let network = symmetric(&[(0, 1), (0, 2), (1, 3), (2, 3)]);
    let reach = reach(&network, 3, 200.0);
    let names: Vec<NodeId> = (0..4).map(id).collect();
    let terms = PlanParams {
        flow: flow_of(0),
        epoch,
        rate: 10_000,
        burst: 100,
    };
    for (node, mut part) in split_plan(&reach, &Plan::eager(hot.iter().copied()), &names, terms) {
        part.serves = true;
        let signer = id(0);
        let part = Box::new(part);
        net.command(node, Command::Install { signer, part });
        let event = net.nodes[node].events.last();
        assert!(matches!(
            event,
            Some(Event::Installed { refused: None, .. })
        ));
    }
    net.run_for(Duration::from_millis(50));
    let flow = flow_of(0);
    net.command(0, Command::Follow { flow, epoch });
}

#[test]
fn plan_and_tree_together_deliver_every_frame() {
    let mut net = net();
    net.stream(0, 0, 500, PERIOD);
    let before = net.sends.clone();
    install(&mut net, 1);
    net.stream(0, 500, 500, PERIOD);
    net.run_for(Duration::from_secs(2));
    for sink in 1..5 {
        assert_eq!(net.numbers(sink), (0..1_000).collect::<Vec<_>>(), "{sink}");
    }
    // A link in both the plan and the tree carries each frame once.
    for (link, sends) in [((0, 1), 500), ((1, 3), 500), ((2, 3), 500), ((3, 4), 500)] {
        let before = before.get(&link).copied().unwrap_or(0);
        let late = 20;
        assert!(net.sends[&link] - before <= sends + late, "{link:?}");
    }
    net.assert_no_offence();
}

#[test]
fn tree_serves_a_node_that_lost_its_plan() {
    let mut net = net();
    install(&mut net, 1);
    net.stream(0, 0, 100, PERIOD);
    net.run_for(Duration::from_millis(100));
    net.kill(3);
    net.restart(3);
    net.tree(&[None, Some(0), Some(0), Some(1), Some(3)]);
    net.command(3, root(0));
    net.sink(3, None);
    let before = net.numbers(3).len();
    net.stream(0, 100, 100, PERIOD);
    net.run_for(Duration::from_secs(1));
    let got = net.numbers(3).split_off(before);
    // The node also receives the recent frames that have not expired.
    let first = got[0];
    assert!((80..=100).contains(&first), "{first}");
    assert_eq!(got, (first..200).collect::<Vec<u64>>());
    let four = net.numbers(4);
    assert!(
        four.len() >= 170,
        "{}: only frames buffered at 3 may be lost",
        four.len()
    );
}

#[test]
fn frames_of_a_forgotten_plan_are_no_offence() {
    let mut net = net();
    install(&mut net, 1);
    net.kill(3);
    net.restart(3);
    net.tree(&[None, Some(0), Some(0), Some(1), Some(3)]);
    net.connect(2, 3);
    net.command(3, root(0));
    net.sink(3, None);
    net.stream(0, 0, 5_000, PERIOD);
    let is_offence = |event: &&Event| matches!(event, Event::Offence { .. });
    assert_eq!(net.nodes[3].events.iter().find(is_offence), None);
}

#[test]
fn reports_flow_counts_every_second() {
    let mut net = net();
    net.stream(0, 0, 2_500, PERIOD);
    net.run_for(Duration::from_secs(3));
    for (node, on_time) in [(0, 0), (4, 2_500)] {
        let (mut offered, mut in_time, mut times) = (0, 0, 0);
        for event in &net.nodes[node].events {
            if let Event::FlowCounts {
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
fn plan_changes_lose_no_frames() {
    let mut net = net();
    let plans: [&[usize]; 3] = [&[0, 2, 4, 6], &[0, 2, 4], &[2, 6, 0]];
    let mut plans = plans.into_iter().cycle();
    for epoch in 1..=12 {
        install_over(&mut net, epoch, plans.next().expect("the iterator cycles"));
        net.stream(0, (epoch - 1) * 100, 100, PERIOD);
    }
    net.run_for(Duration::from_secs(1));
    for sink in 1..5 {
        assert_eq!(net.numbers(sink), (0..1_200).collect::<Vec<_>>(), "{sink}");
    }
}

#[test]
fn tree_takes_over_from_a_plan_that_delivers_nothing() {
    let mut net = net();
    install_over(&mut net, 1, &[0, 2, 6]);
    net.stream(0, 0, 100, PERIOD);

    net.kill(2);
    net.stream(0, 100, 4_000, PERIOD);
    net.run_for(Duration::from_secs(1));

    assert!(
        net.numbers(3)
            .ends_with(&(3_000..4_100).collect::<Vec<_>>())
    );
    net.assert_no_offence();
}

/// Node 1 has no sink, and a plan serves its only child through node 2.
fn net_with_idle_helper() -> Net {
    let mut net = net_with_sinks(2..5);
    install_over(&mut net, 1, &[2, 6]);
    net.stream(0, 0, 1_000, PERIOD);

    assert!(net.sends[&(0, 1)] < 100, "{:?}", net.sends);
    net
}

#[test]
fn idle_helper_gets_frames_again_for_a_sink() {
    let mut net = net_with_idle_helper();

    net.sink(1, None);
    net.stream(0, 1_000, 500, PERIOD);
    net.run_for(Duration::from_secs(1));

    assert!(
        net.numbers(1)
            .ends_with(&(1_050..1_500).collect::<Vec<_>>())
    );
    net.assert_no_offence();
}

#[test]
fn idle_helper_gets_frames_again_when_the_plan_fails() {
    let mut net = net_with_idle_helper();

    net.kill(2);
    net.stream(0, 1_000, 4_000, PERIOD);
    net.run_for(Duration::from_secs(1));

    assert!(
        net.numbers(3)
            .ends_with(&(4_000..5_000).collect::<Vec<_>>())
    );
}
