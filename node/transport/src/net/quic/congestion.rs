//! Passes quinn's acknowledgements and losses to [`opus_congestion::Controller`].

use std::{
    any::Any,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Instant, UNIX_EPOCH},
};

use opus_congestion::{Ack, Controller};
use opus_core::Time;
use quinn::congestion::{self, ControllerFactory};
use quinn_proto::RttEstimator;

/// Ethernet, IPv4 and UDP.
const HEADER_BYTES: u64 = 42;

/// The counter of a connection's acknowledged bytes on the wire, which quinn's statistics lack.
pub(super) fn acked_bytes(connection: &quinn::Connection) -> Arc<AtomicU64> {
    let controller = connection
        .congestion_state()
        .into_any()
        .downcast::<RateController>();

    controller
        .expect("the settings choose this controller")
        .acked_bytes
}

#[derive(Debug)]
pub(super) struct RateControllers {
    /// The zero of an emulated wall clock.
    pub(super) epoch: Option<Instant>,
}

#[derive(Clone, Debug)]
struct RateController {
    controller: Controller,
    acked_bytes: Arc<AtomicU64>,
    created: Instant,
    /// The same moment by the wall clock, so that several nodes on one line drain it together.
    created_at: Time,
}

impl ControllerFactory for RateControllers {
    fn build(self: Arc<Self>, now: Instant, _mtu: u16) -> Box<dyn congestion::Controller> {
        // quinn reads `now` before it starts TLS, which can take long the first time.
        let wall_clock = || {
            let elapsed = UNIX_EPOCH.elapsed().unwrap_or_default();
            elapsed.saturating_sub(now.elapsed())
        };
        let created_at = Time::ZERO + self.epoch.map_or_else(wall_clock, |epoch| now - epoch);

        Box::new(RateController {
            controller: Controller::new(created_at),
            acked_bytes: Arc::default(),
            created: now,
            created_at,
        })
    }
}

impl RateController {
    fn time(&self, instant: Instant) -> Time {
        self.created_at + instant.saturating_duration_since(self.created)
    }
}

impl congestion::Controller for RateController {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, _: bool, _: &RttEstimator) {
        self.acked_bytes.fetch_add(bytes + HEADER_BYTES, Relaxed);

        let sent_at = self.time(sent);
        self.controller
            .on_ack(self.time(now), Ack { sent_at, bytes });
    }

    fn on_congestion_event(&mut self, now: Instant, _: Instant, is_persistent: bool, lost: u64) {
        if is_persistent {
            self.controller.on_outage(self.time(now));
        } else if lost == 0 {
            self.controller.on_mark();
        } else {
            self.controller.on_loss(lost);
        }
    }

    fn on_mtu_update(&mut self, _: u16) {}

    fn window(&self) -> u64 {
        self.controller.window()
    }

    fn clone_box(&self) -> Box<dyn congestion::Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        Controller::FIRST_WINDOW
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
