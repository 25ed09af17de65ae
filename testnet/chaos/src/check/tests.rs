//! Each promise fails for a history that breaks it, and for no other.

use super::*;
use crate::{history::ConnectionEvent, plan::PlanBounds};

const SENDER: usize = 0;
const RECEIVER: usize = 1;

/// Four nodes, with one stream from [`SENDER`] to [`RECEIVER`], which also has the only client.
fn plan(app: App) -> Plan {
    let bounds = PlanBounds {
        nodes: 4..=4,
        faulty: Duration::ZERO,
        kinds: Vec::new(),
    };
    let stream = StreamPlan {
        app,
        is_complete: app == App::Complete,
        senders: vec![SENDER],
        receivers: vec![RECEIVER],
    };
    Plan {
        streams: vec![stream],
        clients: vec![RECEIVER],
        ..Plan::draw(1, &bounds)
    }
}

/// Builds a history from records such as `7:got=2`: the second, the kind and a number.
fn history(app: App, text: &str) -> Vec<(Time, Observation)> {
    let (node, sender) = (RECEIVER, SENDER);
    let mut history = vec![(Time::ZERO, Observation::Attached { app, node })];
    for entry in text.split_whitespace() {
        let parts: Vec<&str> = entry.split([':', '=']).collect();
        let index: usize = parts[2].parse().unwrap();
        let number = index as u64;
        let id = FrameId {
            app,
            sender,
            number,
        };
        let (frame, version) = (FrameId::parse(id.payload().as_bytes()), number);
        let record = match parts[1] {
            "sent" => Observation::Sent(id),
            "got" => Observation::Received { app, node, frame },
            "gap" => Observation::Gap {
                app,
                node,
                sender: Some(index),
            },
            "version" => Observation::Version { app, node, version },
            "deployed" => Observation::Deployed { app, node, version },
            "request" => Observation::Connection(node, ConnectionEvent::Requested),
            "open" => Observation::Connection(node, ConnectionEvent::Opened(index)),
            "echo" => Observation::Connection(node, ConnectionEvent::Echoed(Some(number))),
            "reset" => Observation::Connection(node, ConnectionEvent::Reset),
            "close" => Observation::Connection(node, ConnectionEvent::Closed),
            "down" => Observation::Down(index),
            "jump" => Observation::Jumped(Duration::from_secs(number)),
            "paused" => Observation::Paused(index),
            _ => Observation::Up(index),
        };
        history.push((Time::from_secs(parts[0].parse().unwrap()), record));
    }
    history
}

fn promises(breaches: &[Breach]) -> String {
    let names: BTreeSet<_> = breaches.iter().map(|breach| breach.promise).collect();
    Vec::from_iter(names).join(" ")
}

#[test]
fn judges_the_bytes_and_the_end_of_a_connection() {
    let cases = [
        ("6:echo=1 7:echo=2", ""),
        ("6:echo=0", "wrong-bytes"),
        ("6:echo=2", "wrong-bytes"),
        ("6:reset=0", "needless-reset"),
        ("6:down=3 7:reset=0", "needless-reset"),
        ("6:paused=2 7:reset=0", "needless-reset"),
        ("6:reset=0 7:down=2", "needless-reset"),
        ("6:down=1 7:reset=0", ""),
        ("6:down=2 7:up=2 9:reset=0 9:request=0 9:echo=0", ""),
        ("6:down=2 7:close=0", "silent-cut"),
    ];
    for (end, expected) in cases {
        let text = format!("1:down=2 2:up=2 5:request=0 5:open=2 5:echo=0 {end}");
        let history = history(App::Timed, &text);
        let breaches = check_safety(&plan(App::Timed), &history, Duration::ZERO);
        assert_eq!(promises(&breaches), expected, "{end}");
    }
}

#[test]
fn connection_without_a_recent_echo_is_stalled() {
    for (last, is_stalled) in [
        ("8:echo=0", false),
        ("2:echo=0", true),
        ("8:request=0", true),
    ] {
        let history = history(App::Timed, &format!("{last} 9:up=0"));
        let breaches = check_recovery(&plan(App::Timed), &history, Time::ZERO);
        assert_eq!(promises(&breaches).contains("stalled"), is_stalled);
    }
}

#[test]
fn judges_each_history_by_the_promise_that_it_breaks() {
    let cases = [
        (App::Complete, "4:got=0 4:got=1 4:got=2", ""),
        (App::Complete, "4:got=3", "corrupt"),
        (App::Complete, "4:got=0 4:got=0", "duplicate"),
        (App::Complete, "4:got=0 5:sent=0 5:got=0", ""),
        (App::Complete, "4:got=1 4:got=0", "reordered"),
        (App::Complete, "4:got=1", "silent-gap"),
        (
            App::Complete,
            "4:got=0 70:gap=3 70:got=2",
            "false-gap silent-gap",
        ),
        (App::Complete, "4:gap=0 5:got=0 70:got=2", "silent-gap"),
        (
            App::Complete,
            "4:got=0 5:gap=0 5:got=1 5:got=2",
            "false-gap",
        ),
        (
            App::Complete,
            "4:got=2 5:down=0 6:up=0 9:gap=0",
            "false-gap silent-gap",
        ),
        (
            App::Complete,
            "4:got=2 5:down=0 6:up=0 7:down=0 8:up=0 9:gap=0",
            "silent-gap",
        ),
        (App::Complete, "4:got=0 70:gap=0 70:got=2", ""),
        (App::Complete, "4:got=0 9:gap=0 9:got=2", "lost-within-keep"),
        (
            App::Complete,
            "4:paused=0 5:up=0 9:gap=0 9:got=2",
            "lost-within-keep",
        ),
        (App::Complete, "4:down=0 5:up=0 9:gap=0 9:got=2", ""),
        (App::Complete, "4:version=2 5:version=1", "spec-regressed"),
        (App::Timed, "4:got=2", ""),
        (App::Timed, "5:got=2", "late"),
        (App::Timed, "3:paused=1 5:up=1 5:got=2", ""),
    ];
    for (app, text, expected) in cases {
        let history = history(app, &format!("1:sent=0 2:sent=1 3:sent=2 {text}"));
        let breaches = check_safety(&plan(app), &history, Duration::ZERO);
        assert_eq!(promises(&breaches), expected, "{text}");
    }
}

