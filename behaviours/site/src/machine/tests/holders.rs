//! Tests of the holders of static sites.

use std::{cell::Cell, collections::BTreeMap, rc::Rc};

use opus_apps::{Component, Content, ContentKind, PeerName, Release, overlay_of};

use super::{
    routes::{replicas, serve, subscribe},
    *,
};

/// Stands in for `fetch`: takes each holder's entry to the root that it knows.
#[derive(Default)]
struct Reports {
    entries: BTreeMap<(OverlayId, NodeId), Option<Vec<u8>>>,
    /// A node that exchanges no reports.
    silent: Option<NodeId>,
}

impl Reports {
    fn run(&mut self, net: &mut Net<Site>, seconds: u32) {
        for _ in 0..seconds {
            self.exchange(net);
            net.run_for(Duration::from_secs(1));
        }
        self.exchange(net);
    }

    fn exchange(&mut self, net: &mut Net<Site>) {
        for (_, holder, event) in std::mem::take(&mut net.events) {
            if let Event::Entry { overlay, entry, .. } = event {
                self.entries.insert((overlay, holder), entry);
            }
        }

        let mut tables = BTreeMap::<_, Vec<_>>::new();
        for (&(overlay, holder), entry) in &self.entries {
            let row = net
                .machine(holder)
                .apps()
                .find(|row| row.app.overlay == overlay);
            let Some(root) = row.unwrap().root.map(|root| root.id) else {
                continue;
            };
            let table = tables.entry((overlay, root)).or_default();
            if self.silent == Some(root) && holder != root {
                net.command(holder, Command::Unanswered { overlay, root });
            } else if self.silent != Some(holder) && holder != root {
                table.extend(entry.clone().map(|entry| (holder, entry)));
            }
        }
        for ((overlay, root), entries) in tables {
            net.command(root, Command::Entries { overlay, entries });
        }
    }
}

/// Four nodes, of which the first three hold `count` sites. Node 0 is their root.
fn with_sites(count: u32) -> (Net<Site>, Reports, Vec<OverlayId>) {
    let mut net = net(4);
    net.connect_all();
    let release = Release {
        kind: ContentKind::Site,
        manifest: [1; 32],
        files: 1,
        bytes: 1,
    };

    let mut overlays = Vec::new();
    for att in 1..=count {
        let app = if att == 1 {
            app()
        } else {
            AppRef::new(&format!("s{att}"), owner_of(&OWNER))
        };
        let mut spec = Spec::new(&app.name, AppKind::Service, 1).unwrap();
        spec.components = vec![Component::Native(release.manifest)];
        spec.content = Some(Box::new(Content::new(release, 2, PeerName(node(0)))));
        deploy(&mut net, 0, &spec);

        let overlay = overlay_of(&app.name, &owner_of(&OWNER));
        for at in 0..3 {
            let options = AttachOptions {
                holder: true,
                ..AttachOptions::default()
            };
            net.command(
                node(at),
                Command::attach(att, app.clone(), Role::Peer, options),
            );
            serve(&mut net, overlay, at, 0.0, 0.0);
            net.run_for(Duration::from_millis(100));
        }
        overlays.push(overlay);
    }
    let mut reports = Reports::default();
    reports.run(&mut net, 5);
    (net, reports, overlays)
}

fn assert_listed(
    net: &mut Net<Site>,
    reports: &mut Reports,
    overlays: &[OverlayId],
    expected: &[u32],
) {
    for &overlay in overlays {
        reports.exchange(net);
        subscribe(net, overlay, 3, 0.0);
        net.run_for(Duration::from_millis(200));

        assert!(
            replicas(net, 3)
                .into_iter()
                .eq(expected.iter().copied().map(node))
        );
        net.command(node(3), Command::Unsubscribe(overlay));
    }
    assert!(net.penalties.is_empty());
}

#[test]
fn idle_sites_need_no_messages_and_stay_listed() {
    let (mut net, mut reports, overlays) = with_sites(100);
    let sent = Rc::new(Cell::new(0));
    let count = Rc::clone(&sent);
    net.lose_if(move |_, _, _, _| {
        count.set(count.get() + 1);
        false
    });

    reports.run(&mut net, 120);

    // Each node sends a digest once a minute.
    assert!(sent.get() <= 12, "{sent:?}");
    assert_listed(&mut net, &mut reports, &overlays, &[0, 1, 2]);
}

