//! Deployments and attachments of local programs: their requests to the site manager, and the
//! replies.

use std::collections::{BTreeMap, BTreeSet};

use opus_apps::{AppRef, Spec};
use opus_core::{NodeId, OverlayId};
use opus_site::{AttachOptions, Command, Ending, Refusal, Role};
use opus_transport::data::Echo;
use tokio::sync::oneshot;

use super::ctx::RuntimeCtx;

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
    /// The id of the program.
    pub id: NodeId,
    /// The current spec.
    pub spec: Box<Spec>,
    /// Receives the reason if the node ends the attachment.
    pub ended: oneshot::Receiver<Ending>,
}

/// The requests of local programs that the site manager has not answered, and their attachments.
#[derive(Debug, Default)]
pub(super) struct Attachments {
    deploys: BTreeMap<u64, oneshot::Sender<DeployReply>>,
    attaches: BTreeMap<u32, PendingAttach>,
    /// For each active attachment, the channel that reports why it ended.
    ended: BTreeMap<u32, oneshot::Sender<Ending>>,
}

/// A request to attach.
#[derive(Debug)]
struct PendingAttach {
    role: Role,
    /// Whether the program was attached before.
    is_returning: bool,
    reply: oneshot::Sender<AttachReply>,
}

impl Attachments {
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
        options: AttachOptions,
    ) -> (u32, oneshot::Receiver<AttachReply>) {
        let (reply, answer) = oneshot::channel();
        let Ok(att) = u32::try_from(ctx.next_id()) else {
            drop(reply.send(Err(Refusal::Full("attachments since the node started"))));
            // No attachment has the id 0.
            return (0, answer);
        };
        let is_returning = !options.since.is_zero() || !options.positions.is_empty();
        self.attaches.insert(
            att,
            PendingAttach {
                role,
                is_returning,
                reply,
            },
        );
        // Frames can arrive before the site manager confirms the attachment.
        match role {
            Role::Source => {}
            Role::Sink => ctx.data.open_queue(att),
            Role::Peer => ctx.data.open_peer_queue(att),
        }
        ctx.site_command(Command::Attach {
            att,
            app,
            role,
            options,
        });
        (att, answer)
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
        (overlay, id): (OverlayId, NodeId),
        spec: Box<Spec>,
    ) -> bool {
        let Some(PendingAttach {
            role,
            is_returning,
            reply,
        }) = self.attaches.remove(&att)
        else {
            return true;
        };
        if role == Role::Peer {
            let echo = match (spec.is_reliable_group(), is_returning) {
                (false, _) => Echo::All,
                (true, false) => Echo::Earlier,
                (true, true) => Echo::None,
            };
            ctx.data.set_recipient(att, overlay, id, echo);
        }
        copy_members(ctx, overlay);
        let (ends, ended) = oneshot::channel();
        self.ended.insert(att, ends);
        let attached = Attached {
            att,
            app,
            overlay,
            id,
            spec,
            ended,
        };
        reply.send(Ok(attached)).is_ok()
    }

    pub(super) fn on_refused(&mut self, ctx: &RuntimeCtx, id: u64, reason: Refusal) {
        if let Some(reply) = self.deploys.remove(&id) {
            drop(reply.send(Err(reason)));
            return;
        }
        if let Ok(att) = u32::try_from(id)
            && let Some(PendingAttach { reply, .. }) = self.attaches.remove(&att)
        {
            ctx.data.close_queue(att);
            drop(reply.send(Err(reason)));
        }
    }

    /// Reports the end of an attachment. Call it before closing the frame queue, because the reader
    /// asks for the reason when the queue ends.
    pub(super) fn on_ended(&mut self, att: u32, why: Ending) {
        if let Some(PendingAttach { reply, .. }) = self.attaches.remove(&att) {
            // It ended before the reply: a source whose claim was still open.
            drop(reply.send(Err(Refusal::Ended(why.clone()))));
        }
        self.report_end(att, why);
    }

    /// Sends the reason for the end of an active attachment to its program.
    pub(super) fn report_end(&mut self, att: u32, why: Ending) {
        if let Some(ended) = self.ended.remove(&att) {
            // The program may be gone.
            drop(ended.send(why));
        }
    }

    /// Forgets an attachment, or a request for one.
    pub(super) fn forget(&mut self, att: u32) {
        self.attaches.remove(&att);
        self.ended.remove(&att);
    }
}

/// Passes the site manager's member list of an overlay to the tasks outside the loop.
pub(super) fn copy_members(ctx: &RuntimeCtx, overlay: OverlayId) {
    let list = ctx.site().member_list(overlay);
    ctx.data.members().update(ctx.now(), overlay, list);
    if let Some(spec) = ctx.site().spec(overlay) {
        let may_send = |node| ctx.site().allows(overlay, node, spec.sending_role());
        ctx.data.members().retain_departed(overlay, may_send);
    }
}

/// Drops the copied member lists that no attachment needs.
pub(super) fn prune_members(ctx: &RuntimeCtx) {
    let rows = ctx.site().attachments().into_iter();
    let attached: BTreeSet<OverlayId> = rows.map(|row| row.overlay).collect();
    let is_attached = |overlay| attached.contains(&overlay);
    ctx.data.members().prune(ctx.now(), is_attached);
}
