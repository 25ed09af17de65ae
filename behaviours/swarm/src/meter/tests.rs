//! Senders that compete for one meter, in paused time.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::sleep;

use super::*;

const LIMIT: u64 = 1_000_000;

const fn route(zone: Zone) -> Route {
    Route {
        zone,
        transport: Transport::Quic,
        is_ipv6: false,
    }
}

fn limited(direction: Direction, bytes_per_s: u64, is_default: bool) -> Meter {
    let meter = Meter::default();
    let limit = RateLimit {
        bytes_per_s,
        is_default,
    };
    meter.set_rate(direction, Some(limit));
    meter
}

/// Transfers up to `chunk` bytes a millisecond. Returns the counter of its payload.
fn transfer(
    meter: &Meter,
    direction: Direction,
    priority: Priority,
    chunk: usize,
) -> Arc<AtomicU64> {
    let mut gate = meter.gate(route(Zone::Remote), direction);
    let total = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&total);
    tokio::spawn(async move {
        while Arc::strong_count(&counter) > 1 {
            let bytes = poll_fn(|cx| gate.poll_grant(cx, priority)).await.min(chunk);
            gate.count(bytes);
            gate.pause();
            counter.fetch_add(bytes as u64, Relaxed);
            sleep(Duration::from_millis(1)).await;
        }
    });
    total
}

/// The most bytes sent in any 10 s of the next 20 s.
async fn busiest_window(meter: &Meter) -> u64 {
    let mut sent = vec![meter.totals().sent];
    for _ in 0..200 {
        sleep(Duration::from_millis(100)).await;
        sent.push(meter.totals().sent);
    }
    sent.windows(101).map(|w| w[100] - w[0]).max().unwrap()
}

