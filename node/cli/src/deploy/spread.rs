//! Waits until the holders of a hosted service have its release.

use std::time::Duration;

use opus_apps::{Content, PeerName, Release, Spec};
use opus_ipc::{client::Client, message::ContentLine};
use tokio::time::Instant;

use crate::{
    exit::{Exit, Failure},
    hosted,
    output::note,
    owner::{OwnedApp, Owner},
    state::down_hosts,
};

/// The command gives up after this time without progress. Compiling shows none.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The same while no node lists the holders.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(45);
/// Time in which the root replaces a holder that has failed, or hears of a new volunteer.
const SHORTFALL_PATIENCE: Duration = Duration::from_secs(2);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// A release on its way to the holders.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spread<'a> {
    pub(crate) client: &'a Client,
    pub(crate) owner: &'a Owner,
    pub(crate) release: Release,
}

impl Spread<'_> {
    /// Waits until enough nodes hold the release, or no further one can. Returns all nodes but the
    /// former hosts of a store, and those that are down.
    pub(crate) async fn wait(&self, app: &mut OwnedApp) -> Result<Vec<ContentLine>, Failure> {
        let (mut progressed, mut spread_bytes) = (Instant::now(), 0);
        let (mut shown, mut pending_at, mut heard) = (progressed, progressed, progressed);
        let mut down = Vec::new();
        loop {
            let view = self.client.content(Some(&app.app)).await?;
            self.content_in_force(app).await?;
            if !view.lines.is_empty() {
                heard = Instant::now();
            }

            let HolderRoll { lines, copies } = HolderRoll::new(&app.spec, view.lines, &down);
            let others = lines.iter().filter(|line| line.role != "owner");
            let ready = others.clone().filter(|line| line.ready).count();
            let is_served = lines.iter().any(|line| line.ready);
            let is_outdated = others
                .clone()
                .any(|line| line.running && !line.ready && line.problem.is_none());
            if lines.iter().any(|line| is_pending(&app.spec, line, ready)) || !view.settled {
                pending_at = Instant::now();
            }
            if is_served && ready >= copies && !is_outdated
                || pending_at.elapsed() > SHORTFALL_PATIENCE
            {
                return Ok(lines);
            }

            let bytes: u64 = others.map(|line| line.bytes).sum();
            if bytes != spread_bytes {
                (progressed, spread_bytes) = (Instant::now(), bytes);
            }
            if progressed.elapsed() > STALL_TIMEOUT || heard.elapsed() > SILENCE_TIMEOUT {
                let message = format!("{} is deployed, but its copies make no progress", app.app);
                return Err(Failure::new(Exit::TimedOut, message).help("opus-node status"));
            }
            if shown.elapsed() > PROGRESS_INTERVAL {
                let states = hosted::progress(&lines, self.release);
                note(&format!("{ready} of {copies} copies; {states}"));
                if app.spec.state.is_some() {
                    down = down_hosts(self.client, self.owner, app).await;
                }
                shown = Instant::now();
            }
        }
    }

    /// Reads the spec again. Errors: it has another release.
    pub(super) async fn content_in_force(&self, app: &mut OwnedApp) -> Result<Content, Failure> {
        *app = self.owner.find(self.client, &app.app).await?;
        let content = app.spec.content.as_deref();
        let content =
            content.filter(|content| content.current == self.release && !app.spec.retired);
        content
            .cloned()
            .ok_or_else(|| Failure::failed("another command has replaced this release meanwhile"))
    }
}

/// The nodes that count for a deployment.
#[derive(Debug)]
struct HolderRoll {
    lines: Vec<ContentLine>,
    /// The holders to wait for, without the deploying node.
    copies: usize,
}

impl HolderRoll {
    /// `down`: the peer ids of the store's hosts that are down.
    fn new(spec: &Spec, mut lines: Vec<ContentLine>, down: &[String]) -> Self {
        let content = spec.content.as_deref();
        let (Some(table), Some(content)) = (spec.state.as_deref(), content) else {
            let copies = spec.wanted_copies();
            return Self { lines, copies };
        };

        let awaited: Vec<String> = table
            .hosts
            .iter()
            .filter(|&&host| host != content.node && spec.may_be_hosted_by(host.0))
            .map(PeerName::to_string)
            .filter(|host| !down.contains(host))
            .collect();
        lines.retain(|line| line.role == "owner" || awaited.contains(&line.node));
        let copies = awaited.len();
        Self { lines, copies }
    }
}

/// Whether the node of `line` may yet get the release. `ready`: the other holders that have it.
fn is_pending(spec: &Spec, line: &ContentLine, ready: usize) -> bool {
    let node = line.node.parse();
    let may_host = node.is_ok_and(|PeerName(node)| spec.may_be_hosted_by(node));
    let is_awaited = match line.role.as_str() {
        "owner" => ready == 0,
        role => may_host && role == "holder",
    };
    is_awaited && !line.ready && line.problem.is_none()
}
