//! Single events, and arbitrary ones. `tests/lines` runs the controller on modelled lines.

use opus_core::{Seed, seed::test_seed};
use rand::RngExt;

use super::*;

const RTT: Duration = Duration::from_millis(100);

#[test]
fn pause_of_the_program_keeps_the_window() {
    let mut path = Path::after_a_megabyte_per_second();
    let window = path.controller.window();

    for _ in 0..200 {
        path.deliver(100);
        path.controller.on_loss(100);
        assert_eq!(path.controller.window(), window);
    }
}

#[test]
fn outage_leaves_two_packets_until_a_new_one_arrives() {
    let mut path = Path::after_a_megabyte_per_second();
    let window = path.controller.window();

    path.controller.on_outage(path.now);
    assert_eq!(path.controller.window(), 3_000);

    path.deliver(3_000);
    assert_eq!(path.controller.window(), window);
}

#[test]
fn mark_lowers_a_full_window_and_a_single_loss_does_not() {
    let window_after = |signal: fn(&mut Controller)| {
        let mut path = Path::after_a_megabyte_per_second();
        signal(&mut path.controller);
        path.deliver(200_000);
        path.controller.window()
    };

    assert!(window_after(Controller::on_mark) < 200_000);
    assert!(window_after(|controller| controller.on_loss(1_400)) > 400_000);
}

#[test]
fn heavy_loss_lowers_a_window_that_the_program_never_fills() {
    let mut path = Path::after_a_megabyte_per_second();
    path.deliver(2_000_000);

    for _ in 0..30 {
        path.controller.on_loss(50_000);
        path.deliver(50_000);
    }

    assert!(path.controller.window() < 50_000);
}

#[test]
fn thin_flow_yields_to_heavy_loss_only_behind_a_queue() {
    let window_behind = |queue_ms| {
        let mut path = Path::after_a_megabyte_per_second();
        for _ in 0..30 {
            path.controller.on_loss(8_000);
            path.deliver_late(8_000, Duration::from_millis(queue_ms));
        }

        path.controller.window()
    };

    assert!(window_behind(20) < 8_000);
    assert!(window_behind(0) > Controller::FIRST_WINDOW);
}

#[test]
fn stall_does_not_make_a_short_buffer_look_long() {
    let mut path = Path::after_a_megabyte_per_second();
    path.deliver_late(100_000, Duration::from_millis(300));
    for _ in 0..12 {
        path.controller.on_loss(1_400);
        path.deliver_late(120_000, Duration::from_millis(20));
    }

    assert_eq!(
        path.controller.delays.allowance(),
        Duration::from_millis(10)
    );
}

#[test]
fn window_stays_within_bounds_for_any_input() {
    let mut rng = Seed::new(test_seed(1)).rng();
    let mut now = Time::ZERO;
    let mut controller = Controller::new(now);

    for _ in 0..50_000 {
        let [step, rtt, bytes] = [(); 3].map(|()| (1 << rng.random_range(0..40)) - 1_u64);
        now = now + Duration::from_micros(step);
        let sent_at = Time(now.0.saturating_sub(rtt));

        match rng.random_range(0..10) {
            0 => controller.on_outage(now),
            1 => controller.on_mark(),
            2 => controller.on_loss(bytes),
            _ => controller.on_ack(now, Ack { sent_at, bytes }),
        }
        assert!((3_000..=64_000_000).contains(&controller.window()));
    }
}

struct Path {
    controller: Controller,
    now: Time,
}

impl Path {
    fn after_a_megabyte_per_second() -> Self {
        let mut path = Self {
            controller: Controller::new(Time::ZERO),
            now: Time::ZERO,
        };
        path.deliver(100_000);
        path
    }

    /// One round without a queue.
    fn deliver(&mut self, bytes: u64) {
        self.deliver_late(bytes, Duration::ZERO);
    }

    fn deliver_late(&mut self, bytes: u64, queue: Duration) {
        let sent_at = self.now;
        self.now = sent_at + RTT + queue;
        self.controller.on_ack(self.now, Ack { sent_at, bytes });
    }
}
