//! A wall clock with another time for a program, by libfaketime.

use std::time::{SystemTime, UNIX_EPOCH};

use tokio::process::Command;

use crate::{Bench, Namespaces, output_of, require_programs};

/// A clock that runs at the normal speed. Monotonic time is unchanged.
#[derive(Debug)]
pub struct Clock {
    /// Path of libfaketime.
    library: String,
    offset_s: i64,
}

impl Clock {
    /// Like [`Namespaces::enter`] for [`Namespaces::ALL`], in which a test must create its clocks.
    pub async fn enter_namespaces() -> bool {
        require_programs(&["faketime"]);
        Namespaces::ALL.enter().await
    }

    /// A clock that shows `unix_s` now.
    pub async fn at(bench: &Bench, unix_s: i64) -> Self {
        assert!(crate::is_isolated(), "call `enter_namespaces` first");
        // faketime names a semaphore after its process id, which other namespaces use too.
        output_of(bench.tool("mount", "-t tmpfs none /dev/shm")).await;

        let library = output_of(bench.tool("faketime", "-m -f +0 printenv LD_PRELOAD")).await;
        Self {
            library: library.trim().to_owned(),
            offset_s: unix_s - Self::real_unix_s(),
        }
    }

    /// The time of the machine.
    #[expect(clippy::disallowed_methods, reason = "the offset is relative to it")]
    pub fn real_unix_s() -> i64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        since.as_secs().try_into().unwrap()
    }

    /// Makes a command use this clock.
    pub fn apply(&self, command: &mut Command) {
        command
            .env("LD_PRELOAD", &self.library)
            .env("FAKETIME", format!("{:+}", self.offset_s))
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    }
}
