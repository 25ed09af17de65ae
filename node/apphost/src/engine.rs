//! The limits that components and modules share: the size of tables, and the clock that
//! interrupts them.

use std::time::Duration;

use wasmtime::Engine;

/// Maximum entries of a table. Tables do not count towards the memory limit.
pub(crate) const TABLE_MAX: usize = 100_000;

/// Advances the epoch of `engine` at each `interval`, for as long as the engine exists.
pub(crate) fn start_ticker(engine: &Engine, interval: Duration) {
    let weak = engine.weak();
    std::thread::spawn(move || {
        while let Some(engine) = weak.upgrade() {
            engine.increment_epoch();
            drop(engine);
            std::thread::park_timeout(interval);
        }
    });
}
