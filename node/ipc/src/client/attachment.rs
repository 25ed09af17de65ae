//! Attachments that survive reconnects.

use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{SystemTime, UNIX_EPOCH},
};

use opus_core::NodeId;
use tokio::{
    sync::RwLock,
    time::{Duration, Instant, sleep},
};

use super::{
    CallError, Client, Items, call_on, connection::Connection, received::Received, sealed::Sealing,
    sender::left_behind, watch_on,
};
use crate::{
    message::{
        AppAttach, AppDetach, AppReport, As, AttachParams, Attached, Code, Empty, FramesFlush,
        LeaseItem, LeaseWatch, MemberEvent, MembershipWatch, Reported,
    },
    method::{Call, Watch},
};

/// An attachment to an application. After a lost connection, it reattaches on its next use, by the
/// application's full name and with the same options.
#[derive(Debug)]
pub struct Attachment {
    pub(super) client: Client,
    params: AttachParams,
    /// When the first attach was requested. The node owes frames before its reply arrives.
    since: Instant,
    /// The connection that holds the attachment, and its id there. Locked while attaching.
    at: tokio::sync::Mutex<(Arc<Connection>, u64)>,
    attached: Mutex<Attached>,
    received: Mutex<Received>,
    /// The readiness that a replica last reported.
    is_ready: AtomicBool,
    /// The last frame for which a flush has failed.
    reported_behind: AtomicU64,
    /// For each flow: a long message holds the lock exclusively, all other sends share it.
    pub(super) turns: [RwLock<()>; 16],
    /// End-to-end encryption state, if enabled.
    pub(super) sealing: Option<Sealing>,
}

impl Client {
    /// Attaches to an application. Waits for the spec to reach the node, up to the configured
    /// patience.
    pub async fn attach(&self, params: AppAttach) -> Result<Attachment, CallError> {
        self.attach_with(params.into()).await
    }

    /// Like [`Client::attach`], with all options. With `standby`, it returns when the program
    /// becomes the source.
    pub async fn attach_with(&self, mut params: AttachParams) -> Result<Attachment, CallError> {
        let called = Instant::now();
        let link = self.link().await?;
        let since = Instant::now();
        let attached = attach_on(self, &link, &params, called, self.inner.config.patience).await?;
        params.app.clone_from(&attached.app);
        Ok(Attachment {
            client: self.clone(),
            params,
            since,
            at: tokio::sync::Mutex::new((link, attached.att)),
            attached: Mutex::new(attached),
            received: Mutex::default(),
            is_ready: AtomicBool::new(true),
            reported_behind: AtomicU64::new(0),
            turns: Default::default(),
            sealing: None,
        })
    }
}

impl Attachment {
    /// Returns the result of the most recent attach.
    pub fn attached(&self) -> Attached {
        self.result().clone()
    }

    /// Attaches again if the connection was lost, and returns the current attachment.
    pub async fn reattach(&self) -> Result<Attached, CallError> {
        self.att().await?;
        Ok(self.attached())
    }

    /// Waits until every joined sink has acknowledged all frames sent so far.
    ///
    /// Errors: `slow_consumer` if a receiver was left behind since the last flush. The attachment
    /// stays usable.
    pub async fn flush(&self) -> Result<(), CallError> {
        let flushed = self.call(|att| FramesFlush { att, flow: None }).await?;
        let behind = flushed.left_behind.unwrap_or(0);
        if self.reported_behind.fetch_max(behind, Ordering::Relaxed) < behind {
            return Err(left_behind());
        }
        Ok(())
    }

    /// Watches the members, with their names and the number of sinks.
    pub async fn watch_members(&self) -> Result<Items<MemberEvent>, CallError> {
        self.watch(|att| MembershipWatch { att }).await
    }

    /// Watches the slots that the application has at the node.
    pub async fn leases(&self) -> Result<Items<LeaseItem>, CallError> {
        self.watch(|att| LeaseWatch { att }).await
    }

    /// Reports whether this replica accepts new clients. The setting survives reconnects.
    pub async fn set_ready(&self, ready: bool) -> Result<Reported, CallError> {
        self.set_health(ready, None).await
    }

