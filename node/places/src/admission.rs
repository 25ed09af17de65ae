//! The admission of clients: places, and a queue for them.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use crate::{Claimant, HeldPlace, Places};

/// Interval at which a waiting client checks whether the limit has been raised.
const RECHECK_INTERVAL: Duration = Duration::from_millis(80);
/// Clients in the queue. Overflow: those of the greediest address are closed.
const WAITING_MAX: usize = 256;

/// The clients of one or more listeners. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Admission(Arc<AdmissionState>);

#[derive(Debug, Default)]
struct AdmissionState {
    places: Places,
    waiting: Places,
    /// When a client last found no free place.
    full_at: Mutex<Option<Instant>>,
    left: Notify,
}

/// The place of one client. It becomes free when dropped.
#[derive(Debug)]
pub struct ClientPermit {
    place: HeldPlace,
    /// Dropped after the place, so that the woken client finds it free.
    _wake: WakeOnDrop,
}

#[derive(Debug)]
struct WakeOnDrop(Arc<AdmissionState>);

impl Admission {
    /// Takes one of `limit` places, from a greedy client if none is free.
    pub fn try_admit(&self, claimant: Claimant, limit: usize) -> Option<ClientPermit> {
        if self.0.places.count() >= limit {
            *self.full_at() = Some(Instant::now());
        }

        Some(ClientPermit {
            place: self.0.places.take(claimant, limit)?,
            _wake: WakeOnDrop(Arc::clone(&self.0)),
        })
    }

    /// Waits for a place.
    pub async fn admit(&self, claimant: Claimant, limit: impl Fn() -> usize) -> ClientPermit {
        loop {
            if let Some(permit) = self.try_admit(claimant, limit()) {
                return permit;
            }
            timeout(RECHECK_INTERVAL, self.0.left.notified()).await.ok();
        }
    }

    /// Lets a client wait outside the listener's backlog, where it would hold up all others.
    pub fn join_queue(&self, claimant: Claimant) -> Option<HeldPlace> {
        self.0.waiting.take(claimant, WAITING_MAX)
    }

    /// The places that are taken.
    pub fn places(&self) -> &Places {
        &self.0.places
    }

    /// Whether a client has recently found no free place, so that idle ones should leave.
    pub fn was_full_within(&self, time: Duration) -> bool {
        self.full_at().is_some_and(|at| at.elapsed() < time)
    }

    fn full_at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.0
            .full_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClientPermit {
    /// Serves the client. Errors: those of `work`, or a client with fewer places has displaced it.
    pub fn during<T>(
        &self,
        work: impl Future<Output = io::Result<T>>,
    ) -> impl Future<Output = io::Result<T>> {
        // Each layer of futures would otherwise hold its own copy of `work`.
        self.place.during(Box::pin(work))
    }

    /// Whether another client has taken the place.
    pub fn is_displaced(&self) -> bool {
        self.place.displaced().is_cancelled()
    }
}

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.left.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiting_client_gets_a_freed_place_at_once() {
        let admission = Admission::default();
        let claimant = Claimant::visitor([192, 0, 2, 1].into());
        let first = admission.try_admit(claimant, 1);
        assert!(!admission.was_full_within(Duration::MAX));

        let started = Instant::now();
        tokio::join!(admission.admit(claimant, || 1), async {
            sleep(Duration::from_secs(1)).await;
            assert!(admission.was_full_within(RECHECK_INTERVAL));
            drop(first);
        });
        assert_eq!(started.elapsed(), Duration::from_secs(1));
    }
}
