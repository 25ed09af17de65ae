//! The attachment of a source or standby: its frames, and the other members.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use opus_apps::PermitRole;
use opus_core::NodeId;
use opus_ipc::{
    client::{Attachment, CallError, Client, SendOptions},
    message::{
        AppShow, As, AttachParams, MemberEvent, MemberState, NodeConfig, NodePeers, NodeStatus,
        OverlayShow, Proto, ServedPort,
    },
};
use tokio::{
    sync::{mpsc, watch},
    time::{sleep, timeout},
};

use crate::{
    failure::Failure,
    frame::{Decoder, Frame},
    node::{self, RETRY_DELAY},
    owner::Owner,
    receive::Receiver,
    segment::{TrackKind, Verifier},
    specs,
    takeover::{NodeEvidence, Position},
    tunnel,
};

/// A node that takes longer to accept frames, or to answer, counts as frozen.
pub(super) const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause after the node has refused the service for repairs.
const OFFER_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Frames per call; more would exceed the socket protocol's 1 MiB.
const FRAMES_PER_CALL: usize = 15;

/// Frames that may wait in the node: 15 MB.
const CREDIT: u32 = 256;

/// The node's setting with the addresses that it dials first. A test with a real node pins it.
const BOOTSTRAP_KEY: &str = "bootstrap";

/// The other members of the application.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Members {
    /// Sources and standbys.
    pub(super) senders: Vec<NodeId>,
    /// Whether any member would receive a frame.
    pub(super) has_receivers: bool,
    /// Increases when a member joins.
    pub(super) joins: u64,
}

#[derive(Debug)]
pub(super) struct Link {
    client: Client,
    attachment: Attachment,
}

impl Link {
    pub(super) fn new(client: Client, attachment: Attachment) -> Self {
        Self { client, attachment }
    }

    /// This program's id, which is the node's unless another program there came first.
    pub(super) fn id(&self) -> NodeId {
        self.attachment.attached().id
    }

    /// Returns whether the node has accepted all frames, each batch within `patience`.
    pub(super) async fn send(&self, frames: &[Bytes], patience: Duration) -> bool {
        for batch in frames.chunks(FRAMES_PER_CALL) {
            let send = self
                .attachment
                .send_frames(batch.to_vec(), SendOptions::default());
            match timeout(patience, send).await {
                Ok(Ok(_)) => {}
                Ok(Err(error)) => {
                    tracing::debug!(%error, "failed to send frames");
                    return false;
                }
                Err(_) => return false,
            }
        }
        true
    }

