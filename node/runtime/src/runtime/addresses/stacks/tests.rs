//! The schedule and its verdicts, behind several kinds of router.

use std::ops::Range;

use super::*;

/// The tests of servers that this node has dialled over the given stacks.
fn servers(dialled: &[Stack]) -> Vec<ReachTest> {
    let mut tests = Vec::new();
    for (number, used) in (1..).zip(dialled) {
        let server = PeerId::random();
        tests.extend([false, true].map(|is_udp| ReachTest {
            server,
            stack: Stack { is_udp, ..*used },
            block: IpAddr::from([198, 51, number, 0]),
            is_nearby: false,
            is_stranger: is_udp != used.is_udp,
        }));
    }
    tests
}

/// Returns the verdict of each second.
fn run(
    stacks: &mut Stacks,
    seconds: Range<u64>,
    possible: &[ReachTest],
    admits: impl Fn(ReachTest) -> bool,
) -> Vec<Option<bool>> {
    let verdicts = seconds.map(Time::from_secs).map(|now| {
        if let Some(test) = stacks.next(now, possible) {
            stacks.on_started(now, test);
            assert_eq!(stacks.on_ended(now, test.server), Some(test));
            stacks.record(now, test, admits(test).then(Multiaddr::empty), possible);
        }
        stacks.is_public(now)
    });
    verdicts.collect()
}

#[test]
fn address_dependent_filter_is_never_public() {
    let [tcp, udp, ..] = Stack::ALL;
    for dialled in [&[tcp][..], &[udp, udp], &[tcp, udp, udp]] {
        let verdicts = run(&mut Stacks::default(), 0..3_600, &servers(dialled), |it| {
            !it.is_stranger
        });
        assert!(!verdicts.contains(&Some(true)), "{dialled:?}");
        assert!(!verdicts[10..].contains(&None), "{dialled:?}");
    }
}

#[test]
fn one_open_stack_keeps_the_node_public() {
    for open in Stack::ALL {
        let mut stacks = Stacks::default();
        let verdicts = run(&mut stacks, 0..3_600, &servers(&Stack::ALL), |it| {
            it.stack == open
        });
        assert!(
            verdicts[15..].iter().all(|it| *it == Some(true)),
            "{open:?}"
        );
        assert_eq!(
            stacks.is_public_v4(Time::from_secs(3_600)),
            Some(!open.is_v6)
        );
    }
}

#[test]
fn notices_ports_that_open_and_close() {
    let mut stacks = Stacks::default();
    let possible = servers(&Stack::ALL);
    for (seconds, is_open) in [(0..20, false), (20..110, true), (110..280, false)] {
        let verdicts = run(&mut stacks, seconds, &possible, |_| is_open);
        assert_eq!(verdicts.last(), Some(&Some(is_open)));
    }
}

#[test]
fn dialled_servers_decide_where_no_stranger_exists() {
    let mut possible = servers(&Stack::ALL);
    possible.retain(|it| !it.is_stranger && !it.stack.is_udp);
    assert_eq!(
        run(&mut Stacks::default(), 0..1, &possible, |_| true),
        [Some(true)]
    );
}
