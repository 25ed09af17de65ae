//! Work that one thread takes in batches. Waking another thread for each item costs more than it.

use std::sync::Mutex;

use crate::environment::lock;

/// Its users bound it. `None` while no thread takes items.
pub(super) struct Batches<T>(Mutex<Option<Vec<T>>>);

impl<T> Default for Batches<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T> Batches<T> {
    /// Returns whether the caller must start a thread, which calls [`Self::take`] until that ends.
    pub(super) fn push(&self, item: T) -> bool {
        let mut items = lock(&self.0);
        let is_idle = items.is_none();
        items.get_or_insert_default().push(item);
        is_idle
    }

    pub(super) fn take(&self) -> Option<Vec<T>> {
        let mut items = lock(&self.0);
        items.take_if(|items| items.is_empty());
        items.as_mut().map(std::mem::take)
    }
}
