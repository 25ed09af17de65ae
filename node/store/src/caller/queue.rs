//! The bound on calls that wait for a store.

use std::sync::Mutex;

use opus_ipc::message::{Code, Fault};

use crate::environment::lock;

/// Calls and their bytes. Overflow: the new call is refused as busy.
const CALLS_MAX: usize = 1_024;
const BYTES_MAX: usize = 8 << 20;

#[derive(Debug, Default)]
pub(crate) struct CallQueue(Mutex<Load>);

#[derive(Debug, Default)]
struct Load {
    calls: usize,
    bytes: usize,
}

/// One waiting call.
#[derive(Debug)]
pub(crate) struct Place<'a> {
    queue: &'a CallQueue,
    bytes: usize,
}

impl CallQueue {
    /// Errors: `busy`.
    pub(crate) fn enter(&self, bytes: usize) -> Result<Place<'_>, Fault> {
        let mut load = lock(&self.0);
        if load.calls == CALLS_MAX || load.bytes + bytes > BYTES_MAX {
            let message = format!("{CALLS_MAX} calls or 8 MiB wait for the store; try again");
            return Err(Fault::new(Code::Busy, message).retry_ms(100));
        }

        load.calls += 1;
        load.bytes += bytes;
        Ok(Place { queue: self, bytes })
    }

    /// The size of all waiting writes.
    pub(crate) fn bytes(&self) -> usize {
        lock(&self.0).bytes
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut load = lock(&self.queue.0);
        load.calls -= 1;
        load.bytes -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_refuses_until_a_call_ends() {
        let queue = CallQueue::default();
        let large = queue.enter(BYTES_MAX).unwrap();
        assert_eq!(queue.enter(1).unwrap_err().code, Code::Busy);

        let _small: Vec<_> = (1..CALLS_MAX).map(|_| queue.enter(0).unwrap()).collect();
        assert!(queue.enter(0).is_err());
        assert_eq!(queue.bytes(), BYTES_MAX);

        drop(large);
        assert_eq!(queue.bytes(), 0);
        assert!(queue.enter(1).is_ok());
    }
}
