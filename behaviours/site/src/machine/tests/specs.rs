//! Tests of spec replication and of the admission of attachments.

use serde_bytes::ByteBuf;

use super::*;
use crate::{config, wire::RootAnnouncement};

/// A chain 0 - 1 - 2 - 3.
fn chain() -> Net<Site> {
    let mut net = net(4);
    for index in 0..3 {
        net.connect(node(index), node(index + 1));
    }
    net
}

fn versions(net: &Net<Site>) -> Vec<Option<u64>> {
    let version = |id: NodeId| {
        net.machine(id)
            .app(&app())
            .ok()
            .map(|row| row.app.spec.version)
    };
    net.ids().into_iter().map(version).collect()
}

#[test]
fn spec_and_update_reach_every_node() {
    let mut net = chain();
    deploy(&mut net, 0, &spec("a", 1));
    net.run_for(Duration::from_secs(1));
    assert_eq!(versions(&net), [Some(1); 4]);
    deploy(&mut net, 3, &spec("a", 2));
    net.run_for(Duration::from_secs(1));
    assert_eq!(versions(&net), [Some(2); 4]);
}

#[test]
fn late_node_pulls_all_specs() {
    let mut net = net(2);
    for index in 0..50 {
        deploy(&mut net, 0, &spec(&format!("app{index}"), 1));
    }
    net.connect(node(0), node(1));
    net.run_for(Duration::from_secs(2));
    assert_eq!(net.machine(node(1)).apps().count(), 50);
}

#[test]
fn next_digest_recovers_lost_push() {
    let mut net = chain();
    net.lose_if(|now, _, _, _| now < Time::from_secs(1));
    deploy(&mut net, 0, &spec("a", 1));
    net.run_for(Duration::from_secs(1));
    assert_eq!(versions(&net)[1], None);
    net.run_for(Duration::from_secs(80));
    assert_eq!(versions(&net), [Some(1); 4]);
}

#[test]
fn deploy_replies_by_id_and_dry_run_changes_nothing() {
    let mut net = net(1);
    let command = |signed: Vec<u8>, id, dry_run| Command::Deploy {
        id,
        signed,
        dry_run,
    };
    net.command(node(0), command(signed(&spec("a", 3)), 7, true));
    assert_eq!(net.machine(node(0)).apps().count(), 0);
    net.command(node(0), command(signed(&spec("a", 3)), 8, false));
    net.command(node(0), command(signed(&spec("a", 2)), 9, false));
    net.command(node(0), command(b"garbage".to_vec(), 10, false));
    let answers = events(&net, 0, |event| match event {
        Event::Deployed { id, version, .. } => Some((*id, Some(*version))),
        Event::Refused { id, .. } => Some((*id, None)),
        _ => None,
    });
    assert_eq!(answers, [(7, Some(3)), (8, Some(3)), (9, None), (10, None)]);
    assert_eq!(refusals(&net, 0)[0], Refusal::Version { have: 3 });
}

#[test]
fn refuses_invalid_attachments_with_reason() {
    let (mut net, _) = net_with_app(1);
    let mut service = spec("svc", 1);
    service.kind = AppKind::Service;
    deploy(&mut net, 0, &service);
    let mut attach_to = |att, name: &str, role| {
        let attach = Command::attach(att, name.parse().unwrap(), role, AttachOptions::default());
        net.command(node(0), attach);
    };
    attach_to(1, "nobody", Role::Sink);
    attach_to(2, "svc", Role::Sink);
    attach_to(3, "a", Role::Source);
    attach_to(4, "a", Role::Source);
    attach_to(3, "a", Role::Sink);
    let expected = [
        Refusal::NotFound("nobody".into()),
        Refusal::Role("service"),
        Refusal::Busy(app().to_string()),
        Refusal::Full("attachments"),
    ];
    assert_eq!(refusals(&net, 0), expected);
    assert_eq!(attached(&net, 0), [3]);
}

#[test]
fn shared_name_is_ambiguous_only_where_it_is_not_pinned() {
    let (mut net, _) = net_with_app(1);
    let other = SignedApp::sign(&spec("a", 1), "main", &[1; 32]).unwrap();
    let deploy = Command::Deploy {
        id: 2,
        signed: other.encode(),
        dry_run: false,
    };
    net.command(node(0), deploy);
    let bare = "a".parse().unwrap();
    assert_eq!(net.machine(node(0)).app(&bare).unwrap().app.app, app());
    let forget = crate::DirectoryCommand::Forget("a".into());
    net.command(node(0), Command::Directory(forget));
    let site = net.machine(node(0));
    assert!(matches!(site.app(&bare), Err(Refusal::Ambiguous(names)) if names.len() == 2));
    assert!(site.app(&app()).is_ok());
}

#[test]
fn retiring_ends_every_attachment_and_admits_no_more() {
    let (mut net, overlay) = net_with_source_and_sink(2);
    let mut last = spec("a", 2);
    last.retired = true;
    deploy(&mut net, 1, &last);
    net.run_for(Duration::from_secs(1));
    assert_eq!((ended(&net, 0), ended(&net, 1)), (vec![1], vec![2]));
    assert_eq!(state(&net, 0, overlay), AppState::Retired);
    attach(&mut net, 1, 3, Role::Sink);
    assert_eq!(refusals(&net, 1), [Refusal::Retired(app().to_string())]);
}

