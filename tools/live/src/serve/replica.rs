//! A relay as a replica of `NAME-web`: its attachment, and the reports of its load and viewers.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use opus_ipc::{
    Code,
    client::{Attachment, CallError, Client},
    message::{
        AppReport, As, AttachParams, MemberEvent, MemberState, Port, Proto, ServedPort, WorkReport,
    },
};
use tokio::{
    sync::watch,
    time::{Duration, sleep},
};

use super::site::{Identity, RelaySite};
use crate::{
    failure::{Exit, Failure},
    node,
    status::totals,
    tunnel,
};

/// Time between two reports, ms.
const PERIOD_MS: u64 = 2_000;
const PERIOD: Duration = Duration::from_millis(PERIOD_MS);

/// Keeps a relay attached, and reports to its node.
#[derive(Debug)]
pub(super) struct Reporter {
    client: Client,
    params: AttachParams,
}

impl Reporter {
    /// `url` is the relay's public base URL, if the volunteer has given one.
    pub(super) fn new(
        client: Client,
        identity: &Identity,
        port: u16,
        url: Option<String>,
        permit: Option<Vec<u8>>,
    ) -> Self {
        let mut params = AttachParams::new(identity.event.web(), As::Replica);
        params.ports = vec![
            Port {
                proto: Proto::Tcp,
                port,
            }
            .into(),
        ];
        params.permit = permit;
        if client.welcome().features.iter().any(|it| it == "routes") {
            (params.capacity, params.url) = (Some(identity.up), url);
            let route = tunnel::port(identity.node.as_bytes());
            params.ports.push(ServedPort::new(Proto::Tcp, port, route));
            params.ports.dedup_by_key(|port| port.requested());
        }
        Self { client, params }
    }

    /// Attaches and reports, until the node rejects the relay.
    pub(super) async fn run(&self, site: &RelaySite) -> Failure {
        let name = &site.identity.event.name;
        let failure = tokio::select! {
            failure = self.serve(site) => failure,
            never = self.count(site) => never,
        };
        if failure.exit != Exit::Denied {
            return failure;
        }
        let node = &site.identity.node;
        failure.help(format!(
            "ask the team to run `opus-live admit {name} {node}`, and pass the result to --permit"
        ))
    }

    async fn serve(&self, site: &RelaySite) -> Failure {
        loop {
            let attachment = match node::attach(&self.client, self.params.clone()).await {
                Ok(attachment) => attachment,
                Err(failure) => return failure,
            };
            let Err(error) = self.report(&attachment, site).await;
            tracing::debug!(%error, "failed to report the load");
            // The attachment may have ended. If so, the next attempt fails with the reason.
            drop(attachment.detach().await);
            sleep(node::RETRY_DELAY).await;
        }
    }

    async fn report(
        &self,
        attachment: &Attachment,
        site: &RelaySite,
    ) -> Result<Infallible, CallError> {
        let mut reported = site.requests.load(Relaxed);
        loop {
            let att = attachment.reattach().await?.att;
            let requests = site.requests.load(Relaxed);
            let served = requests - std::mem::replace(&mut reported, requests);
            let work = WorkReport {
                period_ms: PERIOD_MS,
                served,
                in_time: served,
                hist: None,
                load: Some(site.load().fraction().min(1.0)),
            };
            let report = AppReport::work(att, work);
            match self.client.call(&report).await {
                Err(CallError::Fault(it)) if matches!(it.code, Code::Busy | Code::Unavailable) => {}
                result => drop(result?),
            }
            tokio::select! {
                () = sleep(PERIOD) => {}
                () = self.client.lost() => {}
            }
        }
    }

    /// Adds this relay's viewers to the event's total, and reads the total. Both may fail, since a
    /// network has few keys, and a node has only one value for each.
    async fn count(&self, site: &RelaySite) -> ! {
        let event = &site.identity.event;
        loop {
            sleep(PERIOD).await;
            if let Err(error) = totals::set(&self.client, event, site.status().viewers).await {
                tracing::debug!(%error, "failed to publish the number of viewers");
            }
            let total = totals::viewers(&self.client, event).await;
            site.viewers_total.store(total.unwrap_or(0), Relaxed);
        }
    }
}

/// Keeps `senders` at the nodes of the event's senders: the source and its standbys.
pub(super) async fn watch_senders(
    stream: watch::Receiver<Option<Arc<Attachment>>>,
    senders: watch::Sender<Vec<String>>,
) -> ! {
    loop {
        let attachment = stream.borrow().clone();
        if let Some(attachment) = attachment
            && let Ok(mut events) = attachment.watch_members().await
        {
            let mut nodes = BTreeMap::new();
            while let Some(Ok(event)) = events.next().await {
                match event {
                    MemberEvent::Member(it) if it.state == MemberState::Gone => {
                        nodes.remove(&it.id)
                    }
                    MemberEvent::Member(it) if it.role != As::Sink => nodes.insert(it.id, it.node),
                    MemberEvent::Member(_) | MemberEvent::Synced { .. } => None,
                };
                senders.send_replace(nodes.values().cloned().collect());
            }
            senders.send_replace(Vec::new());
        }
        sleep(node::RETRY_DELAY).await;
    }
}
