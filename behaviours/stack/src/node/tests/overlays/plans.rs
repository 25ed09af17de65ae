//! Timed flows over lossy links, where a plan lets sinks reach their reliability target.

use super::*;

/// Makes all links lose this fraction of frames and link probes.
fn lose(world: &mut World, loss: f64) {
    let mut rng = world.seed.derive("loss", 0).rng();
    world.net.lose_if(move |_, _, _, message| {
        let may_be_lost = match message {
            TestMessage::Frames(_) => true,
            TestMessage::Control(OverlayEnvelope::Probe(message)) => {
                matches!(message, opus_probe::Message::LinkProbe { .. })
            }
            TestMessage::Control(_) => false,
        };
        may_be_lost && rng.random_bool(loss)
    });
}

/// Sends 200 frames per second.
fn stream(world: &mut World, secs: u64) {
    for _ in 0..secs * 200 {
        let publish = TestCommand::Publish(world.overlay, vec![Bytes::from_static(&[7; 100])]);
        world.net.command(node(world.source), publish);
        world.net.run_for(Duration::from_millis(5));
    }
}

/// The fraction of `sent` that each sink received after the first `events` events.
fn fractions(world: &World, events: usize, sent: usize) -> BTreeMap<NodeId, f64> {
    let mut got: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (_, at, event) in &world.net.events[events..] {
        if matches!(event, NodeEvent::Delivery(_)) {
            *got.entry(*at).or_default() += 1;
        }
    }
    let share = |(at, got)| (at, got as f64 / sent as f64);
    got.into_iter().map(share).collect()
}

fn timed(nodes: u32, seed: u64, reliability: f64) -> World {
    let mut world = World::new(nodes, seed);
    world.reliability = reliability;
    world.deadline_ms = 300;
    world.start(1..nodes);
    world.run(20);
    world
}

fn minimum(fractions: &BTreeMap<NodeId, f64>) -> f64 {
    fractions.values().copied().fold(1.0, f64::min)
}

#[test]
#[ignore = "slow"]
fn sinks_reach_the_target_over_lossy_links() {
    let mut world = timed(7, 11, 0.999);
    lose(&mut world, 0.03);
    let before = world.net.events.len();
    stream(&mut world, 3);
    let by_tree = fractions(&world, before, 600);
    assert!(minimum(&by_tree) < 0.985, "{by_tree:?}");
    stream(&mut world, 12);
    let root = world.peer(0).site();
    let plan = root.plan(world.overlay).expect("a plan");
    assert!(plan.followed, "{plan:?}");
    let before = world.net.events.len();
    stream(&mut world, 20);
    world.run(1);
    let by_plan = fractions(&world, before, 4_000);
    assert_eq!(by_plan.len(), 6);
    assert!(minimum(&by_plan) >= 0.997, "{by_plan:?} {plan:?}");
    let plans = installed_plans(&world, before);
    assert!(plans.len() <= 2, "the links are unchanged: {plans:?}");
}

/// The epochs of the plans that nodes installed after the first `events` events.
fn installed_plans(world: &World, events: usize) -> BTreeSet<u64> {
    let installed = |(_, _, event): &(Time, NodeId, NodeEvent)| match event {
        NodeEvent::Relay(opus_relay::Event::Installed { epoch, .. }) => Some(*epoch),
        _ => None,
    };
    world.net.events[events..]
        .iter()
        .filter_map(installed)
        .collect()
}

#[test]
#[ignore = "slow"]
fn tree_is_kept_until_a_sink_complains() {
    let mut world = timed(6, 12, 0.99);
    stream(&mut world, 10);
    let overlay = world.overlay;
    let plan = |world: &World| world.peer(0).site().plan(overlay);
    assert_eq!(plan(&world), None);
    lose(&mut world, 0.05);
    stream(&mut world, 20);
    assert!(plan(&world).is_some_and(|plan| plan.followed));
    let before = world.net.events.len();
    stream(&mut world, 10);
    world.run(1);
    let fractions = fractions(&world, before, 2_000);
    assert!(minimum(&fractions) >= 0.985, "{fractions:?}");
    // Relay nodes are released when no frames flow.
    world.run(100);
    assert_eq!(plan(&world), None);
    for at in 0..6 {
        let states = world.peer(at).probe();
        assert_eq!(states.link_states(world.net.now()).links.0.len(), 0, "{at}");
    }
}

#[test]
#[ignore = "slow"]
fn single_sink_is_served_through_relay_nodes() {
    let mut world = World::new(7, 13);
    world.reliability = 0.999;
    world.deadline_ms = 300;
    world.start(1..2);
    for mate in 2..7 {
        let up = CellEvent::Up(Contact::bare(node(mate)));
        world.site(0, Command::Cell(up));
    }
    world.run(10);
    lose(&mut world, 0.1);
    stream(&mut world, 15);
    let before = world.net.events.len();
    stream(&mut world, 20);
    world.run(1);
    let fractions = fractions(&world, before, 4_000);
    assert_eq!(fractions.len(), 1, "no other node receives them");
    assert!(minimum(&fractions) >= 0.997, "{fractions:?}");
    let root = world.peer(0).site();
    let plan = root.plan(world.overlay).expect("a plan");
    assert_eq!(plan.carriers, 7);
}

#[test]
fn new_spec_version_changes_the_delivery_class() {
    let mut world = World::new(6, 14);
    (world.reliability, world.deadline_ms) = (0.9, 300);
    world.start(1..5);
    world.run(20);
    stream(&mut world, 2);
    let mut spec = Spec::new("a", AppKind::Multicast, 2).unwrap();
    spec.sla.reliability = 1.0;
    let signed = SignedApp::sign(&spec, "main", &OWNER).unwrap().encode();
    let deploy = Command::Deploy {
        id: 2,
        signed,
        dry_run: false,
    };
    world.site(0, deploy);
    world.run(2);
    world.attach(5, Role::Sink);
    world.run(20);
    lose(&mut world, 0.05);
    let before = world.net.events.len();
    world.publish(500);
    world.run(20);
    let fractions = fractions(&world, before, 500);
    assert_eq!(fractions.len(), 5);
    assert!(
        fractions.values().all(|&share| share >= 1.0),
        "{fractions:?}"
    );
}
