//! One sender's or receiver's access to the meter.

use std::{
    task::{Context, Poll},
    time::Duration,
};

use futures::FutureExt;
use futures_timer::Delay;

use super::{Direction, Meter, Priority, Route, Zone};

/// Paces and counts the bytes of one substream or socket in one direction.
#[derive(Debug)]
pub struct Gate {
    meter: Meter,
    route: Route,
    direction: Direction,
    /// Wakes the task when it should ask again.
    retry: Option<Box<Delay>>,
    /// Whether the next bytes continue a packet: there was no [`Gate::pause`] since the last ones.
    is_continued: bool,
    /// The priority of the last grant.
    priority: Priority,
}

impl Gate {
    pub(super) fn new(meter: Meter, route: Route, direction: Direction) -> Self {
        Self {
            meter,
            route,
            direction,
            retry: None,
            is_continued: false,
            priority: Priority::Control,
        }
    }

    /// Bytes that may pass now at `priority`, at least 1. Reserves nothing.
    pub fn poll_grant(&mut self, cx: &mut Context<'_>, priority: Priority) -> Poll<usize> {
        if self.route.zone == Zone::Loopback {
            return Poll::Ready(usize::MAX);
        }
        self.priority = priority;
        let grant = self.grant(priority);
        self.retry.take_if(|_| grant.is_ok());
        self.poll_wait(cx, grant)
    }

    /// Like [`Gate::poll_grant`], for the rest of frames that have passed the limits. A grant
    /// leaves the timer running, so several writers of one task can share the gate.
    pub fn poll_pace(&mut self, cx: &mut Context<'_>, priority: Priority) -> Poll<usize> {
        let now = self.meter.0.clock.now();
        let grant = self
            .meter
            .budget()
            .grant_line(now, self.route.zone, priority);
        self.poll_wait(cx, grant)
    }

    fn poll_wait(&mut self, cx: &mut Context<'_>, grant: Result<usize, Duration>) -> Poll<usize> {
        let wait = match grant {
            Ok(bytes) => return Poll::Ready(bytes),
            Err(wait) => wait,
        };
        // A running timer stays: a task that is polled often would otherwise never see it fire.
        let is_armed = |retry: &mut Delay, cx: &mut Context<'_>| retry.poll_unpin(cx).is_pending();
        if !self.retry.as_mut().is_some_and(|retry| is_armed(retry, cx))
            && !is_armed(self.retry.insert(Box::new(Delay::new(wait))), cx)
        {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Bytes that may pass now at `priority`; `None` if it has to wait. Arms no timer.
    pub fn try_grant(&mut self, priority: Priority) -> Option<usize> {
        if self.route.zone == Zone::Loopback {
            return Some(usize::MAX);
        }
        self.priority = priority;
        self.grant(priority).ok()
    }

    /// Counts `bytes` of payload that have passed, with their overhead.
    pub fn count(&mut self, bytes: usize) {
        let begins_packet = !std::mem::replace(&mut self.is_continued, true);
        let cost = self.route.cost(self.direction, bytes, begins_packet);
        self.meter
            .charge_as(self.route, cost, self.direction, self.priority);
    }

    /// Counts `bytes` of frames for others, before their substream counts them as committed.
    pub fn count_lent(&self, bytes: usize) {
        let cost = self.route.cost(Direction::Up, bytes, true);
        let now = self.meter.0.clock.now();
        self.meter
            .budget()
            .charge_lent(now, self.route.zone, cost.up);
    }

    /// The route.
    pub const fn route(&self) -> Route {
        self.route
    }

    /// Whether the route crosses the line.
    pub fn is_remote(&self) -> bool {
        self.route.zone == Zone::Remote
    }

    /// Marks the end of a packet: a writer has flushed, or a reader has found no more bytes.
    pub fn pause(&mut self) {
        self.is_continued = false;
    }

    /// The rate at which one sender on this route stays within the download limit, and does not run
    /// into the end of the month's budget. Bytes of payload per second; `None`: any rate.
    pub fn rate_for_sender(&self) -> Option<u32> {
        self.meter.budget().rate_for_sender(self.route.zone)
    }

    fn grant(&self, priority: Priority) -> Result<usize, Duration> {
        let mut budget = self.meter.budget();
        let now = self.meter.0.clock.now();
        budget.grant(now, self.route.zone, self.direction, priority)
    }
}
