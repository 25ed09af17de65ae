//! Shares the instances, and thus their memory, among visitors.
//!
//! A slow download keeps its instance. A visitor that waits for one, or for memory, therefore ends
//! requests of another that has far more in progress.

use std::{convert::Infallible, sync::Arc, time::Duration};

use opus_places::{Claimant, Door, HeldPlace, Places};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::sleep,
};

/// The wait after which a visitor displaces others. Quick requests end by themselves before.
const PATIENCE: Duration = Duration::from_secs(2);
/// Time for a displaced request to free its instance and memory.
const DISPLACE_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone)]
pub(super) struct Instances {
    permits: Arc<Semaphore>,
    /// All requests, whether they run or wait.
    requests: Places,
}

/// One visitor's claim to a share.
#[derive(Clone, Default)]
pub(super) struct VisitorShare {
    requests: Places,
    claimant: Option<Claimant>,
}

impl Instances {
    pub(super) fn new(count: u32) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(count as usize)),
            requests: Places::default(),
        }
    }

    pub(super) fn share_of(&self, claimant: Option<Claimant>) -> VisitorShare {
        VisitorShare {
            requests: self.requests.clone(),
            claimant,
        }
    }

    /// Waits for an instance that counts `weight` times.
    pub(super) async fn acquire(&self, share: &VisitorShare, weight: u32) -> OwnedSemaphorePermit {
        share.acquire(&self.permits, weight).await
    }
}

impl VisitorShare {
    /// Counts a request of this visitor.
    pub(super) fn enter(&self) -> HeldPlace {
        self.requests.add(self.claimant())
    }

    /// Waits for `count` permits of a resource that other requests hold.
    pub(super) async fn acquire(
        &self,
        resource: &Arc<Semaphore>,
        count: u32,
    ) -> OwnedSemaphorePermit {
        tokio::select! {
            biased;
            permit = Arc::clone(resource).acquire_many_owned(count) => {
                permit.expect("the semaphore stays open")
            }
            never = self.displace_others() => match never {},
        }
    }

    #[expect(clippy::infinite_loop, reason = "its caller cancels it")]
    async fn displace_others(&self) -> Infallible {
        loop {
            sleep(PATIENCE).await;
            while self.requests.displace_for(self.claimant()) {
                sleep(DISPLACE_INTERVAL).await;
            }
        }
    }

    fn claimant(&self) -> Claimant {
        self.claimant.unwrap_or(Claimant::new(Door::Program, None))
    }
}