#[test]
fn only_root_applies_changed_knob() {
    let (mut net, _) = net_with_app(2);
    attach(&mut net, 0, 1, Role::Source);
    attach(&mut net, 1, 2, Role::Sink);
    let mut tuned = spec("a", 2);
    tuned.sla.knob_milli = Some(2_000);
    deploy(&mut net, 1, &tuned);
    net.run_for(Duration::from_secs(1));
    assert_eq!(knob_changes(&net, 0), [2_000]);
    assert!(knob_changes(&net, 1).is_empty());
}

#[test]
fn knob_change_keeps_attachments() {
    let (mut net, overlay) = net_with_source_and_sink(2);
    let others = |net: &Net<Site>, at| {
        events(net, at, |event| match event {
            Event::Overlay(opus_overlay::Command::SetKnob { .. })
            | Event::Log { .. }
            | Event::Deployed { .. } => None,
            Event::Overlay(_) | Event::Relay(_) | Event::Attached { .. } | Event::Ended { .. } => {
                Some(format!("{event:?}"))
            }
            _ => None,
        })
    };
    let before = (others(&net, 0), others(&net, 1));
    for (version, knob_milli) in [(2, Some(1_100)), (3, Some(2_000)), (4, None)] {
        let mut tuned = spec("a", version);
        tuned.sla.knob_milli = knob_milli;
        deploy(&mut net, 1, &tuned);
        net.run_for(Duration::from_secs(1));
    }
    assert_eq!(
        knob_changes(&net, 0),
        [1_100, 2_000, opus_apps::KNOB_MILLI_DEFAULT]
    );
    assert_eq!((others(&net, 0), others(&net, 1)), before);
    assert_eq!(state(&net, 0, overlay), AppState::Rooted);
}

#[test]
fn new_root_applies_knob_of_current_spec() {
    let (mut net, overlay) = net_with_source_and_sink(2);
    net.crash(node(0));
    let mut tuned = spec("a", 2);
    tuned.sla.knob_milli = Some(1_200);
    deploy(&mut net, 1, &tuned);
    attach(&mut net, 1, 3, Role::Source);
    net.run_for(Duration::from_secs(10));
    assert_eq!(state(&net, 1, overlay), AppState::Rooted);
    assert_eq!(knob_changes(&net, 1), [1_200]);
}

#[test]
fn penalises_forged_spec_and_flood() {
    let (mut net, _) = net_with_app(2);
    let mut forged = signed(&spec("b", 1));
    *forged.last_mut().unwrap() ^= 1;
    let have = |signed: Vec<u8>| Message::Have {
        signed: Some(ByteBuf::from(signed)),
        root: None,
    };
    net.receive(node(0), node(1), have(forged));
    let penalties = |net: &Net<Site>| -> Vec<Offence> {
        net.penalties
            .iter()
            .map(|(_, _, _, offence)| *offence)
            .collect()
    };
    assert_eq!(penalties(&net), [Offence::Forged]);
    for _ in 0..=config::MESSAGES_BURST {
        net.receive(node(0), node(1), have(signed(&spec("a", 1))));
    }
    assert!(penalties(&net).contains(&Offence::Flood));
}

#[test]
fn drops_root_announcement_of_unknown_app() {
    let (mut net, _) = net_with_app(2);
    let note = RootAnnouncement::new(OverlayId(99), Contact::bare(node(1)), 1);
    let message = Message::Have {
        signed: None,
        root: Some(note),
    };
    plans::receive(&mut net, 0, 1, message);
    let directory = &net.machine(node(0)).ctx.directory;
    assert!(directory.root(OverlayId(99)).is_none());
}

fn knob_changes(net: &Net<Site>, at: u32) -> Vec<u32> {
    events(net, at, |event| match event {
        Event::Overlay(opus_overlay::Command::SetKnob { alpha_milli, .. }) => Some(*alpha_milli),
        _ => None,
    })
}

#[test]
fn complete_multi_sender_app_has_spanner_and_one_source() {
    let mut net = net(3);
    net.connect_all();
    let mut talk = spec("a", 1);
    talk.kind = AppKind::MultiSender;
    deploy(&mut net, 0, &talk);
    net.run_for(Duration::from_secs(1));
    attach(&mut net, 0, 1, Role::Source);
    attach(&mut net, 1, 2, Role::Sink);
    net.run_for(Duration::from_secs(1));
    attach(&mut net, 2, 3, Role::Source);
    net.run_for(Duration::from_secs(5));
    for index in 0..2 {
        let kinds = events(&net, index, |event| match event {
            Event::Overlay(opus_overlay::Command::Join { kind, .. }) => Some(*kind),
            _ => None,
        });
        assert_eq!(
            kinds,
            [opus_overlay::OverlayKind::Spanner { k_milli: 2_000 }]
        );
    }
    assert_eq!(refusals(&net, 2), [Refusal::Busy(app().to_string())]);
}

#[test]
fn watches_every_spanner_edge() {
    let (mut net, overlay) = net_with_source(2);
    let mut set_mesh = |mesh: &[u32]| {
        let event = opus_overlay::Event::Edges {
            overlay,
            parent: None,
            children: vec![node(1)],
            path: Vec::new(),
            mesh: mesh.iter().map(|&other| node(other)).collect(),
        };
        net.command(node(0), Command::Overlay(event));
    };
    set_mesh(&[1, 7]);
    set_mesh(&[1]);
    let watches = events(&net, 0, |event| match event {
        Event::Probe(opus_probe::Command::Watch(peer)) => Some((peer.index(), true)),
        Event::Probe(opus_probe::Command::Unwatch(peer)) => Some((peer.index(), false)),
        _ => None,
    });
    assert_eq!(watches, [(1, true), (7, true), (7, false)]);
}
