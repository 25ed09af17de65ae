//! What a node answers over `opus-ipc/1`: the methods of ipc.md on a running node.
//!
//! The dispatcher of `opus-ipc` decodes, limits and authorises; here each method becomes a question
//! to the node's loop or to its data plane. Attachments, and values of keys, belong to their
//! connection and end with it. *Confused deputy*: no method takes a path, command, URL or address
//! that the node opens.

mod apps;
mod attach;
pub(crate) mod clock;
mod config;
mod dicast;
mod files;
mod frames;
mod keys;
mod leases;
mod logs;
mod look;
mod market;
mod members;
mod metrics;
mod overlays;
mod plan;
mod prices;
pub(crate) mod routes;
mod served;
mod status;
mod trees;
mod usage;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use opus_core::Time;
use opus_ipc::{
    message::{Check, Code, Empty, Fault},
    serve::{Conn, Notice, Request, Service},
};
use tokio::sync::watch;

use self::{attach::Attachment, served::Served};
use crate::runtime::{Handle, Level, Stopped};

pub use self::look::{Caution, Facts, LogControl};

/// Most slow clients remembered for `doctor`. Overflow: the oldest is forgotten.
const SLOW_MAX: usize = 16;

/// The service of one node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeService(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    handle: Handle,
    facts: Facts,
    attachments: Mutex<BTreeMap<u64, Attachment>>,
    slow: Mutex<VecDeque<(Time, String)>>,
    served: Mutex<Served>,
    /// What was last found of the disk, and when.
    disk: Mutex<Option<(Time, Check)>>,
    /// Set once a client asked the node to drain and end: within this time.
    stop: watch::Sender<Option<Duration>>,
}

impl NodeService {
    /// A service of the node behind `handle`.
    pub fn new(handle: Handle, facts: Facts) -> Self {
        if let Some(settings) = &facts.settings {
            tokio::spawn(prices::follow(handle.clone(), settings.watch()));
        }
        Self(Arc::new(Inner {
            handle,
            facts,
            attachments: Mutex::new(BTreeMap::new()),
            slow: Mutex::new(VecDeque::new()),
            served: Mutex::default(),
            disk: Mutex::new(None),
            stop: watch::channel(None).0,
        }))
    }

    /// Whether one of these connections has an attachment that has not ended.
    pub(crate) fn is_attached(&self, conns: &[u64]) -> bool {
        let attachments = self.0.attachments();
        let mut living = attachments.values().filter(|it| it.ended.is_none());
        living.any(|attachment| conns.contains(&attachment.conn))
    }

    /// Is set when a client asked the node to drain and end, to the time that this may take.
    pub fn stop_asked(&self) -> watch::Receiver<Option<Duration>> {
        self.0.stop.subscribe()
    }
}

impl Service for NodeService {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "`answer` names every request; only those that must keep an order are named here"
    )]
    fn call(&self, conn: &Arc<Conn>, request: Request) {
        // What must keep the order of its calls is queued here; the rest may take its time.
        match request {
            Request::FramesSend(params, reply) => self.0.send(conn, params, reply),
            Request::FramesFlush(params, reply) => self.0.flush(conn, params, reply),
            Request::DicastDefine(params, reply) => self.0.dicast_define(params, reply),
            Request::DicastSet(params, reply) => self.0.dicast_set(conn, params, reply),
            Request::DicastUnset(params, reply) => self.0.dicast_unset(conn, params, reply),
            Request::MarketWant(params, reply) => self.0.market_want(conn, params, reply),
            request => {
                let (inner, conn) = (Arc::clone(&self.0), Arc::clone(conn));
                tokio::spawn(async move { inner.answer(&conn, request).await });
            }
        }
    }

    fn closed(&self, conn: &Arc<Conn>) {
        self.0.end_attachments_of(conn.id);
        let conn = conn.id;
        self.0.handle.order(move |core| core.end_program(conn));
    }

    fn notice(&self, notice: Notice) {
        match notice {
            Notice::SlowConsumer(_) | Notice::Evicted(_) => self.0.name_slow(notice.to_string()),
            Notice::Refused { .. } => self.0.warn(&notice.to_string()),
        }
    }
}

impl Inner {
    /// Tells of a program that was cut because it did not read, and keeps it for `doctor`.
    fn name_slow(&self, who: String) {
        self.warn(&who);
        let mut slow = self.slow.lock().unwrap_or_else(PoisonError::into_inner);
        if slow.len() >= SLOW_MAX {
            slow.pop_front();
        }
        slow.push_back((self.handle.clock().now(), who));
    }

