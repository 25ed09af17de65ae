//! Tests of stalls, clock skew and link faults, including checks that no packet leaks.

use std::time::Duration;

use opus_net::Shape;

use super::*;

#[test]
fn resumed_node_handles_inputs_and_timers_in_wake_order() {
    for wake in [Wake::InputsFirst, Wake::TimersFirst] {
        let mut driver = connected();
        driver.command(1, Script::Alarm(Time::from_millis(1_500)));
        assert!(driver.pause(1, Duration::from_secs(3), wake));
        assert!(
            !driver.pause(1, Duration::from_secs(9), wake),
            "it is stalled"
        );
        send_all(&mut driver, 0, 1, 0..3);
        driver.command(1, Script::Send(0, 7));
        assert!(events_until(&mut driver, 3_099).is_empty());
        assert_eq!(driver.waiting_at(1), 4);
        let late: Vec<Observed> = observed_until(&mut driver, 3_105);
        let mut order: Vec<Observed> = (0..3).map(|number| Observed::Message(0, number)).collect();
        match wake {
            Wake::InputsFirst => order.push(Observed::Alarm),
            Wake::TimersFirst => order.insert(0, Observed::Alarm),
        }
        assert_eq!(late, order, "{wake:?}");
        let answer = [(3_110, 0, Observed::Message(1, 7))];
        assert_eq!(
            events_until(&mut driver, 9_000),
            answer,
            "a command waits too"
        );
        assert!(!driver.is_paused(1) && driver.waiting_at(1) == 0);
    }
}

#[test]
fn full_stall_buffer_drops_and_counts_inputs() {
    let mut driver = connected();
    driver.pause(1, Duration::from_secs(3), Wake::InputsFirst);
    send_all(&mut driver, 0, 1, 0..5_000);
    let events = events_until(&mut driver, 5_000);
    let kept = STALLED_MAX as u64;
    assert_eq!(messages(&events, 1), (0..kept).collect::<Vec<_>>());
    assert_eq!(driver.counts().overflowed, 5_000 - kept);
    assert_eq!(driver.packets.len(), 0);
}

#[test]
fn stall_breaks_connections_only_after_silence_timeout() {
    let mut driver = connected();
    driver.pause(1, Duration::from_secs(5), Wake::InputsFirst);
    assert!(events_until(&mut driver, 30_000).is_empty());
    driver.pause(1, Duration::from_secs(11), Wake::InputsFirst);
    send_all(&mut driver, 0, 1, 0..1);
    let broken = [
        (40_000, 0, Observed::Down(1)),
        (41_000, 1, Observed::Message(0, 0)),
        (41_000, 1, Observed::Down(0)),
    ];
    assert_eq!(events_until(&mut driver, 90_000), broken);
}

#[test]
fn dial_to_stalled_node_completes_late_or_times_out() {
    let mut driver = driver();
    driver.pause(1, Duration::from_secs(4), Wake::InputsFirst);
    driver.command(0, Script::Dial(1));
    let up = [(4_000, 0, Observed::Up(1)), (4_000, 1, Observed::Up(0))];
    assert_eq!(events_until(&mut driver, 9_000), up);
    driver.pause(1, Duration::from_secs(30), Wake::InputsFirst);
    driver.command(2, Script::Dial(1));
    let failed = (19_000, 2, Observed::Failed(1));
    assert!(events_until(&mut driver, 60_000).contains(&failed));
    assert!(!driver.is_connected(1, 2));
}

#[test]
fn crash_drops_inputs_buffered_during_a_stall() {
    let mut driver = connected();
    driver.pause(1, Duration::from_secs(3), Wake::InputsFirst);
    send_all(&mut driver, 0, 1, 0..9);
    driver.command(2, Script::Dial(1));
    events_until(&mut driver, 1_000);
    driver.crash(1, false);
    assert!(driver.restart(1, ScriptedHost::default()));
    let after = [
        (1_000, 2, Observed::Failed(1)),
        (1_010, 0, Observed::Down(1)),
    ];
    assert_eq!(events_until(&mut driver, 9_000), after);
    assert_eq!(driver.packets.len(), 0);
    assert!(!driver.is_paused(1));
}

#[test]
fn skewed_clock_shifts_timers_and_stays_monotonic() {
    let rows = [
        (0, 100_000, 1_100, 1_000),
        (0, -100_000, 900, 1_000),
        (3_600, 0, 3_600_500, 500),
        (3_600, 200, 3_610_002, 10_000),
    ];
    for (ahead, ppm, alarm, at) in rows {
        let mut driver = driver();
        driver.skew(2, Duration::from_secs(ahead), ppm);
        driver.command(2, Script::Alarm(Time::from_millis(alarm)));
        assert_eq!(
            events_until(&mut driver, 20_000),
            [(at, 2, Observed::Alarm)],
            "{ppm}"
        );
        assert!(driver.defects().is_empty());
        assert_eq!(driver.local_time(1), driver.now());
        let before = driver.local_time(2);
        driver.skew(2, Duration::ZERO, -ppm);
        assert!(driver.local_time(2) >= before);
    }
}

