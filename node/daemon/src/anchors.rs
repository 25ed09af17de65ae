//! Anchors: peers of the last run, which the next start dials in addition to the bootstrap list.

use std::time::Duration;

use libp2p::Multiaddr;
use opus_config::state::{FileKind, Loaded, StateDir, StateError};
use opus_core::Backoff;
use opus_runtime::{Handle, Stopped};
use opus_transport::net::addr::{Reach, is_relayed, peer_of, reach_of};
use tokio::time::sleep;

/// Maximum anchors stored. Overflow: connected peers with public addresses stay.
const ANCHORS_MAX: usize = 32;

/// Maximum unconnected anchors kept from earlier runs. They help when all newer peers have left.
const EARLIER_MAX: usize = 8;

/// Time between two checks for a change.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Pause after a write. A young node saves each change at once, and changing peers do not wear out
/// a flash disk.
const PAUSE: Backoff = Backoff::from_millis(250, 60_000);

/// One address a line, each ending in `/p2p/ID`.
const KIND: FileKind = FileKind {
    name: "anchors",
    tag: *b"ANCH",
    version: 1,
    bytes_max: 16 << 10,
};

/// The anchors in their file.
#[derive(Debug)]
pub(super) struct Anchors {
    dir: StateDir,
    saved: Vec<Multiaddr>,
}

impl Anchors {
    /// Reads the anchors of the last run. Also returns a warning if the file was corrupt.
    pub(super) fn load(dir: StateDir) -> (Self, Option<String>) {
        let (saved, defect) = load(&dir);
        (Self { dir, saved }, defect)
    }

    /// Addresses in the file, each ending in `/p2p/ID`.
    pub(super) fn saved(&self) -> &[Multiaddr] {
        &self.saved
    }

    /// Saves the anchors when they change. Never ends.
    pub(super) async fn keep(&mut self, handle: &Handle) {
        let mut pause = Duration::ZERO;
        while let Ok(has_changed) = self.save(handle).await {
            if has_changed {
                sleep(pause).await;
                pause = PAUSE.after(pause);
            }
            sleep(CHECK_INTERVAL).await;
        }
        std::future::pending::<()>().await;
    }

    /// Saves the connected peers. Returns `false` if there are none, or the file already has them.
    /// Errors: the node has stopped.
    pub(super) async fn save(&mut self, handle: &Handle) -> Result<bool, Stopped> {
        let connected = handle.ask(|core| core.anchors()).await?;
        if connected.is_empty() {
            return Ok(false);
        }
        let anchors = merge(connected, &self.saved);
        if anchors == self.saved {
            return Ok(false);
        }
        let (dir, saving) = (self.dir.clone(), anchors.clone());
        let saved = tokio::task::spawn_blocking(move || save(&dir, &saving)).await;
        match saved.map_err(|_| Stopped)? {
            Ok(()) => self.saved = anchors,
            Err(error) => tracing::warn!(%error, "failed to save the peers for the next start"),
        }
        Ok(true)
    }
}

/// Connected peers, public addresses first, then some peers of earlier runs.
fn merge(mut connected: Vec<Multiaddr>, earlier: &[Multiaddr]) -> Vec<Multiaddr> {
    connected.sort_by_key(|address| {
        (
            is_relayed(address),
            reach_of(address) != Some(Reach::Global),
        )
    });
    connected.truncate(ANCHORS_MAX);
    let known: Vec<_> = connected.iter().filter_map(peer_of).collect();
    let others = earlier
        .iter()
        .filter(|address| peer_of(address).is_none_or(|peer| !known.contains(&peer)));
    let room = EARLIER_MAX.min(ANCHORS_MAX - connected.len());
    connected.extend(others.take(room).cloned());
    connected
}

fn load(dir: &StateDir) -> (Vec<Multiaddr>, Option<String>) {
    let (payload, defect) = match dir.load(&KIND) {
        Ok(Loaded::Good(payload)) => (payload, None),
        Ok(Loaded::Absent | Loaded::Newer(_)) => (Vec::new(), None),
        Ok(Loaded::Recovered {
            payload,
            defect,
            aside,
        }) => {
            let aside = aside.display();
            let msg = format!("the anchors file was corrupt ({defect}); moved it to {aside}");
            (payload.unwrap_or_default(), Some(msg))
        }
        Err(error) => (Vec::new(), Some(error.to_string())),
    };
    let text = String::from_utf8_lossy(&payload);
    let lines = text.lines().take(ANCHORS_MAX);
    (lines.filter_map(|line| line.parse().ok()).collect(), defect)
}

/// Writes at most [`ANCHORS_MAX`] anchors. Errors: [`StateError`]; the old file stays.
fn save(dir: &StateDir, anchors: &[Multiaddr]) -> Result<(), StateError> {
    let mut text = String::new();
    for anchor in anchors.iter().take(ANCHORS_MAX) {
        let line = format!("{anchor}\n");
        if text.len() + line.len() <= KIND.bytes_max {
            text.push_str(&line);
        }
    }
    dir.save(&KIND, text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anchors_survive_a_restart_and_corruption_is_reported() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let anchors: Vec<Multiaddr> = (1..40)
            .map(|port| format!("/ip4/203.0.113.9/tcp/{port}").parse().unwrap())
            .collect();
        save(&dir, &anchors).unwrap();
        assert_eq!(load(&dir), (anchors[..ANCHORS_MAX].to_vec(), None));
        std::fs::write(temp.path().join("anchors"), b"rubbish").unwrap();
        let (loaded, defect) = load(&dir);
        assert!(loaded.is_empty() && defect.is_some());
    }

    #[test]
    fn public_peers_come_first_and_earlier_peers_last() {
        let address = |text: &str| -> Multiaddr {
            let peer = libp2p::PeerId::random();
            format!("{text}/p2p/{peer}").parse().unwrap()
        };
        let private = address("/ip4/192.168.1.2/tcp/4801");
        let public = address("/ip4/203.0.113.9/tcp/4801");
        let earlier: Vec<_> = (1..20)
            .map(|port| address(&format!("/ip4/203.0.113.8/tcp/{port}")))
            .collect();
        let merged = merge(vec![private.clone(), public.clone()], &earlier);
        assert_eq!(merged[..2], [public.clone(), private.clone()]);
        assert_eq!(merged[2..], earlier[..EARLIER_MAX]);
        assert_eq!(merge(vec![private, public], &merged), merged, "stable");
        let many = merge(earlier.iter().chain(&earlier).cloned().collect(), &merged);
        assert_eq!(many.len(), ANCHORS_MAX);
    }
}
