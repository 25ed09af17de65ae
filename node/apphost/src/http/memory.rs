//! Keeps the memory that concurrent instances allocate within one slot.
//!
//! Small allocations share a pool. An instance that needs more takes its bytes from the reserve.
//! Only the instance that has the *turn* may do so, because several that each hold a part would
//! wait for each other. It passes the turn on when it has responded and stopped growing.
//!
//! Initial memory is not counted, since it is shared until written. The node's limit on the process
//! covers a guest that rewrites all of it.

use std::{convert::Infallible, sync::Arc, time::Duration};

use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::timeout,
};
use wasmtime::{ResourceLimiterAsync, Result, bail};

use super::instances::VisitorShare;

/// Maximum size of a memory, including its initial size, bytes.
pub(super) const SIZE_MAX: usize = 128 << 20;

const RESERVE_BYTES: usize = 64 << 20;
const POOL_BYTES: usize = 16 << 20;
/// Time without growth after which an instance passes the turn on.
const TURN_TIME: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub(super) struct MemoryPools {
    pool: Arc<Semaphore>,
    reserve: Arc<Semaphore>,
    turn: Arc<Semaphore>,
}

impl Default for MemoryPools {
    fn default() -> Self {
        Self {
            pool: Arc::new(Semaphore::new(POOL_BYTES)),
            reserve: Arc::new(Semaphore::new(RESERVE_BYTES)),
            turn: Arc::new(Semaphore::new(1)),
        }
    }
}

impl MemoryPools {
    pub(super) fn account(&self, share: VisitorShare) -> MemoryAccount {
        MemoryAccount {
            pools: self.clone(),
            grown_bytes: 0,
            pooled: Vec::new(),
            reserved: Vec::new(),
            turn: GrowthTurn::default(),
            share,
        }
    }
}

/// The allocations of one instance.
#[derive(Default)]
pub(super) struct MemoryAccount {
    pools: MemoryPools,
    grown_bytes: usize,
    pooled: Vec<OwnedSemaphorePermit>,
    reserved: Vec<OwnedSemaphorePermit>,
    turn: GrowthTurn,
    share: VisitorShare,
}

/// The turn, while an instance has it between two allocations.
#[derive(Clone, Default)]
pub(super) struct GrowthTurn(watch::Sender<Option<OwnedSemaphorePermit>>);

impl GrowthTurn {
    #[expect(clippy::infinite_loop, reason = "its caller cancels it")]
    pub(super) async fn pass_on_when_unused(self) -> Infallible {
        let mut uses = self.0.subscribe();
        loop {
            drop(uses.wait_for(Option::is_some).await);
            if timeout(TURN_TIME, uses.changed()).await.is_err() {
                self.0.send_replace(None);
            }
        }
    }
}

impl MemoryAccount {
    pub(super) fn turn(&self) -> GrowthTurn {
        self.turn.clone()
    }

    async fn grow_in_reserve(&mut self, added_bytes: usize) -> Result<()> {
        let turn = match self.turn.0.send_replace(None) {
            Some(turn) => turn,
            None => self.share.acquire(&self.pools.turn, 1).await,
        };

        // Its earlier allocations leave the pool to small instances.
        let bytes = if self.reserved.is_empty() {
            self.grown_bytes
        } else {
            added_bytes
        };
        self.reserved.push(
            self.share
                .acquire(&self.pools.reserve, u32::try_from(bytes)?)
                .await,
        );
        self.pooled.clear();

        self.turn.0.send_replace(Some(turn));
        Ok(())
    }
}

#[async_trait::async_trait]
impl ResourceLimiterAsync for MemoryAccount {
    async fn memory_growing(&mut self, from: usize, to: usize, _: Option<usize>) -> Result<bool> {
        if from == 0 || to <= from {
            return Ok(true);
        }
        self.grown_bytes = self.grown_bytes.saturating_add(to - from);
        if self.grown_bytes > RESERVE_BYTES {
            bail!(
                "it allocated more than {} MiB of memory",
                RESERVE_BYTES >> 20
            );
        }

        let pool = Arc::clone(&self.pools.pool);
        if self.reserved.is_empty()
            && self.grown_bytes <= POOL_BYTES / 4
            && let Ok(permit) = pool.try_acquire_many_owned(u32::try_from(to - from)?)
        {
            self.pooled.push(permit);
        } else {
            self.grow_in_reserve(to - from).await?;
        }
        Ok(true)
    }

    /// The engine limits tables.
    async fn table_growing(&mut self, _: usize, _: usize, _: Option<usize>) -> Result<bool> {
        Ok(true)
    }
}
