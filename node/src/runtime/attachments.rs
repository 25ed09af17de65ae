//! Deployments and attachments of local programs: their requests to the site manager, and the
//! replies.

use std::collections::BTreeMap;

use opus_apps::{AppRef, Spec};
use opus_core::{NodeId, OverlayId};
use opus_site::{Command, MemberState, Refusal, Role};
use tokio::sync::{broadcast, oneshot};

use super::ctx::RuntimeCtx;

/// Maximum number of member changes that a subscriber can lag behind. Overflow: it receives the
/// whole set again.
const MEMBER_LAG_MAX: usize = 256;

/// The result of a deployment: the application and its current version.
pub type DeployReply = Result<(AppRef, u64), Refusal>;

/// The result of an attach request.
pub type AttachReply = Result<Attached, Refusal>;

/// A new attachment.
#[derive(Debug)]
pub struct Attached {
    /// Its id, unique until the node restarts.
    pub att: u32,
    /// `name.owner`.
    pub app: AppRef,
    /// The overlay of the application.
    pub overlay: OverlayId,
    /// The current spec.
    pub spec: Box<Spec>,
    /// Receives the reason if the node ends the attachment.
    pub ended: oneshot::Receiver<String>,
}

/// A membership change in an overlay whose root is this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberChange {
    /// The overlay.
    pub overlay: OverlayId,
    /// The member.
    pub member: NodeId,
    /// The member's role.
    pub role: Role,
    /// The member's new state.
    pub state: MemberState,
}

/// The requests of local programs that the site manager has not answered, and their attachments.
#[derive(Debug)]
pub(super) struct Attachments {
    deploys: BTreeMap<u64, oneshot::Sender<DeployReply>>,
    attaches: BTreeMap<u32, (Role, oneshot::Sender<AttachReply>)>,
    /// For each active attachment, the channel that reports why it ended.
    ended: BTreeMap<u32, oneshot::Sender<String>>,
    members: broadcast::Sender<MemberChange>,
}

impl Attachments {
    pub(super) fn new() -> Self {
        Self {
            deploys: BTreeMap::new(),
            attaches: BTreeMap::new(),
            ended: BTreeMap::new(),
            members: broadcast::channel(MEMBER_LAG_MAX).0,
        }
    }

    pub(super) fn deploy(
        &mut self,
        ctx: &mut RuntimeCtx,
        signed: Vec<u8>,
        dry_run: bool,
    ) -> oneshot::Receiver<DeployReply> {
        let (reply, answer) = oneshot::channel();
        let id = ctx.next_id();
        self.deploys.insert(id, reply);
        ctx.site_command(Command::Deploy {
            id,
            signed,
            dry_run,
        });
        answer
    }

    pub(super) fn attach(
        &mut self,
        ctx: &mut RuntimeCtx,
        app: AppRef,
        role: Role,
        resume: Option<(NodeId, u64)>,
    ) -> oneshot::Receiver<AttachReply> {
        let (reply, answer) = oneshot::channel();
        let Ok(att) = u32::try_from(ctx.next_id()) else {
            drop(reply.send(Err(Refusal::Full("attachments since the node started"))));
            return answer;
        };
        self.attaches.insert(att, (role, reply));
        ctx.site_command(Command::Attach {
            att,
            app,
            role,
            resume,
        });
        answer
    }

    pub(super) fn watch_members(&self) -> broadcast::Receiver<MemberChange> {
        self.members.subscribe()
    }

    pub(super) fn on_deployed(&mut self, id: u64, app: AppRef, version: u64) {
        if let Some(reply) = self.deploys.remove(&id) {
            drop(reply.send(Ok((app, version))));
        }
    }

    /// Replies to the program. Returns `false` if it is gone, so that the attachment must end.
    pub(super) fn on_attached(
        &mut self,
        ctx: &RuntimeCtx,
        att: u32,
        app: AppRef,
        overlay: OverlayId,
        spec: Box<Spec>,
    ) -> bool {
        let Some((role, reply)) = self.attaches.remove(&att) else {
            return true;
        };
        if role != Role::Source {
            ctx.data.open_queue(att);
        }
        if role != Role::Sink && spec.has_many_senders() {
            ctx.data.await_source(overlay);
        }
        let (ends, ended) = oneshot::channel();
        self.ended.insert(att, ends);
        let attached = Attached {
            att,
            app,
            overlay,
            spec,
            ended,
        };
        reply.send(Ok(attached)).is_ok()
    }

    pub(super) fn on_refused(&mut self, id: u64, reason: Refusal) {
        if let Some(reply) = self.deploys.remove(&id) {
            drop(reply.send(Err(reason)));
            return;
        }
        let attach = u32::try_from(id)
            .ok()
            .and_then(|att| self.attaches.remove(&att));
        if let Some((_, reply)) = attach {
            drop(reply.send(Err(reason)));
        }
    }

    pub(super) fn on_member(&self, change: MemberChange) {
        // Usually there is no subscriber.
        drop(self.members.send(change));
    }

    /// Reports the end of an attachment. Call it before closing the frame queue, because the reader
    /// asks for the reason when the queue ends.
    pub(super) fn on_ended(&mut self, att: u32, why: String) {
        if let Some((_, reply)) = self.attaches.remove(&att) {
            // It ended before the reply: a source whose claim was still open.
            drop(reply.send(Err(Refusal::Ended(why.clone()))));
        }
        self.report_end(att, why);
    }

    /// Sends the reason for the end of an active attachment to its program.
    pub(super) fn report_end(&mut self, att: u32, why: String) {
        if let Some(ended) = self.ended.remove(&att) {
            // The program may be gone.
            drop(ended.send(why));
        }
    }

    pub(super) fn forget(&mut self, att: u32) {
        self.ended.remove(&att);
    }
}
