//! Tests of how members join, are listed, and expire.

use super::*;
use crate::wire::{Edition, MemberRow};

fn listed(net: &Net<Site>, overlay: OverlayId) -> Vec<(NodeId, MemberState)> {
    let members = net.machine(node(0)).members(overlay);
    members
        .into_iter()
        .map(|member| (member.contact.id, member.state))
        .collect()
}

fn relay_commands(net: &Net<Site>, at: u32) -> Vec<opus_relay::Command> {
    events(net, at, |event| match event {
        Event::Relay(command) => Some(command.clone()),
        _ => None,
    })
}

/// Root 0 with child 1, whose child is 2.
fn tree() -> (Net<Site>, OverlayId) {
    let (mut net, overlay) = net_with_app(3);
    attach(&mut net, 0, 1, Role::Source);
    attach(&mut net, 1, 2, Role::Sink);
    attach(&mut net, 2, 3, Role::Sink);
    net.run_for(Duration::from_secs(1));
    chain_edges(&mut net, overlay, 3);
    net.run_for(Duration::from_secs(1));
    (net, overlay)
}

#[test]
fn sink_attaches_immediately_and_joins_once_source_exists() {
    let (mut net, overlay) = net_with_app(2);
    let since = net.now();
    attach(&mut net, 1, 7, Role::Sink);
    net.run_for(Duration::from_secs(3));
    assert_eq!(attached(&net, 1), [7]);
    assert_eq!(state(&net, 1, overlay), AppState::Waiting);
    attach(&mut net, 0, 1, Role::Source);
    net.run_for(Duration::from_secs(1));
    assert_eq!(state(&net, 1, overlay), AppState::Searching);
    assert_eq!(listed(&net, overlay), [(node(1), MemberState::Joining)]);
    let commands = relay_commands(&net, 1);
    assert!(matches!(commands[0], opus_relay::Command::Open { .. }));
    assert!(commands.contains(&opus_relay::Command::Root {
        overlay,
        source: node(0)
    }));
    assert!(commands.contains(&opus_relay::Command::SinkFrom {
        overlay,
        att: 7,
        start: opus_relay::SinkStart {
            since,
            ..opus_relay::SinkStart::default()
        },
    }));
}

#[test]
fn root_and_members_carry_the_overlay_under_one_key() {
    let (net, _) = tree();
    let keys: Vec<[u8; 32]> = (0..3)
        .flat_map(|at| relay_commands(&net, at))
        .filter_map(|command| match command {
            opus_relay::Command::Open { key, .. } => Some(key),
            _ => None,
        })
        .collect();
    assert_eq!(keys.len(), 3);
    assert!(keys.iter().all(|key| *key == keys[0]));
}

#[test]
fn members_at_every_depth_are_listed_as_joined() {
    let (net, overlay) = tree();
    let joined = MemberState::Joined;
    assert_eq!(
        listed(&net, overlay),
        [(node(1), joined), (node(2), joined)]
    );
    let emitted = events(&net, 0, |event| match event {
        Event::Member { member, state, .. } => Some((*member, *state)),
        _ => None,
    });
    assert_eq!(
        emitted.iter().filter(|(_, state)| *state == joined).count(),
        2
    );
}

#[test]
fn edges_reach_relay_and_probe_once() {
    let (net, overlay) = tree();
    assert!(
        relay_commands(&net, 1).contains(&opus_relay::Command::Edges {
            overlay,
            parent: Some(node(0)),
            children: vec![node(2)]
        })
    );
    let watched = events(&net, 1, |event| match event {
        Event::Probe(command) => Some(command.clone()),
        _ => None,
    });
    let watch = opus_probe::Command::Watch;
    assert_eq!(watched, [watch(node(0)), watch(node(2))]);
}

#[test]
fn crashed_member_is_removed_after_hold_time() {
    let (mut net, overlay) = tree();
    net.crash(node(2));
    edges(&mut net, overlay, 1, Some(0), &[]);
    net.run_for(Duration::from_secs(20));
    assert_eq!(listed(&net, overlay).len(), 2);
    net.run_for(Duration::from_secs(17));
    assert_eq!(listed(&net, overlay), [(node(1), MemberState::Joined)]);
}

#[test]
fn member_stays_listed_after_parent_switch() {
    let (mut net, overlay) = tree();
    edges(&mut net, overlay, 1, Some(0), &[]);
    edges(&mut net, overlay, 0, None, &[1, 2]);
    edges(&mut net, overlay, 2, Some(0), &[]);
    net.run_for(Duration::from_secs(200));
    assert_eq!(listed(&net, overlay).len(), 2);
}

#[test]
fn silent_branch_expires() {
    let (mut net, overlay) = tree();
    net.crash(node(1));
    net.crash(node(2));
    net.run_for(Duration::from_secs(130));
    assert_eq!(listed(&net, overlay), []);
}

#[test]
fn last_detach_leaves_overlay_and_notifies_parent() {
    let (mut net, overlay) = tree();
    attach(&mut net, 2, 4, Role::Sink);
    net.command(node(2), Command::Detach { att: 3 });
    net.run_for(Duration::from_secs(1));
    assert_eq!(listed(&net, overlay).len(), 2);
    net.command(node(2), Command::Detach { att: 4 });
    net.run_for(Duration::from_secs(1));
    assert_eq!(listed(&net, overlay), [(node(1), MemberState::Joined)]);
    assert!(
        relay_commands(&net, 1).contains(&opus_relay::Command::ChildLeft {
            overlay,
            child: node(2)
        })
    );
    let left = events(&net, 2, |event| match event {
        Event::Overlay(opus_overlay::Command::Leave { .. }) => Some(()),
        _ => None,
    });
    assert_eq!(left.len(), 1);
    assert!(net.machine(node(2)).measurements.watches().is_empty());
}

