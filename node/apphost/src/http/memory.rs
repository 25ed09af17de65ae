//! Keeps the memory that concurrent instances allocate within one slot.
//!
//! Small allocations share a pool. An instance that needs more waits for the reserve, which serves
//! one instance at a time. Its holder never waits for memory, so waiting cannot deadlock.
//!
//! Initial memory is not counted, since it is shared until written. The node's limit on the process
//! covers a guest that rewrites all of it.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use wasmtime::{ResourceLimiterAsync, Result, bail};

/// Maximum size of a memory, including its initial size, bytes.
pub(super) const SIZE_MAX: usize = 128 << 20;

const RESERVE_BYTES: usize = 64 << 20;
const POOL_BYTES: usize = 16 << 20;

#[derive(Clone)]
pub(super) struct MemoryPools {
    pool: Arc<Semaphore>,
    reserve: Arc<Semaphore>,
}

impl Default for MemoryPools {
    fn default() -> Self {
        Self {
            pool: Arc::new(Semaphore::new(POOL_BYTES)),
            reserve: Arc::new(Semaphore::new(1)),
        }
    }
}

impl MemoryPools {
    pub(super) fn account(&self) -> MemoryAccount {
        MemoryAccount {
            pools: self.clone(),
            grown_bytes: 0,
            pooled: Vec::new(),
            reserve: None,
        }
    }
}

/// The allocations of one instance.
#[derive(Default)]
pub(super) struct MemoryAccount {
    pools: MemoryPools,
    grown_bytes: usize,
    pooled: Vec<OwnedSemaphorePermit>,
    reserve: Option<OwnedSemaphorePermit>,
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
        if self.reserve.is_some() {
            return Ok(true);
        }
        let pool = Arc::clone(&self.pools.pool);
        if self.grown_bytes <= POOL_BYTES / 4
            && let Ok(permit) = pool.try_acquire_many_owned(u32::try_from(to - from)?)
        {
            self.pooled.push(permit);
        } else {
            self.reserve = Some(Arc::clone(&self.pools.reserve).acquire_owned().await?);
            self.pooled.clear();
        }
        Ok(true)
    }

    /// The engine limits tables.
    async fn table_growing(&mut self, _: usize, _: usize, _: Option<usize>) -> Result<bool> {
        Ok(true)
    }
}
