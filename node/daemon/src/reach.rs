//! Addresses at which this node was publicly reachable in its last run.
//!
//! Tests of reachability take up to a minute. A public node that restarts leads clusters and relays
//! again at once, as long as it still has one of these addresses.

use std::time::Duration;

use libp2p::Multiaddr;
use opus_config::state::{FileKind, Loaded, StateDir};
use opus_runtime::Handle;
use tokio::time::{MissedTickBehavior, interval};

/// Maximum addresses stored. A node has two for each of its public IP addresses.
const ADDRESSES_MAX: usize = 16;

/// Time between two checks for a change. The file is written after a change only.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// One address a line.
const KIND: FileKind = FileKind {
    name: "reach",
    tag: *b"REAC",
    version: 1,
    bytes_max: 4 << 10,
};

/// The addresses in their file.
#[derive(Debug)]
pub(super) struct PublicAddresses {
    dir: StateDir,
    saved: Vec<Multiaddr>,
}

impl PublicAddresses {
    /// Reads the addresses of the last run. Without a readable file the node is tested first.
    pub(super) fn load(dir: StateDir) -> Self {
        let payload = match dir.load(&KIND) {
            Ok(Loaded::Good(payload)) => payload,
            Ok(Loaded::Absent | Loaded::Newer(_) | Loaded::Recovered { .. }) | Err(_) => Vec::new(),
        };
        let text = String::from_utf8_lossy(&payload);
        let addresses = text.lines().take(ADDRESSES_MAX);
        let saved = addresses.filter_map(|line| line.parse().ok()).collect();
        Self { dir, saved }
    }

    /// Gives the node the addresses of its last run, and saves each change from then on. Never
    /// ends.
    #[expect(clippy::infinite_loop, reason = "the caller drops it with the node")]
    pub(super) async fn keep(&mut self, handle: &Handle) {
        let last = self.saved.clone();
        handle.order(move |core| core.restore_reach(last));
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            checks.tick().await;
            let Ok(Some(proven)) = handle.ask(|core| core.proven_addresses()).await else {
                continue;
            };
            if proven == self.saved {
                continue;
            }
            let lines = proven.iter().take(ADDRESSES_MAX);
            let lines: Vec<String> = lines.map(ToString::to_string).collect();
            let text = lines.join("\n");
            let dir = self.dir.clone();
            match tokio::task::spawn_blocking(move || dir.save(&KIND, text.as_bytes())).await {
                Ok(Ok(())) => self.saved = proven,
                Ok(Err(error)) => tracing::warn!(%error, "failed to save the public addresses"),
                Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loads_saved_addresses_and_ignores_a_corrupt_file() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        assert!(PublicAddresses::load(dir.clone()).saved.is_empty());
        dir.save(&KIND, b"/ip4/203.0.113.9/tcp/4801\n").unwrap();
        let saved: Vec<Multiaddr> = vec!["/ip4/203.0.113.9/tcp/4801".parse().unwrap()];
        assert_eq!(PublicAddresses::load(dir.clone()).saved, saved);
        std::fs::write(temp.path().join("reach"), b"rubbish").unwrap();
        assert!(PublicAddresses::load(dir).saved.is_empty());
    }
}
