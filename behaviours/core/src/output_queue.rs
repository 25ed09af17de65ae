//! A queue for the outputs of one input.

use std::collections::VecDeque;

/// A first-in, first-out queue that stores one item without an allocation.
///
/// Most inputs cause one output at most. The capacity of a burst is released as soon as the queue
/// is found empty. It needs no limit, because the driver drains it after each input.
#[derive(Clone, Debug)]
pub struct OutputQueue<T> {
    /// The oldest item, if it was added to an empty queue.
    first: Option<T>,
    rest: VecDeque<T>,
}

impl<T> Default for OutputQueue<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> OutputQueue<T> {
    /// An empty queue.
    pub const fn new() -> Self {
        Self {
            first: None,
            rest: VecDeque::new(),
        }
    }

    /// Appends an item.
    pub fn push_back(&mut self, item: T) {
        if self.is_empty() {
            self.first = Some(item);
        } else {
            self.rest.push_back(item);
        }
    }

    /// Removes and returns the oldest item.
    pub fn pop_front(&mut self) -> Option<T> {
        let item = self.first.take().or_else(|| self.rest.pop_front());
        if item.is_none() && self.rest.capacity() > 0 {
            self.rest = VecDeque::new();
        }
        item
    }

    /// Number of items.
    pub fn len(&self) -> usize {
        usize::from(self.first.is_some()) + self.rest.len()
    }

    /// Whether there are no items.
    pub fn is_empty(&self) -> bool {
        self.first.is_none() && self.rest.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_deque(steps in proptest::collection::vec(any::<Option<u8>>(), 0..100)) {
            let (mut queue, mut deque) = (OutputQueue::new(), VecDeque::new());
            for step in steps {
                if let Some(item) = step {
                    queue.push_back(item);
                    deque.push_back(item);
                } else {
                    prop_assert_eq!(queue.pop_front(), deque.pop_front());
                }
                prop_assert_eq!(queue.len(), deque.len());
            }
            while queue.pop_front().is_some() {}
            prop_assert_eq!(queue.rest.capacity(), 0);
        }
    }
}
