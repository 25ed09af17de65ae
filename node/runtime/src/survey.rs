//! Surveys: the whole tree of an overlay, collected on request along its edges.
//!
//! A member knows only its ancestors and its children. It requests the whole tree from its parent,
//! which does the same, up to the root. Each member requests its children's branches. A request
//! takes one substream of an existing connection, so a survey dials nothing.
//!
//! Members reuse results for a while, so the traffic does not grow with the number of readers.
//! They reply only to their parent and their children.
//!
//! Limitations: reports are unverified, and serve only for display.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use futures::{AsyncReadExt, AsyncWriteExt, StreamExt, future::join_all};
use libp2p::Stream;
use opus_core::{
    NodeId, OverlayId, Time,
    codec::{self, Wire},
};
use opus_overlay::{Overlay, Status};
use opus_transport::task::lock;
use tokio::{
    sync::{OnceCell, Semaphore},
    time::timeout,
};

pub use self::limits::lifetime;
use self::{
    limits::{KEEP_TIME, Patience, ReplyBudget, scope_of},
    wire::{MemberReport, ReportState, SurveyReply, SurveyRequest, SurveyScope},
};
use crate::{paths::LinkProtocol, runtime::Handle};

mod limits;
pub(crate) mod merge;
pub mod wire;

/// Timeouts for reading a request, and for its whole substream.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const INBOUND_TIMEOUT: Duration = Duration::from_secs(15);
/// Concurrent inbound requests. Overflow: further ones wait, or are dropped.
const INBOUND_MAX: usize = 256;
/// Concurrent requests to one peer, for each scope. Too many substreams end their connection.
const OUTBOUND_MAX: usize = 8;

/// The time and the reports of a survey, once it has ended.
type SharedResult = Arc<OnceCell<(Time, Vec<MemberReport>)>>;

/// Runs the surveys of one node, and replies to those of its neighbours.
#[derive(Debug)]
pub struct Surveys {
    handle: Handle,
    /// Two for each overlay of which this node was recently a member.
    results: Mutex<BTreeMap<SurveyRequest, SharedResult>>,
    budget: Mutex<ReplyBudget>,
    /// For the neighbours with running requests.
    turns: Mutex<BTreeMap<(NodeId, SurveyScope), Arc<Semaphore>>>,
}

impl Surveys {
    pub fn start(handle: Handle) -> Arc<Self> {
        let this = Arc::new(Self {
            handle: handle.clone(),
            results: Mutex::default(),
            budget: Mutex::default(),
            turns: Mutex::default(),
        });
        opus_transport::task::spawn(serve(handle, Arc::downgrade(&this)));
        this
    }

    /// The tree in which this node has the place `status`, in depth-first order.
    pub async fn whole(&self, status: &Status) -> Vec<MemberReport> {
        let Some(parent) = status.parent else {
            return self.branch(status).await;
        };
        let request = SurveyRequest(status.overlay, SurveyScope::Whole);
        let above = self.cached(request, async {
            let reply = self.request(parent, request, patience(status).for_parent());
            reply
                .await
                .unwrap_or_else(|state| vec![MemberReport::new(parent, state)])
        });
        let (above, branch) = tokio::join!(above, self.branch(status));
        merge::whole(&status.path, &above, &branch)
    }

    /// The nodes in recent results.
    pub fn nodes(&self) -> Vec<NodeId> {
        let results = lock(&self.results);
        let ended = results.values().filter_map(|it| it.get());
        ended.flat_map(|it| &it.1).map(|it| it.node).collect()
    }

    async fn branch(&self, status: &Status) -> Vec<MemberReport> {
        let overlay = status.overlay;
        let request = SurveyRequest(overlay, SurveyScope::Branch);
        let collect = async {
            let mut replies = Vec::new();
            for (&(child, rtt_us), &covered) in status.children.iter().zip(&status.branches) {
                replies.push(async move {
                    let patience = patience(status).for_child(rtt_us);
                    let reply = self.request(child, request, patience).await;
                    merge::child(child, rtt_us, covered, reply)
                });
            }
            let branches = join_all(replies).await;
            let own = MemberReport {
                rtt_us: status.parent.map(|_| status.parent_edge.rtt_us),
                rates: self.rates(overlay).await,
                ..MemberReport::new(self.handle.me(), ReportState::Reported)
            };
            merge::branch(own, &branches)
        };
        self.cached(request, collect).await
    }

    async fn rates(&self, overlay: OverlayId) -> Option<(u64, u64)> {
        self.handle
            .ask(move |core| core.app_rates(overlay))
            .await
            .ok()
    }