    fn warn(&self, msg: &str) {
        self.handle
            .tellers()
            .tell(Level::Warn, "ipc", msg.to_owned());
    }

    fn attachments(&self) -> MutexGuard<'_, BTreeMap<u64, Attachment>> {
        self.attachments
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    async fn answer(self: Arc<Self>, conn: &Arc<Conn>, request: Request) {
        match request {
            Request::NodeStatus(_, reply) => reply.end(self.status(conn.peer.role).await),
            Request::NodePeers(_, reply) => reply.end(self.peers().await),
            Request::NodeEvents(params, sink) => self.events(&params, sink).await,
            Request::NodeDoctor(_, reply) => reply.end(self.doctor().await.map_err(Fault::from)),
            Request::NodeDrain(params, reply) => {
                let limit = params.ms.map_or(Duration::MAX, Duration::from_millis);
                self.stop.send_replace(Some(limit));
                reply.ok(&Empty {});
            }
            Request::NodeLogSet(params, reply) => reply.end(self.log_set(&params)),
            Request::NodeTraffic(params, reply) => reply.end(self.traffic(params).await),
            Request::NodeUsage(params, reply) => reply.end(self.usage(params).await),
            Request::NodeConfig(_, reply) => reply.end(self.config(conn.peer.role).await),
            Request::NodeConfigCheck(_, reply) => reply.end(self.config_check().await),
            Request::NodeReload(_, reply) => reply.end(self.reload().await),
            Request::NodeLimitSet(params, reply) => reply.end(self.limit_set(params).await),
            Request::AppDeploy(params, reply) => {
                let dry_run = params.dry_run == Some(true);
                reply.end(self.deploy(params.signed, dry_run).await);
            }
            Request::AppUpdate(params, reply) => {
                let dry_run = params.dry_run == Some(true);
                reply.end(self.deploy(params.signed, dry_run).await);
            }
            Request::AppRetire(params, reply) => {
                let dry_run = params.dry_run == Some(true);
                reply.end(self.retire(params.signed, dry_run).await);
            }
            Request::AppProgram(params, reply) => reply.end(self.program(params.program).await),
            Request::AppList(params, reply) => reply.end(self.list(params).await),
            Request::AppShow(params, reply) => reply.end(self.show(&params.app).await),
            Request::AppAttach(params, reply) => self.attach(conn, params, reply).await,
            Request::AppDetach(params, reply) => reply.end(self.detach(conn, params.att)),
            Request::FramesRecv(params, sink) => self.recv(conn, &params, sink).await,
            Request::MembershipWatch(params, sink) => self.watch(conn, params.att, sink).await,
            Request::LeaseWatch(params, sink) => self.lease_watch(conn, params.att, sink).await,
            Request::OverlayList(_, reply) => reply.end(self.overlays().await),
            Request::OverlayShow(params, reply) => reply.end(self.overlay(&params.app).await),
            Request::OverlayPrices(_, reply) => reply.end(self.prices().await),
            Request::OverlayPriceSet(params, reply) => reply.end(self.price_set(params).await),
            Request::DicastShow(_, reply) => reply.end(self.dicast_show().await),
            Request::DicastView(params, reply) => reply.end(self.dicast_view(params).await),
            Request::MarketShow(_, reply) => reply.end(self.market().await),
            Request::MarketWatch(_, sink) => self.market_watch(sink).await,
            Request::AppWhy(params, reply) => reply.end(self.why(params).await),
            Request::AppLogs(params, sink) => self.logs(&params, sink).await,
            Request::AppReport(params, reply) => reply.end(self.report(conn, params).await),
            Request::RouteResolve(params, reply) => reply.end(self.resolve(params).await),
            Request::RouteWatch(params, sink) => self.route_watch(params, sink).await,
            Request::FramesSend(_, reply) => reply.err(out_of_order()),
            Request::FramesFlush(_, reply) => reply.err(out_of_order()),
            Request::DicastDefine(_, reply) => reply.err(out_of_order()),
            Request::DicastSet(_, reply)
            | Request::DicastUnset(_, reply)
            | Request::MarketWant(_, reply) => {
                reply.err(out_of_order());
            }
        }
    }
}

/// `call` queues these itself; reaching `answer` is a defect, told instead of hidden.
fn out_of_order() -> Fault {
    Fault::new(Code::Internal, "the call was not queued in its order")
}

impl From<Stopped> for Fault {
    fn from(stopped: Stopped) -> Self {
        Self::new(Code::Unavailable, stopped.to_string()).retry_ms(1_000)
    }
}