    /// Like [`Self::set_ready`], with [`AppReport::down`], which a reconnect resets.
    pub async fn set_health(
        &self,
        ready: bool,
        down: Option<Vec<usize>>,
    ) -> Result<Reported, CallError> {
        self.is_ready.store(ready, Ordering::Relaxed);
        let (link, att) = self.att().await?;
        let params = AppReport {
            down,
            ..AppReport::ready(att, ready)
        };
        call_on(&link, &params, None).await
    }

    /// Ends the attachment.
    pub async fn detach(self) -> Result<(), CallError> {
        let Empty {} = self.call(|att| AppDetach { att }).await?;
        Ok(())
    }

    /// Returns an open connection and the attachment's id on it, reattaching if necessary.
    pub(super) async fn att(&self) -> Result<(Arc<Connection>, u64), CallError> {
        let mut at = self.at.lock().await;
        let link = self.client.link().await?;
        if Arc::ptr_eq(&at.0, &link) {
            return Ok(at.clone());
        }
        let params = self.resuming();
        let patience = self.client.patience();
        let attached = attach_on(&self.client, &link, &params, Instant::now(), patience).await?;
        *at = (Arc::clone(&link), attached.att);
        if attached.id != self.id() {
            self.received().forget_direct();
        }
        *self.result() = attached;
        if !self.is_ready.load(Ordering::Relaxed) {
            call_on(&link, &AppReport::ready(at.1, false), None).await?;
        }
        Ok(at.clone())
    }

    /// Returns the program's id.
    pub(super) fn id(&self) -> NodeId {
        self.result().id
    }

    pub(super) fn received(&self) -> MutexGuard<'_, Received> {
        self.received.lock().expect("no holder of this lock panics")
    }

    /// Returns the parameters that continue after the frames received so far.
    fn resuming(&self) -> AttachParams {
        let mut params = self.params.clone();
        if params.role != As::Source {
            let elapsed = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
            params.since_ms = Some(elapsed.saturating_add(params.since_ms.unwrap_or(0)));
        }
        let positions = self.received().resume();
        if let Some(&latest) = positions.first() {
            params.last = None;
            if params.role == As::Sink {
                params.resume = Some(latest);
            }
            params.positions = positions;
        }
        params
    }

    async fn call<M: Call>(&self, params: impl FnOnce(u64) -> M) -> Result<M::Answer, CallError> {
        let (link, att) = self.att().await?;
        call_on(&link, &params(att), None).await
    }

    async fn watch<M: Watch>(
        &self,
        params: impl FnOnce(u64) -> M,
    ) -> Result<Items<M::Item>, CallError> {
        let (link, att) = self.att().await?;
        Ok(watch_on(&link, &params(att))?.keeping(self.client.clone()))
    }

    fn result(&self) -> MutexGuard<'_, Attached> {
        self.attached.lock().expect("no holder of this lock panics")
    }
}

/// Attaches, and waits up to `patience` for the spec to reach the node. The times in `params`
/// were right at `began`.
async fn attach_on(
    client: &Client,
    link: &Arc<Connection>,
    params: &AttachParams,
    began: Instant,
    patience: Duration,
) -> Result<Attached, CallError> {
    let (pause_min, mut left) = (client.inner.config.pause, patience);
    let mut current = params.clone();
    loop {
        // This clock comes first, so that a pause between the two readings loses no time.
        current.sent_unix_ms = params.since_ms.and_then(|_| unix_ms());
        // Times count up to the attempt that succeeds, or a receiver would skip its first frames.
        let waited_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        current.since_ms = params.since_ms.map(|ms| ms.saturating_add(waited_ms));
        if let (Some(current), Some(first)) = (&mut current.after, params.after) {
            current.age_ms = first.age_ms.saturating_add(waited_ms);
        }
        match call_on(link, &current, None).await {
            Err(CallError::Fault(fault)) if fault.code == Code::NotFound && !left.is_zero() => {
                let Some(ms) = fault.retry_ms else {
                    return Err(fault.into());
                };
                let pause = Duration::from_millis(ms).min(left).max(pause_min);
                sleep(pause).await;
                left = left.saturating_sub(pause);
            }
            other => return other,
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the clients of all languages share only this clock with the node"
)]
fn unix_ms() -> Option<u64> {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
    since_1970.as_millis().try_into().ok()
}
