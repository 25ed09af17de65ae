//! Tests of a helper's decisions, with the test in the role of the other machines.

use super::*;
use crate::help::{self, HelpRequest, Refusal};

/// Node 1 asks node 2 for help with an overlay that node 0 roots.
fn ask(net: &mut Net<Site>, overlay: OverlayId) {
    ask_from(net, overlay, 1, true);
}

fn ask_from(net: &mut Net<Site>, overlay: OverlayId, from: u32, is_dialable: bool) {
    let call = HelpRequest {
        is_dialable,
        overlay,
        root: Contact::bare(node(0)),
        epoch: 1,
        key: [1; 32].into(),
        members: Vec::new(),
    };
    let asked = help::Event::Asked {
        from: node(from),
        call: Box::new(call),
        overlays_max: 1,
    };
    net.command(node(2), Command::Help(asked));
}

/// Returns the replies of node 2.
fn answers(net: &Net<Site>) -> Vec<Option<Refusal>> {
    events(net, 2, |event| match event {
        Event::Help(help::Command::Answer { refusal, .. }) => Some(*refusal),
        _ => None,
    })
}

#[test]
fn helper_answers_once_attached_and_refuses_beyond_its_limit() {
    let (mut net, overlay) = net_with_app(3);
    deploy(&mut net, 0, &spec("b", 1));
    attach(&mut net, 0, 1, Role::Source);
    let other = AppRef::new("b", owner_of(&OWNER));
    let attach = Command::attach(2, other, Role::Source, AttachOptions::default());
    net.command(node(0), attach);
    net.run_for(Duration::from_secs(1));
    ask(&mut net, overlay);
    assert_eq!(answers(&net), []);
    edges(&mut net, overlay, 2, Some(0), &[]);
    assert_eq!(answers(&net), [None]);
    ask(&mut net, opus_apps::overlay_of("b", &owner_of(&OWNER)));
    assert_eq!(answers(&net), [None, Some(Refusal::Busy)]);
    assert!(net.machine(node(0)).members(overlay).is_empty());
}

#[test]
fn helper_without_parent_refuses_after_20_seconds() {
    let (mut net, overlay) = net_with_source(3);
    ask(&mut net, overlay);
    net.run_for(Duration::from_secs(19));
    assert_eq!(answers(&net), []);
    net.run_for(Duration::from_secs(7));
    assert_eq!(answers(&net), [Some(Refusal::NoWay)]);
}

#[test]
fn local_program_turns_a_helper_into_a_member() {
    let (mut net, overlay) = net_with_source(3);
    ask(&mut net, overlay);
    assert_eq!(net.machine(node(2)).state(overlay), AppState::Unattached);
    attach(&mut net, 2, 1, Role::Sink);
    net.run_for(Duration::from_secs(1));
    let members = net.machine(node(0)).members(overlay);
    assert_eq!(members.len(), 1);
    assert_eq!(members[0].contact.id, node(2));
}

#[test]
fn helper_takes_only_homes_beyond_its_slots() {
    for (is_dialable, accepted) in [(true, 12), (false, 240)] {
        let (mut net, overlay) = net_with_source(3);
        ask_from(&mut net, overlay, 0, true);
        edges(&mut net, overlay, 2, Some(0), &[]);

        for member in 10..310 {
            ask_from(&mut net, overlay, member, is_dialable);
        }

        let replies = answers(&net);
        assert_eq!(
            replies[1..]
                .iter()
                .filter(|refusal| refusal.is_none())
                .count(),
            accepted
        );
        assert_eq!(net.machine(node(2)).turned_away().is_none(), is_dialable);
    }
}
