//! Clients that were disconnected because they did not read.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use opus_core::Time;
use opus_ipc::message::Check;

use super::checks::{bad, good};

/// Maximum number of slow clients stored for `doctor`. Overflow: the oldest is dropped.
const SLOW_MAX: usize = 16;

/// How long `doctor` reports a slow client.
const SLOW_AGE_MAX: Duration = Duration::from_secs(600);

/// The most recent slow clients, each with the time and a description.
#[derive(Debug, Default)]
pub(super) struct SlowClients(Mutex<VecDeque<(Time, String)>>);

impl SlowClients {
    pub(super) fn record(&self, now: Time, client: String) {
        let mut clients = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if clients.len() >= SLOW_MAX {
            clients.pop_front();
        }
        clients.push_back((now, client));
    }

    /// The `doctor` check, which names the most recent slow client.
    pub(super) fn check(&self, now: Time) -> Check {
        let clients = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let recent = clients
            .iter()
            .rev()
            .find(|(at, _)| now - *at <= SLOW_AGE_MAX);
        let Some((_, client)) = recent else {
            return good("clients");
        };
        bad(
            "clients",
            client.clone(),
            "let that program read faster, or end it".to_owned(),
        )
    }
}
