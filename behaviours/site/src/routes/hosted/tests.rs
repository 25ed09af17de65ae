//! Announcements and choices of two replicas at one node.

use super::*;

const SERVICE: OverlayId = OverlayId(7);

/// Two leased replicas. The first has reported a high load for one second at time 0.
fn two_replicas() -> HostedReplicas {
    let mut hosted = HostedReplicas::default();
    for att in [1, 2] {
        hosted.insert(NewReplica {
            overlay: SERVICE,
            att,
            ports: vec![(Port::from(80), 80)],
            exposure: Exposure::Untested(vec![Port::from(80)]),
            leased: true,
            offer: Offer::default(),
        });
    }
    let report = ReplicaReport {
        period: Duration::from_secs(1),
        served: 20,
        in_time: 20,
        load: Some(0.9),
        at: Time::ZERO,
    };
    assert!(hosted.set_report(SERVICE, 1, report));
    hosted
}

#[test]
fn announces_while_it_has_slots_and_spaces_its_records() {
    let mut hosted = two_replicas();
    // Second and slots; then the announced slots and request rate, and whether a record is due.
    for (secs, slots, expected, has_record) in [
        (0, 0, vec![], false),
        (1, 2, vec![Some((2, Some(20.0)))], true),
        (3, 1, vec![Some((1, None))], false),
        (11, 1, vec![Some((1, None))], true),
        (40, 1, vec![Some((1, None))], false),
        (41, 0, vec![None], false),
        (42, 0, vec![], false),
    ] {
        let now = Time::from_secs(secs);
        let commands = hosted.announce(now, &NodeAddresses::default(), |_| slots, |_| false);
        let announced = commands.iter().map(|command| {
            let Command::Serving { serving, .. } = command else {
                panic!("{command:?}");
            };
            serving.as_ref().map(|it| (it.slots, it.served))
        });
        assert_eq!(announced.collect::<Vec<_>>(), expected, "at {secs} s");
        assert_eq!(hosted.poll_records(now).len(), usize::from(has_record));
    }
}

#[test]
fn client_keeps_its_replica_unless_overloaded_or_down() {
    let mut hosted = two_replicas();
    let target = Target::first_of(SERVICE);
    let client = ClientKey {
        node: opus_core::NodeId::from_index(0),
        ip: [10, 0, 0, 1].into(),
        target,
    };
    // The second, the ports of replica 2 that are down, and the choice.
    for (secs, down, expected) in [
        (0, vec![0], 1),
        (1, vec![], 2),
        (5, vec![], 2),
        (6, vec![0], 1),
        (7, vec![], 1),
    ] {
        hosted.set_down(2, down);
        let choice = hosted.choose_for(Time::from_secs(secs), target, Some(client), &[], |_| 0);
        assert_eq!(choice.unwrap().att, expected, "{secs} s");
    }
}

#[test]
fn chooses_the_least_busy_untried_replica_with_the_port() {
    let mut hosted = two_replicas();
    for (secs, port, tried, expected) in [
        (0, 80, &[][..], Ok((2, false))),
        (1, 80, &[], Ok((2, false))),
        (3, 80, &[], Ok((1, false))),
        (3, 80, &[2], Ok((1, true))),
        (3, 80, &[1, 2], Err(Unreached::Unavailable)),
        (3, 81, &[], Err(Unreached::NoPort)),
    ] {
        let mut target = Target::first_of(SERVICE);
        target.port = Some(port);
        let choice = hosted.choose(Time::from_secs(secs), target, tried, |_| 0);
        assert_eq!(choice.map(|it| (it.att, it.is_last)), expected, "{secs} s");
    }
}

#[test]
fn numbered_port_and_own_port_reach_different_replicas() {
    let mut hosted = HostedReplicas::default();
    for (att, port, requested) in [(1, 5_000, 5_000), (2, 4_711, Target::OWN_PORT), (3, 9, 9)] {
        hosted.insert(NewReplica {
            overlay: SERVICE,
            att,
            ports: vec![(Port::from(port), requested)],
            exposure: Exposure::Untested(Vec::new()),
            leased: false,
            offer: Offer::default(),
        });
    }

    for (port, att) in [(5_000, 1), (Target::OWN_PORT, 2), (4_711, 2), (9, 3)] {
        let choice = hosted.choose(Time::ZERO, Target::tcp(SERVICE, port), &[], |_| 0);
        assert_eq!(choice.map(|one| (one.att, one.is_last)), Ok((att, true)));
    }
    let replicas: Vec<_> = hosted.serving.values().collect();
    assert_eq!(first_ports(&replicas), [5_000, Target::OWN_PORT]);
}
