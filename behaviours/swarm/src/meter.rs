//! The meter: counts the traffic of a node, and keeps it within the owner's limits.
//!
//! Frames bypass the swarm task, so the tasks of all connections share one [`Meter`]. Each sender
//! and receiver holds a [`Gate`]: it asks the gate how many bytes may pass, and reports how many
//! did. The meter adds the headers and acknowledgements that the transport needs for them.
//!
//! One token bucket per direction enforces the rates. A [`Priority`] is the level down to which a
//! sender may drain the bucket, so work for others waits first and membership traffic last.
//! A profile's default limit exempts the owner's own programs. Another bucket holds work for others
//! to the pace of the line, which the relay computes. Loopback traffic is counted but never
//! limited, and takes no lock.
//!
//! Weaknesses. Headers are estimates, and so are the retransmissions of TCP.
//! A receiver limits its download only by not reading, so a sender can overshoot once by
//! the transport's window.

mod budget;
mod cost;
mod gate;
#[cfg(test)]
mod tests;

use std::{
    future::poll_fn,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use futures::task::AtomicWaker;

use self::{budget::Budget, cost::Cost};
pub use self::{
    budget::{MonthBudget, Priority, RateLimit},
    cost::{Direction, Route, Transport, Zone},
    gate::Gate,
};
use crate::Clock;

/// A shared handle to the node's traffic counters and limits. Cheap to clone. A new meter has no
/// limits.
#[derive(Clone, Debug)]
pub struct Meter(Arc<MeterState>);

#[derive(Debug)]
struct MeterState {
    clock: Clock,
    sent: AtomicU64,
    received: AtomicU64,
    budget: Mutex<Budget>,
    /// The task in [`Meter::month_reaches`].
    month_watcher: AtomicWaker,
}

/// Bytes since the meter was created, including estimated headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// All bytes sent, on loopback too.
    pub sent: u64,
    /// All bytes received, on loopback too.
    pub received: u64,
    /// Bytes sent that counted against the upload limit.
    pub up: u64,
    /// Bytes received that counted against the download limit.
    pub down: u64,
    /// Bytes in both directions that counted against the month.
    pub month: u64,
    /// Number of times that [`Priority::Local`] had to wait for the upload limit.
    pub local_waits: u64,
    /// Number of times that any sender had to wait for a limit.
    pub limit_waits: u64,
    /// Bytes sent across the line, to [`Zone::Remote`]. Without QUIC, which has exact counts.
    pub remote: u64,
}

impl Default for Meter {
    fn default() -> Self {
        Self(Arc::new(MeterState {
            clock: Clock::new(),
            sent: AtomicU64::new(0),
            received: AtomicU64::new(0),
            budget: Mutex::default(),
            month_watcher: AtomicWaker::new(),
        }))
    }
}

impl Meter {
    /// Sets or removes the rate limit of one direction. An unchanged limit keeps its bucket.
    pub fn set_rate(&self, direction: Direction, limit: Option<RateLimit>) {
        self.budget().set_rate(direction, limit);
    }

    /// Sets the rate of the whole remote upload above which work for others waits.
    pub fn set_pace(&self, bytes_per_s: Option<u64>) {
        self.budget().set_pace(self.0.clock.now(), bytes_per_s);
    }

    /// Sets whether other owners' components or stores run here. Default limits then cover all.
    pub fn set_hosting(&self, hosts_others: bool) {
        self.budget().hosts_others = hosts_others;
    }

    /// Sets how far [`Totals::month`] may grow.
    pub fn set_month(&self, month: MonthBudget) {
        self.budget().month = month;
    }

    /// The rate limit of one direction.
    pub fn rate(&self, direction: Direction) -> Option<RateLimit> {
        self.budget().rate(direction)
    }

    /// Whether traffic with `zone` counts towards [`Totals::month`].
    pub fn counts_for_month(&self, zone: Zone) -> bool {
        zone != Zone::Loopback && self.budget().month_applies(zone)
    }

    /// The counters.
    pub fn totals(&self) -> Totals {
        let budget = self.budget();
        Totals {
            sent: self.0.sent.load(Relaxed),
            received: self.0.received.load(Relaxed),
            up: budget.up_bytes,
            down: budget.down_bytes,
            month: budget.month_bytes,
            local_waits: budget.local_waits,
            limit_waits: budget.limit_waits,
            remote: budget.remote_bytes,
        }
    }

    /// Waits until [`Totals::month`] is at least `bytes`. Supports one waiting task.
    pub async fn month_reaches(&self, bytes: u64) {
        poll_fn(|cx| {
            self.0.month_watcher.register(cx.waker());
            let mut budget = self.budget();
            budget.month_alarm = Some(bytes);
            if budget.month_bytes >= bytes {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    /// A gate for the bytes of one substream or socket in one direction.
    pub fn gate(&self, route: Route, direction: Direction) -> Gate {
        Gate::new(self.clone(), route, direction)
    }

    /// Counts a datagram of `bytes` if `priority` has budget for it. Returns whether it has.
    pub fn try_send(&self, route: Route, priority: Priority, bytes: usize) -> bool {
        let allowed = route.zone == Zone::Loopback || {
            let (mut budget, now) = (self.budget(), self.0.clock.now());
            let grant = budget.grant(now, route.zone, Direction::Up, priority);
            grant.is_ok()
        };
        if allowed {
            self.charge(route, route.cost(Direction::Up, bytes, true));
        }
        allowed
    }

    /// Counts a datagram of `bytes` that has arrived.
    pub fn count_received(&self, route: Route, bytes: usize) {
        self.charge(route, route.cost(Direction::Down, bytes, true));
    }

    /// Counts the first packet of a dial, or one repetition of it.
    pub fn count_dial(&self, route: Route) {
        self.charge(route, route.dial());
    }

    /// Counts the handshake of a connection that was established. `probes_mtu`: whether this node
    /// probes the MTU of a path over QUIC.
    pub fn count_handshake(&self, route: Route, probes_mtu: bool) {
        self.charge(route, route.handshake(probes_mtu));
    }

    /// Counts the keep-alive messages that a connection's transport exchanges within `time`.
    pub fn count_idle(&self, route: Route, time: Duration) {
        self.charge(route, Cost::idle(time));
    }

    /// Counts the `lost` bytes among the `sent` ones, which the transport has to repeat.
    pub fn count_lost(&self, route: Route, sent: u64, lost: u64) {
        self.charge_as(
            route,
            Cost::of_loss(sent, lost),
            Direction::Up,
            Priority::Committed,
        );
    }

    fn charge(&self, route: Route, cost: Cost) {
        self.charge_as(route, cost, Direction::Up, Priority::Control);
    }

    fn charge_as(&self, route: Route, cost: Cost, direction: Direction, priority: Priority) {
        self.0.sent.fetch_add(cost.up.into(), Relaxed);
        self.0.received.fetch_add(cost.down.into(), Relaxed);
        if route.zone == Zone::Loopback {
            return;
        }
        let mut budget = self.budget();
        if route.zone == Zone::Remote && route.transport != Transport::Quic {
            budget.remote_bytes += u64::from(cost.up);
        }
        let is_due = budget.charge(|| self.0.clock.now(), route.zone, cost, direction, priority);
        drop(budget);

        if is_due {
            self.0.month_watcher.wake();
        }
    }

    fn budget(&self) -> MutexGuard<'_, Budget> {
        self.0.budget.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