#[tokio::test(start_paused = true)]
async fn no_window_exceeds_the_tolerance_at_any_priority() {
    for limit in [12_500, LIMIT] {
        for priority in [Priority::Others, Priority::Local, Priority::Heartbeat] {
            let meter = limited(Direction::Up, limit, false);
            let senders = [0; 3].map(|_| transfer(&meter, Direction::Up, priority, 60_000));
            let busiest = busiest_window(&meter).await;
            assert!(busiest <= limit * 105 / 10, "{priority:?}: {busiest}");
            let payload: u64 = senders.iter().map(|it| it.load(Relaxed)).sum();
            assert!(payload >= 20 * limit * 7 / 10, "{priority:?}: {payload}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn work_for_others_waits_first() {
    let meter = limited(Direction::Up, LIMIT, false);
    let others = transfer(&meter, Direction::Up, Priority::Others, 60_000);
    let children = transfer(&meter, Direction::Up, Priority::Children, 60_000);
    let local = transfer(&meter, Direction::Up, Priority::Local, 400);
    sleep(Duration::from_secs(10)).await;
    assert!(local.load(Relaxed) >= 400 * 9_900);
    assert!(children.load(Relaxed) > LIMIT);
    assert!(others.load(Relaxed) < LIMIT / 4, "only its first burst");
}

#[tokio::test(start_paused = true)]
async fn senders_of_one_priority_share_evenly() {
    for limit in [LIMIT / 20, LIMIT, 10 * LIMIT] {
        let meter = limited(Direction::Up, limit, false);
        let senders = [0; 4].map(|_| transfer(&meter, Direction::Up, Priority::Children, 60_000));
        sleep(Duration::from_secs(20)).await;
        let shares = senders.map(|it| it.load(Relaxed));
        let (min, max) = (shares.iter().min().unwrap(), shares.iter().max().unwrap());
        assert!(*max < min * 3 / 2, "{limit}: {shares:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledgements_of_a_download_respect_the_upload_limit() {
    let meter = limited(Direction::Up, 20_000, false);
    let received = transfer(&meter, Direction::Down, Priority::Local, 16_000);
    assert!(busiest_window(&meter).await <= 210_000);
    assert!(received.load(Relaxed) > 20 * 20 * 20_000);
}

#[tokio::test(start_paused = true)]
async fn only_a_default_limit_exempts_the_local_network() {
    for exempts_local in [true, false] {
        let meter = limited(Direction::Up, LIMIT, exempts_local);
        let sends_on = |zone| {
            let mut gate = meter.gate(route(zone), Direction::Up);
            gate.count(1 << 20);
            gate.try_grant(Priority::Children).is_some()
        };
        assert!(sends_on(Zone::Loopback));
        assert_eq!(meter.totals().month, 0);
        assert_eq!(sends_on(Zone::Local), exempts_local);
        assert!(!sends_on(Zone::Remote));
    }
}

#[tokio::test(start_paused = true)]
async fn default_limit_covers_own_programs_only_beside_components() {
    let meter = limited(Direction::Up, LIMIT, true);
    let own = transfer(&meter, Direction::Up, Priority::Local, 16_000);
    let lent = transfer(&meter, Direction::Up, Priority::Others, 16_000);
    sleep(Duration::from_secs(10)).await;
    assert!(own.load(Relaxed) > 50 * LIMIT);
    assert!((7 * LIMIT..10 * LIMIT).contains(&lent.load(Relaxed)));
    meter.set_hosting(true);
    assert!(busiest_window(&meter).await <= 10 * LIMIT);
}

#[tokio::test(start_paused = true)]
async fn only_work_for_others_waits_for_the_pace() {
    let meter = Meter::default();
    meter.set_pace(Some(LIMIT));
    let lent = transfer(&meter, Direction::Up, Priority::Children, 16_000);
    assert!((9 * LIMIT..=10 * LIMIT + LIMIT / 10).contains(&busiest_window(&meter).await));
    let own = transfer(&meter, Direction::Up, Priority::Local, 16_000);
    let before = lent.load(Relaxed);
    sleep(Duration::from_secs(1)).await;
    assert!(own.load(Relaxed) > 5 * LIMIT);
    assert!(lent.load(Relaxed) - before < LIMIT / 10);
}

#[tokio::test(start_paused = true)]
async fn month_stops_programs_before_membership() {
    let meter = Meter::default();
    let mut month = MonthBudget {
        recorded: 100_000,
        programs: 990_000,
        membership: 1_000_000,
        exempts_local: false,
    };
    meter.set_month(month);
    let _program = transfer(&meter, Direction::Up, Priority::Local, 60_000);
    meter.month_reaches(90_000).await;
    let used = async || {
        sleep(Duration::from_secs(5)).await;
        meter.totals().month
    };
    assert!((100_000..100_200).contains(&used().await));
    month.recorded = u64::MAX;
    meter.set_month(month);
    assert!((990_000..990_200).contains(&used().await));
    assert!(meter.try_send(route(Zone::Remote), Priority::Control, 50));
    let _membership = transfer(&meter, Direction::Up, Priority::Control, 100);
    assert!((1_000_000..1_000_300).contains(&used().await));
    assert!(!meter.try_send(route(Zone::Remote), Priority::Control, 50));
}

#[tokio::test(start_paused = true)]
async fn removing_the_limit_releases_waiting_senders() {
    let meter = limited(Direction::Up, 10_000, false);
    let sent = transfer(&meter, Direction::Up, Priority::Others, 60_000);
    sleep(Duration::from_secs(1)).await;
    meter.set_rate(Direction::Up, None);
    sleep(Duration::from_secs(1)).await;
    assert!(sent.load(Relaxed) > 50_000_000);
}

#[test]
fn announces_lower_of_download_limit_and_monthly_rate() {
    let rate = |meter: &Meter, zone| meter.gate(route(zone), Direction::Down).rate_for_sender();
    assert_eq!(rate(&Meter::default(), Zone::Remote), None);
    let meter = limited(Direction::Down, LIMIT, true);
    assert_eq!(rate(&meter, Zone::Remote), None);
    meter.set_hosting(true);
    assert_eq!(rate(&meter, Zone::Remote), Some(800_000));
    assert_eq!(rate(&meter, Zone::Local), None);
    meter.set_month(MonthBudget {
        programs: 2_000_000,
        ..MonthBudget::default()
    });
    assert_eq!(rate(&meter, Zone::Remote), Some(1 << 19));
}

#[tokio::test(start_paused = true)]
async fn control_messages_at_the_limit_do_not_stall_a_download() {
    let meter = limited(Direction::Up, 20_000, false);
    let control = transfer(&meter, Direction::Up, Priority::Control, 1_000);
    let received = transfer(&meter, Direction::Down, Priority::Local, 16_000);
    assert!(busiest_window(&meter).await <= 215_000);
    assert!(received.load(Relaxed) > 20 * 200_000, "ten times the limit");
    assert!(control.load(Relaxed) > 20 * 20_000 / 3);
}