#[test]
fn clock_jump_fires_armed_timer_immediately() {
    let mut driver = driver();
    driver.command(2, Script::Alarm(Time::from_secs(8 * 3_600)));
    assert!(events_until(&mut driver, 1_000).is_empty());
    driver.skew(2, Duration::from_secs(8 * 3_600), 0);
    assert_eq!(
        events_until(&mut driver, 1_001),
        [(1_000, 2, Observed::Alarm)]
    );
}

#[test]
fn only_datagrams_are_duplicated_and_reordered() {
    let conditions = Conditions {
        duplicate: 0.2,
        reorder: 0.3,
        ..Conditions::default()
    };
    let arrived = |options| {
        let mut driver = dialled(conditions, options);
        send_all(&mut driver, 0, 1, 0..1_000);
        let events = events_until(&mut driver, 5_000);
        assert_eq!(driver.packets.len(), 0);
        messages(&events, 1)
    };
    let alone = arrived(over_datagrams());
    // Four standard deviations of Binomial(1000, 0.2) are 51.
    assert!((1_149..=1_251).contains(&alone.len()), "{}", alone.len());
    assert!(!alone.is_sorted());
    let streamed = arrived(DriverOptions::default());
    assert_eq!(streamed, (0..1_000).collect::<Vec<_>>());
}

/// Head-of-line blocking delays every frame behind a lost one, so planned redundancy would not help
/// on a stream.
#[test]
fn lost_frame_blocks_later_frames_only_on_streams() {
    let conditions = Conditions::lossy(0.3);
    let arrived = |options| {
        let mut driver = driver_with(conditions, options);
        driver.command(0, Script::Dial(1));
        events_until(&mut driver, 1_000);
        driver.command(0, Script::Frames(1, 1_000));
        let events = events_until(&mut driver, 5_000);
        assert_eq!(driver.packets.len(), 0);
        let frames = events.into_iter().filter_map(|(ms, _, what)| match what {
            Observed::Frame(_, number) => Some((ms - 1_000, number)),
            Observed::Up(_)
            | Observed::Down(_)
            | Observed::Failed(_)
            | Observed::Message(..)
            | Observed::Alarm => None,
        });
        frames.collect::<Vec<_>>()
    };
    let alone = arrived(over_datagrams());
    // Four standard deviations of Binomial(1000, 0.3) are 58.
    assert!((642..=758).contains(&alone.len()), "{}", alone.len());
    assert!(alone.iter().all(|&(ms, _)| ms == 10), "none waits");
    let streamed = arrived(DriverOptions::default());
    let numbers = streamed.iter().map(|&(_, number)| number);
    assert!(numbers.eq(0..1_000), "nothing is lost");
    assert!(streamed.iter().any(|&(ms, _)| ms > 200), "some are late");
}

#[test]
fn a_one_way_cut_loses_datagrams_one_way() {
    let mut driver = dialled(Conditions::default(), over_datagrams());
    let cut = driver.cut_one_way(&[0], &[1]).unwrap();
    send_all(&mut driver, 0, 1, 0..3);
    send_all(&mut driver, 1, 0, 10..13);
    let crossed = events_until(&mut driver, 200);
    assert_eq!(messages(&crossed, 0), [10, 11, 12]);
    assert!(messages(&crossed, 1).is_empty());
    driver.repair(cut);
    send_all(&mut driver, 0, 1, 3..4);
    assert_eq!(messages(&events_until(&mut driver, 300), 1), [3]);
}

#[test]
fn cutting_directed_links_leaves_other_links_open() {
    let mut driver = driver_with(Conditions::default(), over_datagrams());
    for peer in [1, 2] {
        driver.command(0, Script::Dial(peer));
    }
    events_until(&mut driver, 100);
    let cut = driver.cut_ways(&[(0, 1), (2, 0)]).unwrap();
    for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0)] {
        send_all(&mut driver, from, to, 5..6);
    }
    let all = events_until(&mut driver, 200);
    let arrived = [0, 1, 2].map(|node| messages(&all, node).len());
    assert_eq!(arrived, [1, 0, 1], "1 to 0 and 0 to 2");
    assert!(driver.repair(cut));
    send_all(&mut driver, 0, 1, 6..7);
    assert_eq!(messages(&events_until(&mut driver, 300), 1), [6]);
    assert!(driver.cut_ways(&[(0, 3)]).is_err(), "there are three nodes");
}