#[test]
fn accepts_leave_before_first_report() {
    let (mut net, overlay) = tree();
    edges(&mut net, overlay, 2, Some(0), &[]);
    // The overlay machine's own message arrived first, so the root has already lost the edge.
    edges(&mut net, overlay, 0, None, &[1]);
    net.command(node(2), Command::Detach { att: 3 });
    net.run_for(Duration::from_secs(1));
    let left = opus_relay::Command::ChildLeft {
        overlay,
        child: node(2),
    };
    assert!(relay_commands(&net, 0).contains(&left));
    assert_eq!(listed(&net, overlay), [(node(1), MemberState::Joined)]);
}

#[test]
fn sink_at_root_is_listed_as_member() {
    let (mut net, overlay) = net_with_app(1);
    attach(&mut net, 0, 1, Role::Sink);
    attach(&mut net, 0, 2, Role::Source);
    assert_eq!(listed(&net, overlay), [(node(0), MemberState::Joined)]);
    net.run_for(Duration::from_secs(200));
    assert_eq!(listed(&net, overlay).len(), 1);
    net.command(node(0), Command::Detach { att: 1 });
    assert_eq!(listed(&net, overlay), []);
}

#[test]
fn rejects_forged_join_and_report_from_non_child() {
    let (mut net, overlay) = tree();
    let join = plans::plain_join(77, overlay, Role::Sink, 1);

    plans::receive(&mut net, 0, 2, join);
    assert_eq!(net.penalties.last().unwrap().3, Offence::Forged);
    let gone = MemberRow::new(node(1), Role::Sink, MemberState::Gone, u64::MAX);
    let report = Message::Report {
        overlay,
        senders: Edition::default(),
        rows: vec![gone],
    };
    plans::receive(&mut net, 0, 2, report);
    assert_eq!(listed(&net, overlay).len(), 2);
}

fn attach_source_and_two_sinks(net: &mut Net<Site>) {
    for (at, role) in [(0, Role::Source), (1, Role::Sink), (2, Role::Sink)] {
        attach(net, at, at + 1, role);
        net.run_for(Duration::from_secs(1));
    }
}

#[test]
fn full_root_refuses_join_and_attachment_ends() {
    let mut net = Net::new((0..3).map(|index| {
        let mut config = config();
        config.members_max = 1;
        let seed = Seed::new(u64::from(index));
        let site = Site::new(config, Contact::bare(node(index)), 1, seed);
        (node(index), site)
    }));
    net.connect_all();
    deploy(&mut net, 0, &spec("a", 1));
    attach_source_and_two_sinks(&mut net);
    assert!(ended(&net, 1).is_empty());
    assert_eq!(ended(&net, 2), [3]);
}

#[test]
fn unicast_accepts_one_sink() {
    let mut net = net(3);
    net.connect_all();
    let mut unicast = spec("a", 1);
    unicast.kind = AppKind::Unicast;
    deploy(&mut net, 0, &unicast);
    attach_source_and_two_sinks(&mut net);
    assert_eq!((ended(&net, 1), ended(&net, 2)), (vec![], vec![3]));
}

#[test]
fn relay_learns_where_each_sink_starts() {
    let (mut net, overlay) = net_with_app(2);
    let options = AttachOptions {
        resume: Some((node(9), 42)),
        last: 3,
        since: Duration::from_secs(7),
        ..AttachOptions::default()
    };
    let start = opus_relay::SinkStart {
        since: net.now(),
        earlier: Duration::from_secs(7),
        last: 3,
        resume: vec![(node(9), 42)],
        whole: false,
        confirms: false,
    };
    attach_with(&mut net, 1, 5, Role::Sink, options);
    attach(&mut net, 0, 1, Role::Source);
    net.run_for(Duration::from_secs(1));
    let sink = opus_relay::Command::SinkFrom {
        overlay,
        att: 5,
        start,
    };
    assert!(relay_commands(&net, 1).contains(&sink));
}

#[test]
fn slow_sink_is_detached() {
    let (mut net, overlay) = tree();
    let slow = opus_relay::Event::SlowSink { overlay, att: 3 };
    net.command(node(2), Command::Relay(slow));
    assert_eq!(ended(&net, 2), [3]);
    assert_eq!(state(&net, 2, overlay), AppState::Unattached);
}

#[test]
fn forwards_measurements_between_overlay_and_probe() {
    let (mut net, _) = net_with_app(1);
    let targets = vec![Contact::bare(node(5))];
    let measure = opus_overlay::Event::Measure {
        targets,
        age_max: Duration::from_secs(60),
    };
    net.command(node(0), Command::Overlay(measure));
    let asked = events(&net, 0, |event| match event {
        Event::Probe(opus_probe::Command::Measure { id, targets, .. }) => {
            Some((*id, targets.clone()))
        }
        _ => None,
    });
    assert_eq!(asked[0].1, [node(5)]);
    let busy = opus_probe::Event::Refused {
        id: asked[0].0,
        reason: opus_probe::Refusal::Busy,
    };
    net.command(node(0), Command::Probe(busy));
    net.run_for(Duration::from_secs(2));
    let measured = opus_probe::Event::Measured {
        id: asked[0].0 + 1,
        peer: node(5),
        path: None,
        coordinate: None,
    };
    net.command(node(0), Command::Probe(measured));
    let answers = events(&net, 0, |event| match event {
        Event::Probe(opus_probe::Command::Measure { .. }) => Some("ask"),
        Event::Overlay(opus_overlay::Command::Measured { .. }) => Some("answer"),
        _ => None,
    });
    assert_eq!(answers, ["ask", "ask", "answer"]);
    assert!(net.machine(node(0)).measurements.is_idle());
}