    /// The recent result of `request`, or that of `collect`. Concurrent callers share one run.
    async fn cached(
        &self,
        request: SurveyRequest,
        collect: impl Future<Output = Vec<MemberReport>>,
    ) -> Vec<MemberReport> {
        let clock = self.handle.clock();
        let result = self.result_of(request, clock.now());
        let ended = result.get_or_init(|| async {
            let reports = collect.await;
            (clock.now(), reports)
        });
        let (at, mut reports) = ended.await.clone();
        let age_ms = u32::try_from(clock.now().since(at).as_millis()).unwrap_or(u32::MAX);
        for report in &mut reports {
            report.age_ms = report.age_ms.saturating_add(age_ms);
        }
        reports
    }

    fn result_of(&self, request: SurveyRequest, now: Time) -> SharedResult {
        let mut results = lock(&self.results);
        results.retain(|key, result| match result.get() {
            Some((at, reports)) if *key == request => now.since(*at) < lifetime(reports.len()),
            Some((at, _)) => now.since(*at) < KEEP_TIME,
            None => Arc::strong_count(result) > 1,
        });
        Arc::clone(results.entry(request).or_default())
    }

    /// Errors: why the peer's reports are missing.
    async fn request(
        &self,
        peer: NodeId,
        request: SurveyRequest,
        patience: Duration,
    ) -> Result<Vec<MemberReport>, ReportState> {
        let turns = self.turns_of(peer, request.1);
        let exchange = async {
            let _turn = turns.acquire().await;
            let opening = self
                .handle
                .ask(move |core| core.paths().open_link(peer, LinkProtocol::Survey));
            let (_, opening) = opening.await.ok()??;
            let mut stream = opening.await.ok()?;
            write(&mut stream, &codec::encode(&request)).await.ok()?;
            let SurveyReply(reports) = read(&mut stream).await.ok()?;
            Some(reports)
        };
        let reply = timeout(patience, exchange).await.ok().flatten();
        reply.ok_or(ReportState::Silent)
    }

    async fn reply(&self, peer: NodeId, mut stream: Stream) -> io::Result<()> {
        let is_known = self
            .handle
            .ask(move |core| is_neighbour(core.overlay(), peer));
        if is_known.await != Ok(true) {
            return Err(io::Error::other("the peer is no neighbour"));
        }
        let SurveyRequest(overlay, scope) = timeout(REQUEST_TIMEOUT, read(&mut stream)).await??;
        let status = self.handle.ask(move |core| core.overlay().status(overlay));
        let status = status.await.map_err(io::Error::other)?;
        let status = status.filter(|it| scope_of(it, peer) == Some(scope));
        let mut reports = match (scope, status) {
            (SurveyScope::Branch, Some(it)) => self.branch(&it).await,
            (SurveyScope::Whole, Some(it)) => self.whole(&it).await,
            (_, None) => Vec::new(),
        };
        merge::truncate(&mut reports);
        let bytes = codec::encode(&SurveyReply(reports));
        if !lock(&self.budget).take(self.handle.clock().now(), peer, bytes.len()) {
            return Err(io::Error::other("replies exceed their rate"));
        }
        write(&mut stream, &bytes).await
    }

    fn turns_of(&self, peer: NodeId, scope: SurveyScope) -> Arc<Semaphore> {
        let mut turns = lock(&self.turns);
        turns.retain(|_, it| Arc::strong_count(it) > 1);
        let entry = turns.entry((peer, scope));
        Arc::clone(entry.or_insert_with(|| Arc::new(Semaphore::new(OUTBOUND_MAX))))
    }
}

/// Whether `peer` is this node's parent or child in any overlay.
fn is_neighbour(overlay: &Overlay, peer: NodeId) -> bool {
    let mut places = overlay.overlays().filter_map(|it| overlay.status(it));
    places.any(|it| scope_of(&it, peer).is_some())
}

fn patience(status: &Status) -> Patience {
    Patience::new(status.path.len(), status.delay_us)
}

async fn serve(handle: Handle, surveys: Weak<Surveys>) {
    let Ok(Some(inbound)) = handle.ask(|core| core.paths().take_surveys()).await else {
        return;
    };
    // Holding the handle would keep the node running.
    drop(handle);
    let surveys = &surveys;
    let replies = inbound.for_each_concurrent(INBOUND_MAX, |(peer, stream)| async move {
        if let Some(surveys) = surveys.upgrade() {
            let result = timeout(INBOUND_TIMEOUT, surveys.reply(peer, stream)).await;
            tracing::debug!(?peer, ?result, "inbound survey ended");
        }
    });
    replies.await;
}

pub(crate) async fn write(stream: &mut Stream, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.close().await
}

pub(crate) async fn read<M: Wire>(stream: &mut Stream) -> io::Result<M> {
    let mut bytes = Vec::new();
    stream
        .take(M::LIMITS.bytes as u64)
        .read_to_end(&mut bytes)
        .await?;
    codec::decode_wire(&bytes).map_err(io::Error::other)
}
