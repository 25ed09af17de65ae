//! Addresses at which this node was publicly reachable in its last run.
//!
//! Tests of reachability take up to a minute. A public node that restarts leads clusters and relays
//! again at once, as long as it still has one of these addresses. A node that had none reserves
//! at its relays at once.

use libp2p::Multiaddr;
use opus_config::state::{FileKind, Loaded, StateDir};
use opus_runtime::Handle;

/// Maximum addresses stored. A node has two for each of its public IP addresses.
const ADDRESSES_MAX: usize = 16;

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
    /// `None` until a test has had a result.
    saved: Option<Vec<Multiaddr>>,
}

impl PublicAddresses {
    /// Reads the addresses of the last run. Without a readable file the node is tested first.
    pub(super) fn load(dir: StateDir) -> Self {
        let Ok(Loaded::Good(payload)) = dir.load(&KIND) else {
            return Self { dir, saved: None };
        };

        let text = String::from_utf8_lossy(&payload);
        let addresses = text.lines().take(ADDRESSES_MAX);
        let saved = Some(addresses.filter_map(|line| line.parse().ok()).collect());
        Self { dir, saved }
    }

    /// Gives the node the addresses of its last run, and saves each change from then on. Never
    /// ends.
    pub(super) async fn keep(&mut self, handle: &Handle) {
        if let Some(last) = self.saved.clone() {
            handle.order(move |core| core.restore_reach(last));
        }

        if let Ok(mut changes) = handle.ask(|core| core.proven_addresses()).await {
            changes.mark_changed();
            while changes.changed().await.is_ok() {
                let proven = changes.borrow_and_update().clone();
                if let Some(proven) = proven.filter(|it| self.saved.as_ref() != Some(it)) {
                    self.save(proven).await;
                }
            }
        }
        std::future::pending::<()>().await;
    }

    async fn save(&mut self, proven: Vec<Multiaddr>) {
        let lines = proven.iter().take(ADDRESSES_MAX);
        let lines: Vec<String> = lines.map(ToString::to_string).collect();
        let (dir, text) = (self.dir.clone(), lines.join("\n"));

        match tokio::task::spawn_blocking(move || dir.save(&KIND, text.as_bytes())).await {
            Ok(Ok(())) => self.saved = Some(proven),
            Ok(Err(error)) => tracing::warn!(%error, "failed to save the public addresses"),
            Err(_) => {}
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
        assert_eq!(PublicAddresses::load(dir.clone()).saved, None);
        dir.save(&KIND, b"").unwrap();
        assert_eq!(PublicAddresses::load(dir.clone()).saved, Some(Vec::new()));
        dir.save(&KIND, b"/ip4/203.0.113.9/tcp/4801\n").unwrap();
        let saved: Vec<Multiaddr> = vec!["/ip4/203.0.113.9/tcp/4801".parse().unwrap()];
        assert_eq!(PublicAddresses::load(dir.clone()).saved, Some(saved));
        std::fs::write(temp.path().join("reach"), b"rubbish").unwrap();
        assert_eq!(PublicAddresses::load(dir).saved, None);
    }
}
