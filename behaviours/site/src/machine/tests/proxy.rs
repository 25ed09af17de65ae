//! Tests of joins through a proxy. Node 0 is a root at home, and node 1 the only public node.

use std::{cell::RefCell, rc::Rc};

use opus_core::{Hint, HomeRouter};

use super::*;
use crate::wire::JoinRequest;

fn homes(nodes: u32) -> Net<Site> {
    let mut net = net(nodes);
    for home in (0..nodes).filter(|&index| index != 1) {
        net.connect(node(home), node(1));
        net.command(node(home), Command::Hint(at_home()));
        net.command(node(home), Command::Helpers(vec![Contact::bare(node(1))]));
    }
    net
}

fn town(nodes: u32, root_hint: Hint) -> (Net<Site>, OverlayId) {
    let mut net = homes(nodes);
    net.command(node(0), Command::Hint(root_hint));

    deploy(&mut net, 0, &spec("a", 1));
    attach(&mut net, 0, 1, Role::Source);
    net.run_for(Duration::from_secs(1));
    let overlay = net.machine(node(0)).overlay_of(&app()).unwrap();
    (net, overlay)
}

fn at_home() -> Hint {
    Hint::behind(HomeRouter::KeepsPorts)
}

fn subscribe(net: &mut Net<Site>, home: u32) {
    attach(net, home, 1, Role::Sink);
    net.run_for(Duration::from_millis(500));
}

fn is_admitted(net: &Net<Site>, home: u32, overlay: OverlayId) -> bool {
    let membership = net.machine(node(home)).memberships.get(overlay).unwrap();
    membership.admitted_by().is_some()
}

/// Makes node 1 pass on a join that node 2 has not sent.
fn forge_join(net: &mut Net<Site>, overlay: OverlayId, role: Role) {
    let join = JoinRequest {
        overlay,
        role,
        contact: Contact::bare(node(2)),
        generation: u64::MAX,
        uplink: None,
        stranded: false,
        programs: declared(role),
        permit: None,
    };
    net.receive(node(0), node(1), Message::JoinFor(join));
    net.run_for(Duration::from_millis(500));
}

#[test]
fn homes_join_without_a_connection_to_the_root() {
    let (mut net, overlay) = town(32, at_home());

    for home in 2..32 {
        subscribe(&mut net, home);
        assert!(is_admitted(&net, home, overlay));
    }

    assert_eq!(net.machine(node(0)).members(overlay).len(), 30);
    assert_eq!(net.machine(node(0)).ctx.peers(), [node(1)]);
    let measures_root = |&home: &u32| {
        net.events_at(node(home))
            .any(|event| matches!(event, Event::Probe(opus_probe::Command::Measure { .. })))
    };
    assert_eq!((2..32).filter(measures_root).count(), 12);
}

#[test]
fn root_without_a_router_is_asked_directly() {
    let (mut net, overlay) = town(3, Hint::default());

    subscribe(&mut net, 2);

    assert!(is_admitted(&net, 2, overlay));
    assert!(net.machine(node(0)).ctx.is_connected(node(2)));
}

#[test]
fn refusal_of_the_proxy_leads_to_the_root() {
    let (mut net, overlay) = town(3, at_home());
    let lending = Box::new(crate::Lending {
        carry: crate::Carry::Nothing,
        ..crate::Lending::default()
    });
    net.command(
        node(1),
        Command::Lend {
            lending,
            traffic: crate::Traffic::default(),
        },
    );

    subscribe(&mut net, 2);

    assert!(is_admitted(&net, 2, overlay));
    assert!(net.machine(node(0)).ctx.is_connected(node(2)));
}

#[test]
fn proxy_cannot_invent_a_sender() {
    let (mut net, overlay) = town(3, at_home());

    forge_join(&mut net, overlay, Role::Source);

    assert!(net.machine(node(0)).members(overlay).is_empty());
}

#[test]
fn forged_generation_blocks_no_later_join() {
    let (mut net, overlay) = town(3, at_home());
    forge_join(&mut net, overlay, Role::Sink);

    subscribe(&mut net, 2);

    assert_eq!(
        net.machine(node(0)).members(overlay)[0].contact.hint,
        at_home()
    );
}

#[test]
fn home_forwards_changes_only_to_public_nodes() {
    let (mut net, _) = town(5, at_home());
    net.connect_all();
    net.run_for(Duration::from_secs(1));
    let senders = Rc::new(RefCell::new(Vec::new()));
    let recorded = Rc::clone(&senders);
    net.lose_if(move |_, from, to, message| {
        if to == node(4) && matches!(message, Message::Have { .. }) {
            recorded.borrow_mut().push(from);
        }
        false
    });

    deploy(&mut net, 0, &spec("b", 1));
    net.run_for(Duration::from_secs(1));

    assert_eq!(*senders.borrow(), [node(0), node(1)]);
}

#[test]
fn senders_keep_a_new_root_at_home_while_their_circuits_are_slow() {
    let mut net = homes(6);
    let mut group = spec("a", 1);
    group.kind = AppKind::MultiSender;
    group.sla.reliability = 0.99;
    deploy(&mut net, 0, &group);
    net.run_for(Duration::from_secs(1));
    let overlay = net.machine(node(0)).overlay_of(&app()).unwrap();
    let root = |net: &Net<Site>| {
        net.machine(node(1))
            .ctx
            .directory
            .root(overlay)
            .cloned()
            .unwrap()
    };

    net.dials_connect = false;
    for home in 2..6 {
        attach(&mut net, home, 1, Role::Source);
    }
    net.run_for(Duration::from_millis(500));
    let first = root(&net);
    net.run_for(Duration::from_secs(13));
    assert_eq!(root(&net), first);

    net.crash(first.root.id);
    net.run_for(Duration::from_secs(25));
    assert_ne!(root(&net).root.id, first.root.id);
}

#[test]
fn welcome_from_an_earlier_epoch_does_not_end_the_join() {
    let (mut net, overlay) = town(3, at_home());
    let held = Rc::new(RefCell::new(None));
    let recorded = Rc::clone(&held);
    net.lose_if(move |_, _, to, message| {
        let Message::Welcome(welcome) = message else {
            return false;
        };
        recorded.replace(Some(welcome.clone()));
        to == node(2)
    });
    subscribe(&mut net, 2);
    let welcome = held.take().unwrap();

    let mut overtaken = welcome.clone();
    overtaken.epoch -= 1;
    net.receive(node(2), node(1), Message::Welcome(overtaken));
    assert!(!is_admitted(&net, 2, overlay));

    net.receive(node(2), node(1), Message::Welcome(welcome));
    assert!(is_admitted(&net, 2, overlay));
}