#[test]
fn hidden_node_can_dial_but_cannot_be_dialled() {
    let mut driver = driver();
    driver.hide(1);
    driver.command(0, Script::Dial(1));
    let failed = [(10_000, 0, Observed::Failed(1))];
    assert_eq!(events_until(&mut driver, 20_000), failed);
    driver.command(1, Script::Dial(0));
    let up = [(20_020, 0, Observed::Up(1)), (20_020, 1, Observed::Up(0))];
    let mut all = events_until(&mut driver, 20_100);
    all.sort_by_key(|events| events.1);
    assert_eq!(all, up);
    send_all(&mut driver, 0, 1, 4..5);
    assert_eq!(messages(&events_until(&mut driver, 20_200), 1), [4]);
}

#[test]
fn tampering_changes_only_messages_of_that_node() {
    let options = DriverOptions {
        encode: true,
        ..DriverOptions::default()
    };
    let mut driver = dialled(Conditions::default(), options);
    driver.tamper(0, |number, _| *number += 100, Seed::new(1).rng());
    send_all(&mut driver, 0, 1, 1..3);
    send_all(&mut driver, 1, 0, 1..2);
    let all = events_until(&mut driver, 200);
    assert_eq!(messages(&all, 1), [101, 102]);
    assert_eq!(messages(&all, 0), [1]);
    assert!(driver.defects().is_empty());
}

#[test]
fn partition_drops_datagrams() {
    let mut driver = dialled(Conditions::default(), over_datagrams());
    let cut = driver.partition(&[1]);
    send_all(&mut driver, 0, 1, 0..3);
    assert!(events_until(&mut driver, 2_000).is_empty());
    driver.repair(cut.unwrap());
    send_all(&mut driver, 0, 1, 3..4);
    assert_eq!(messages(&events_until(&mut driver, 3_000), 1), [3]);
    assert_eq!(driver.packets.len(), 0);
}

#[test]
fn shape_affects_only_the_selected_link() {
    let mut driver = driver_with(Conditions::default(), over_datagrams());
    driver.command(0, Script::Dial(1));
    driver.command(0, Script::Dial(2));
    events_until(&mut driver, 100);
    let shape = Shape {
        conditions: Conditions::lossy(0.5),
        delay: Duration::from_millis(40),
        both_ways: false,
    };
    let shape = driver.shape(&[0], &[1], shape).unwrap();
    for (from, to) in [(0, 1), (1, 0), (0, 2)] {
        send_all(&mut driver, from, to, 0..100);
    }
    let all = events_until(&mut driver, 1_000);
    let lossy = messages(&all, 1).len();
    assert!((30..=70).contains(&lossy), "{lossy} of 100");
    assert_eq!(messages(&all, 0).len(), 100);
    assert_eq!(messages(&all, 2).len(), 100);
    let late = |receiver| all.iter().find(|row| row.1 == receiver).map(|row| row.0);
    assert_eq!(
        [late(0), late(1), late(2)],
        [Some(110), Some(150), Some(110)]
    );
    assert!(driver.unshape(shape));
    send_all(&mut driver, 0, 1, 0..100);
    assert_eq!(messages(&events_until(&mut driver, 2_000), 1).len(), 100);
}

#[test]
fn crash_frees_held_messages() {
    let mut driver = connected();
    driver.partition(&[1]).unwrap();
    send_all(&mut driver, 0, 1, 0..5_000);
    send_all(&mut driver, 1, 0, 0..5);
    assert_eq!(driver.counts().overflowed, 5_000 - 4_096);
    driver.crash(1, true);
    events_until(&mut driver, 30_000);
    driver.repair_all();
    events_until(&mut driver, 60_000);
    assert_eq!(driver.packets.len(), 0);
}

#[test]
fn equal_seeds_give_equal_traces_through_all_faults() {
    let run = |seed| {
        let conditions = Conditions {
            jitter: 0.1,
            duplicate: 0.1,
            reorder: 0.1,
            ..Conditions::lossy(0.1)
        };
        let matrix = Matrix::parse("0 20 20\n20 0 20\n20 20 0").unwrap();
        let network = Network::new(matrix.into(), conditions, Seed::new(seed)).unwrap();
        let mut driver = Driver::new(network, over_datagrams());
        for node in 0..3 {
            driver.start(node, ScriptedHost::default());
        }
        for node in 0..3 {
            driver.command(node, Script::Dial((node + 1) % 3));
        }
        events_until(&mut driver, 100);
        driver.skew(0, Duration::from_secs(1), 150);
        driver.pause(1, Duration::from_millis(700), Wake::TimersFirst);
        driver.cut_one_way(&[2], &[0]).unwrap();
        for number in 0..200 {
            driver.command(0, Script::Send(1, number));
            driver.command(2, Script::Send(1, number));
            driver.run_until(driver.now() + Duration::from_millis(9));
        }
        driver.crash(2, false);
        driver.restart(2, ScriptedHost::default());
        driver.run_until(Time::from_secs(30));
        assert!(driver.network().counts().lost > 10, "the links are used");
        (driver.trace.hash(), driver.trace.events())
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1).0, run(2).0);
}