    /// Lets relays reach the server at `port` through tunnels. The event can run without that.
    pub(super) async fn offer_origin(&self, owner: &Owner, port: u16) -> ! {
        loop {
            if let Err(failure) = self.attach_origin(owner, port).await {
                tracing::warn!("relays can fetch lost segments only at --listen: {failure}");
                sleep(OFFER_RETRY_DELAY).await;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Stays attached while this program keeps its id, which a restart of the node may change.
    async fn attach_origin(&self, owner: &Owner, port: u16) -> Result<(), Failure> {
        let spec = specs::deploy(&self.client, owner, &specs::origins(&owner.event)?).await?;
        let welcome = self.client.welcome();
        let permit = owner.permit(&spec, &welcome.network, welcome.id, PermitRole::Serve);
        let id = self.id();
        let mut params = AttachParams::new(owner.event.origins().to_string(), As::Replica);
        let offered = [tunnel::port(&id.0), tunnel::ANY_SOURCE_PORT];
        params.ports = offered
            .map(|it| ServedPort::new(Proto::Tcp, port, it))
            .into();
        params.permit = Some(permit.encode());
        let attachment = node::attach(&self.client, params).await?;
        while self.id() == id && attachment.reattach().await.is_ok() {
            sleep(RETRY_DELAY).await;
        }
        drop(attachment.detach().await);
        Ok(())
    }

    /// Whether the node runs and has this attachment, and how far it has joined.
    pub(super) async fn node_evidence(&self) -> NodeEvidence {
        let answer = timeout(NODE_TIMEOUT, self.ask_node()).await;
        answer
            .ok()
            .and_then(Result::ok)
            .unwrap_or(NodeEvidence::Down)
    }

    async fn ask_node(&self) -> Result<NodeEvidence, CallError> {
        let (client, app) = (&self.client, self.attachment.reattach().await?.app);
        client.call(&AppShow { app: app.clone() }).await?;
        if client.call(&NodePeers {}).await?.is_empty() {
            let config = client.call(&NodeConfig {}).await?;
            let bootstrap = config
                .get(BOOTSTRAP_KEY)
                .and_then(|setting| setting.value.as_array());
            return Ok(NodeEvidence::Alone {
                uptime: Duration::from_millis(client.call(&NodeStatus {}).await?.uptime_ms),
                has_bootstrap: bootstrap.is_some_and(|addresses| !addresses.is_empty()),
            });
        }
        Ok(match client.call(&OverlayShow { app }).await {
            Ok(view) if view.line.root == client.welcome().node => NodeEvidence::Joined,
            Ok(view) if !view.place.path.is_empty() => NodeEvidence::Joined,
            Ok(_) | Err(_) => NodeEvidence::Joining,
        })
    }

    /// Passes other sources' frames to the window, and their positions to `rivals`. Returns only if
    /// the node refuses the attachment, as for a retired application.
    pub(super) async fn receive(
        &self,
        window: &Receiver,
        verifier: Verifier,
        rivals: mpsc::Sender<(NodeId, Position)>,
    ) -> Failure {
        let mut decoder = Decoder::new(verifier);
        let mut frames = self.attachment.frames(None, CREDIT);
        loop {
            let frame = match frames.next().await {
                Some(Ok(frame)) if frame.src == self.id() => continue,
                Some(Ok(frame)) => frame.data,
                Some(Err(error)) if !self.attachment.may_retry(&error).await => {
                    return error.into();
                }
                Some(Err(_)) | None => {
                    sleep(RETRY_DELAY).await;
                    frames = self.attachment.frames(None, CREDIT);
                    continue;
                }
            };
            if let Ok(Frame::Data(chunk)) = decoder.decode(&frame)
                && chunk.index == 0
                && chunk.segment.track.kind == TrackKind::Variant
            {
                let source = &chunk.segment.source;
                let position = Position {
                    event: source.event,
                    next: chunk.segment.number + 1,
                };
                // If the queue is full, the next segment shows the same.
                _ = rivals.try_send((source.node, position));
            }
            window.frame(frame).await;
        }
    }

    /// Keeps `members` current; it is `None` until the first list. While the node is down, the last
    /// list stays. Returns only if the node refuses the attachment.
    pub(super) async fn watch_members(&self, members: watch::Sender<Option<Members>>) -> Failure {
        loop {
            let mut events = match self.attachment.watch_members().await {
                Ok(events) => events,
                Err(error) if self.attachment.may_retry(&error).await => {
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                Err(error) => return error.into(),
            };
            let mut roster = Roster::default();
            while let Some(Ok(event)) = events.next().await {
                let has_joined = roster.handle(event, self.id());
                if let Some(sinks) = roster.sinks {
                    members.send_modify(|members| {
                        let members = members.get_or_insert_default();
                        members.senders = roster.senders();
                        members.has_receivers = sinks > 0 || !roster.listed.is_empty();
                        members.joins += u64::from(has_joined);
                    });
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// The state of one stream of member events. The node bounds its size.
#[derive(Debug, Default)]
struct Roster {
    listed: BTreeMap<NodeId, As>,
    /// Number of receivers that the node counts but does not list. `None` until the list is whole.
    sinks: Option<u64>,
}

impl Roster {
    /// Returns whether a member has joined.
    fn handle(&mut self, event: MemberEvent, me: NodeId) -> bool {
        match event {
            MemberEvent::Synced { sinks } => {
                let sinks = Some(sinks.unwrap_or(0));
                std::mem::replace(&mut self.sinks, sinks) < sinks
            }
            MemberEvent::Member(member) if member.id == me => false,
            MemberEvent::Member(member) if member.state == MemberState::Gone => {
                self.listed.remove(&member.id);
                false
            }
            MemberEvent::Member(member) => {
                self.listed.insert(member.id, member.role);
                member.state == MemberState::Joined
            }
        }
    }

    fn senders(&self) -> Vec<NodeId> {
        let senders = self.listed.iter().filter(|(_, role)| **role != As::Sink);
        senders.map(|(id, _)| *id).collect()
    }
}