#[test]
fn last_frames_arrive_or_are_reported() {
    for (text, expected) in [
        ("3:got=0 3:got=1", ""),
        ("3:got=0 9:gap=0", ""),
        ("3:got=0", "silent-tail"),
        ("3:gap=0 4:got=0", "silent-tail"),
    ] {
        let history = history(App::Complete, &format!("1:sent=0 2:sent=1 {text}"));
        let breaches = check_tails(&plan(App::Complete), &history, Duration::ZERO);
        assert_eq!(promises(&breaches), expected, "{text}");
    }
}

#[test]
fn recovery_needs_every_kind_of_record() {
    let mut healthy = history(App::Timed, "0:down=3 5:sent=0 5:got=0");
    let (now, version) = (Time::from_secs(5), 2);
    for node in 0..3 {
        healthy.push((now, Observation::Count { node, count: 3 }));
        healthy.push((
            now,
            Observation::Request {
                node,
                is_served: true,
            },
        ));
        healthy.extend(App::ALL.map(|app| (now, Observation::Version { app, node, version })));
    }
    let check = |history: &History| promises(&check_recovery(&plan(App::Timed), history, now));
    assert_eq!(check(&healthy), "");
    assert_eq!(check(&healthy[..2]), "count flows served spec-spread");
    for (text, expected) in [
        ("5:deployed=3", "spec-spread"),
        ("5:deployed=3 5:down=1 5:up=1", ""),
        ("5:sent=1 8:sent=2 8:got=2", ""),
        ("5:sent=1 9:sent=2 9:got=2", "flows"),
    ] {
        let later = &history(App::Timed, text)[1..];
        assert_eq!(check(&[&healthy, later].concat()), expected, "{text}");
    }

    let (app, node) = (App::Timed, RECEIVER);
    for (record, expected) in [
        (Observation::Count { node, count: 4 }, "count"),
        (
            Observation::Request {
                node,
                is_served: false,
            },
            "served",
        ),
        (
            Observation::Version {
                app,
                node,
                version: 3,
            },
            "spec-spread",
        ),
        (
            Observation::Sent(FrameId {
                app,
                sender: SENDER,
                number: 1,
            }),
            "flows",
        ),
    ] {
        assert_eq!(check(&[&healthy[..], &[(now, record)]].concat()), expected);
    }
}

#[test]
fn rejects_a_changed_payload() {
    let (app, sender) = (App::Group, 7);
    let payload = FrameId {
        app,
        sender,
        number: 9,
    }
    .payload();
    assert_eq!(
        FrameId::parse(payload.replace(" 9 ", " 8 ").as_bytes()),
        None
    );
    assert_eq!(
        FrameId::parse(&payload.as_bytes()[..payload.len() - 1]),
        None
    );
}

#[test]
fn restored_node_may_go_back_only_after_its_stop() {
    let mut plan = plan(App::Complete);
    plan.schedule.push(crate::Fault {
        number: 1,
        at: Duration::ZERO,
        lasts: Duration::ZERO,
        nodes: vec![RECEIVER],
        what: crate::Disturbance::Restart(crate::Shutdown::Restore),
    });

    for (text, expected) in [
        ("1:version=3 2:version=2", "spec-regressed"),
        ("1:version=3 2:down=1 3:up=1 4:version=2", ""),
        (
            "1:version=3 2:down=1 3:up=1 4:version=2 5:version=1",
            "spec-regressed",
        ),
    ] {
        let breaches = check_safety(&plan, &history(App::Complete, text), Duration::ZERO);
        assert_eq!(promises(&breaches), expected, "{text}");
    }
}

#[test]
fn jump_of_a_clock_ages_only_the_frames_before_it() {
    for (text, expected) in [
        ("1:sent=0 2:jump=55 3:sent=1 4:sent=2", ""),
        ("1:sent=0 2:jump=45 3:sent=1 4:sent=2", "lost-within-keep"),
        ("0:jump=55 1:sent=0 3:sent=1 4:sent=2", "lost-within-keep"),
    ] {
        let history = history(App::Complete, &format!("{text} 9:gap=0 9:got=1 9:got=2"));
        let breaches = check_safety(&plan(App::Complete), &history, Duration::ZERO);
        assert_eq!(promises(&breaches), expected, "{text}");
    }
}