#[test]
fn holders_replace_a_silent_root() {
    let (mut net, mut reports, overlays) = with_sites(70);
    net.lose_if(|_, from, to, _| from == node(0) || to == node(0));
    reports.silent = Some(node(0));
    reports.run(&mut net, 15);
    assert_listed(&mut net, &mut reports, &overlays, &[1, 2]);
}

#[test]
fn root_that_answers_stays_despite_unanswered_reports() {
    let (mut net, mut reports, overlays) = with_sites(1);
    reports.silent = Some(node(0));
    reports.run(&mut net, 20);
    assert_eq!(
        [0, 1, 2].map(|at| state(&net, at, overlays[0])),
        [AppState::Rooted, AppState::Joined, AppState::Joined]
    );
}

#[test]
fn holders_replace_a_crashed_root_within_three_seconds() {
    let (mut net, _, overlays) = with_sites(1);
    net.crash(node(0));
    net.run_for(Duration::from_secs(3));
    let states = [1, 2].map(|at| state(&net, at, overlays[0]));
    assert!(
        states.contains(&AppState::Rooted) && states.contains(&AppState::Joined),
        "{states:?}"
    );
}

#[test]
fn root_lists_no_forged_or_malformed_entry() {
    let (mut net, mut reports, overlays) = with_sites(1);
    let of = |at| (overlays[0], node(at));
    let copied = reports.entries[&of(1)].clone();
    reports
        .entries
        .extend([(of(3), copied), (of(2), Some(vec![0xff]))]);
    assert_listed(&mut net, &mut reports, &overlays, &[0, 1]);
}

#[test]
fn silent_holder_is_dropped_and_returns() {
    let (mut net, mut reports, overlays) = with_sites(5);
    let end = net.now() + Duration::from_secs(20);
    net.lose_if(move |now, from, _, _| from == node(2) && now < end);
    reports.silent = Some(node(2));

    reports.run(&mut net, 16);
    assert_listed(&mut net, &mut reports, &overlays, &[0, 1]);
    net.disconnect(node(2), node(0));
    reports.run(&mut net, 5);
    net.connect_all();
    reports.silent = None;
    reports.run(&mut net, 10);
    assert_listed(&mut net, &mut reports, &overlays, &[0, 1, 2]);
}

#[test]
fn root_stays_for_other_holders_and_then_withdraws() {
    let (mut net, mut reports, overlays) = with_sites(1);
    for (at, expected) in [
        (0, AppState::Draining),
        (1, AppState::Draining),
        (2, AppState::Unattached),
    ] {
        net.command(node(at), Command::Detach { att: 1 });
        reports.run(&mut net, 15);
        assert_eq!(state(&net, 0, overlays[0]), expected);
    }
    assert!(net.machine(node(3)).app(&app()).unwrap().root.is_none());
}

#[test]
fn only_the_root_enters_the_tree_for_a_member() {
    let (mut net, mut reports, overlays) = with_sites(1);
    // Only node 3 knows that the site has become a component.
    let mut spec = net.machine(node(3)).spec(overlays[0]).unwrap().clone();
    spec.version += 1;
    spec.content.as_mut().unwrap().current.kind = ContentKind::Wasm;
    net.lose_if(|_, _, _, message| {
        matches!(
            message,
            Message::Digest { .. } | Message::Pull { .. } | Message::Have { .. }
        )
    });
    deploy(&mut net, 3, &spec);
    let options = AttachOptions {
        holder: true,
        ..AttachOptions::default()
    };
    attach_with(&mut net, 3, 9, Role::Peer, options);
    serve(&mut net, overlays[0], 3, 0.0, 0.0);
    reports.run(&mut net, 20);

    let has_tree = |at| net.machine(node(at)).edges(overlays[0]).is_some();
    assert_eq!([0, 1, 2, 3].map(has_tree), [true, false, false, true]);
    assert_listed(&mut net, &mut reports, &overlays, &[0, 1, 2, 3]);
}
