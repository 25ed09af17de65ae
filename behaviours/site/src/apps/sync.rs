//! Anti-entropy, which replicates specs and root announcements to every node.
//!
//! Newly connected peers send each other the first page of a digest. The receiver pulls the entries
//! that it lacks together with the next page, so it controls the pace. A change is pushed
//! immediately to all connected peers except its sender, and each forwards it if it is new there. A
//! digest to a random peer every minute recovers pushes that a full queue dropped. A home forwards
//! only to public nodes and within its local network.

use opus_apps::{App, AppRef, SignedApp, SignedError, overlay_of};
use opus_core::{NodeId, Offence, OverlayId, Time};
use rand::{RngExt, seq::SliceRandom};
use serde_bytes::ByteBuf;

use super::{
    directory::{Offered, Origin, Rejected},
    local::DirectoryCommand,
};
use crate::{
    command::{Event, Refusal},
    config,
    ctx::Ctx,
    timer::{Timer, jitter},
    wire::{DigestEntry, EPOCH_MAX, Message, RootAnnouncement},
};

/// Peers that a refresh asks. Some may be outdated or dead.
const REFRESH_PEERS: usize = 4;

/// The effects of a new spec version on this node's part in the application.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SpecChange {
    pub(crate) overlay: OverlayId,
    pub(crate) retired: bool,
    /// The new knob in thousandths, if the owner changed its setting.
    pub(crate) knob_milli: Option<u32>,
    /// Whether the class or the signing of frames has changed.
    pub(crate) class_changed: bool,
}

/// Handles a local deployment and emits its result. Returns the change if the spec is new.
pub(crate) fn deploy(ctx: &mut Ctx, id: u64, signed: &[u8], dry_run: bool) -> Option<SpecChange> {
    let origin = if dry_run {
        Origin::DryRun
    } else {
        Origin::Local
    };
    if ctx.is_guest(ctx.me.id) {
        let reason = Refusal::Denied("this machine is a guest, and so cannot deploy".to_owned());
        ctx.emit(Event::Refused { id, reason });
        return None;
    }

    match ctx.directory.offer(signed, origin) {
        Ok(_) if dry_run => confirm_dry_run(ctx, id, signed),
        Ok(Offered::Known(overlay)) => confirm(ctx, id, overlay),
        Ok(Offered::Fresh { overlay, replaced }) => {
            confirm(ctx, id, overlay);
            return Some(spread_spec(ctx, overlay, replaced.as_deref(), None));
        }
        Err(rejected) => {
            let reason = Refusal::from(rejected);
            ctx.emit(Event::Refused { id, reason });
        }
    }
    None
}

fn confirm(ctx: &mut Ctx, id: u64, overlay: OverlayId) {
    let known = ctx.directory.get(overlay).expect("the spec was stored");
    let (app, version) = (known.app.app.clone(), known.app.spec.version);
    ctx.emit(Event::Deployed { id, app, version });
}

/// Answers a dry run from the spec's own bytes, because the directory did not store it.
fn confirm_dry_run(ctx: &mut Ctx, id: u64, signed: &[u8]) {
    match SignedApp::decode(signed).and_then(|signed| signed.verify(&ctx.config.network)) {
        Ok(App { app, spec, .. }) => ctx.emit(Event::Deployed {
            id,
            app,
            version: spec.version,
        }),
        Err(error) => {
            let reason = Refusal::Spec(error.to_string());
            ctx.emit(Event::Refused { id, reason });
        }
    }
}

/// Handles a local request to the directory. Returns the changes of specs.
pub(crate) fn on_command(ctx: &mut Ctx, now: Time, command: DirectoryCommand) -> Vec<SpecChange> {
    match command {
        DirectoryCommand::Use(app) => use_name(ctx, &app),
        DirectoryCommand::Pin(app) => {
            ctx.directory.pin(&app);
            use_name(ctx, &app);
        }
        DirectoryCommand::Refresh { id, overlay } => refresh(ctx, now, id, overlay),
        DirectoryCommand::Forget(name) => ctx.directory.forget(&name),
        DirectoryCommand::Restore(local) => ctx.directory.restore(&local),
        DirectoryCommand::RestoreSpec(signed) => {
            if let Ok(Offered::Fresh { overlay, replaced }) =
                ctx.directory.offer(&signed, Origin::Idle)
            {
                return vec![spread_spec(ctx, overlay, replaced.as_deref(), None)];
            }
        }
        DirectoryCommand::Roster(roster) => {
            let (before, retired) = ctx.directory.set_roster(roster);
            ctx.access.on_roster(&ctx.directory, &before);
            let change = |overlay| SpecChange {
                overlay,
                retired: true,
                knob_milli: None,
                class_changed: false,
            };
            return retired.into_iter().map(change).collect();
        }
    }
    Vec::new()
}

fn refresh(ctx: &mut Ctx, now: Time, id: u64, overlay: OverlayId) {
    // Changes reach public nodes first.
    let mut peers = ctx.peers();
    peers.shuffle(&mut ctx.rng);
    peers.sort_by_key(|&peer| !ctx.is_helper(peer));

    for peer in peers.into_iter().take(REFRESH_PEERS) {
        ctx.directory.refreshes.on_request(now, id, peer);
        ctx.send_bulk(peer, Message::Refresh { overlay });
    }
}

/// Records a local use of `app`. If a full directory may have refused its spec, pulls it again.
pub(crate) fn use_name(ctx: &mut Ctx, app: &AppRef) {
    let Some(missing) = ctx.directory.use_name(app) else {
        return;
    };
    if let Some(owner) = missing.owner {
        let items = vec![overlay_of(&missing.name, &owner)];
        push(ctx, None, &Message::Pull { items, after: None });
    } else if let Some(peer) = ctx.random_peer() {
        // Digests have no names, so only a pass over the peer's whole directory can find it.
        let (items, after) = (Vec::new(), Some(OverlayId(0)));
        ctx.send_bulk(peer, Message::Pull { items, after });
    }
}

/// Handles the spec in a peer's `Have`, which may come with a `root`. Returns the change if the
/// spec is new.
pub(crate) fn on_spec(
    ctx: &mut Ctx,
    from: NodeId,
    signed: Option<&ByteBuf>,
    root: Option<&RootAnnouncement>,
) -> Option<SpecChange> {
    let running = root.filter(|root| !root.gone).map(|root| root.overlay);
    let Some(signed) = signed else {
        // The root strengthens the claim of a spec that found no place here.
        let items = vec![running.filter(|&it| ctx.directory.may_have_refused(it))?];
        ctx.send_bulk(from, Message::Pull { items, after: None });
        return None;
    };
    let origin = running.map_or(Origin::Idle, |_| Origin::Running);
    match ctx.directory.offer(signed, origin) {
        Ok(Offered::Fresh { overlay, replaced }) => {
            return Some(spread_spec(ctx, overlay, replaced.as_deref(), Some(from)));
        }
        Err(Rejected::Bad(SignedError::Malformed(_))) => ctx.penalise(from, Offence::Malformed),
        Err(Rejected::Bad(SignedError::Signature)) => ctx.penalise(from, Offence::Forged),
        // A spec that fails validation here may be valid in a newer release, so it is no offence.
        Ok(Offered::Known(_))
        | Err(
            Rejected::Bad(SignedError::Spec(_))
            | Rejected::Stale { .. }
            | Rejected::Unfit(_)
            | Rejected::Full,
        ) => {}
    }
    None
}

/// Pushes and logs a newly stored spec, and compares it with the version that it replaced.
fn spread_spec(
    ctx: &mut Ctx,
    overlay: OverlayId,
    replaced: Option<&App>,
    from: Option<NodeId>,
) -> SpecChange {
    if let Some(message) = have(ctx, overlay) {
        push(ctx, from, &message);
    }
    let known = ctx.directory.get(overlay).expect("the spec was stored");
    let App { app, spec, .. } = &known.app;
    let knob_changed = replaced.is_some_and(|old| old.spec.sla.knob_milli != spec.sla.knob_milli);
    let change = SpecChange {
        overlay,
        retired: spec.retired,
        knob_milli: knob_changed.then(|| spec.knob_milli()),
        class_changed: replaced.is_some_and(|old| {
            old.spec.class() != spec.class() || old.spec.is_signed() != spec.is_signed()
        }),
    };
    let state = if spec.retired { "retired" } else { "known" };
    let msg = format!("{app} version {} is {state}", spec.version);
    ctx.log("info", "app", msg);
    change
}

/// Stores and pushes a root announcement if it outranks the known one. Returns whether it did.
pub(crate) fn spread_root(
    ctx: &mut Ctx,
    from: Option<NodeId>,
    announcement: &RootAnnouncement,
) -> bool {
    if !ctx.directory.learn_root(announcement) {
        return false;
    }
    let message = Message::Have {
        signed: None,
        root: Some(announcement.clone()),
    };
    push(ctx, from, &message);
    true
}

/// Announces this node as the root, above all known roots. Returns its epoch.
pub(crate) fn outbid_root(ctx: &mut Ctx, overlay: OverlayId) -> u64 {
    let known = ctx.directory.root(overlay).map_or(0, |known| known.epoch);
    let known = known.max(ctx.access.lapsed_epoch(overlay));
    let epoch = ctx.next_root_epoch().max(known + 1).min(EPOCH_MAX);

    spread_own_root(ctx, overlay, epoch, false);
    epoch
}

pub(crate) fn spread_own_root(ctx: &mut Ctx, overlay: OverlayId, epoch: u64, gone: bool) {
    let mut announcement = RootAnnouncement {
        gone,
        boots: ctx.boots_beside(epoch),
        ..RootAnnouncement::new(overlay, ctx.me.clone(), epoch)
    };
    ctx.access.sign_root(&ctx.directory, &mut announcement);
    spread_root(ctx, None, &announcement);
}

/// Repeats this node's announcement with its present address and permit.
pub(crate) fn spread_own_address(ctx: &mut Ctx, overlay: OverlayId) {
    let known = ctx.directory.root(overlay);
    if let Some(mut announcement) = known.filter(|known| known.root.id == ctx.me.id).cloned() {
        announcement.root = ctx.me.clone();
        announcement.revision = announcement.revision.saturating_add(1);
        ctx.access.sign_root(&ctx.directory, &mut announcement);
        spread_root(ctx, None, &announcement);
    }
}

/// Sends the first digest page, unless the directory is empty.
pub(crate) fn send_digest(ctx: &mut Ctx, peer: NodeId) {
    if !ctx.directory.is_empty() {
        send_page(ctx, peer, None);
    }
}

/// Sends the periodic digest to a random peer.
pub(crate) fn on_timer(ctx: &mut Ctx, now: Time) {
    let Some(peer) = ctx.random_peer() else {
        return;
    };
    send_digest(ctx, peer);
    let interval = jitter(config::SYNC_INTERVAL, ctx.rng.random());
    ctx.timers.set(Timer::Sync, now + interval);
}

pub(crate) fn on_digest(ctx: &mut Ctx, from: NodeId, entries: &[DigestEntry], more: bool) {
    let items = ctx.directory.outdated(entries);
    let after = entries.last().map(|entry| entry.overlay).filter(|_| more);
    if !items.is_empty() || after.is_some() {
        ctx.send_bulk(from, Message::Pull { items, after });
    }
}

pub(crate) fn on_pull(ctx: &mut Ctx, from: NodeId, items: &[OverlayId], after: Option<OverlayId>) {
    for &overlay in items {
        if let Some(message) = have(ctx, overlay) {
            ctx.send_bulk(from, message);
        }
    }
    if after.is_some() {
        send_page(ctx, from, after);
    }
}

pub(crate) fn on_refresh(ctx: &mut Ctx, from: NodeId, overlay: OverlayId) {
    on_pull(ctx, from, &[overlay], None);
    ctx.send_bulk(from, Message::Refreshed);
}

fn send_page(ctx: &mut Ctx, peer: NodeId, after: Option<OverlayId>) {
    let (entries, more) = ctx.directory.page(after);
    let hash = (more && after.is_none()).then(|| ctx.directory.hash());
    ctx.send_bulk(
        peer,
        Message::Digest {
            entries,
            more,
            hash,
        },
    );
}

fn have(ctx: &Ctx, overlay: OverlayId) -> Option<Message> {
    ctx.directory.get(overlay).map(|known| Message::Have {
        signed: Some(ByteBuf::from(known.app.signed.encode())),
        root: known.root.clone(),
    })
}

/// Sends a change that came `from` a peer, or from this node.
fn push(ctx: &mut Ctx, from: Option<NodeId>, message: &Message) {
    // Other homes receive the change from their own public nodes.
    let spares_homes = from.is_some() && ctx.me.is_behind_router() && ctx.helper().is_some();
    for peer in ctx.peers() {
        let is_spared = spares_homes && !ctx.is_helper(peer) && !ctx.policy.exempt.contains(&peer);
        if Some(peer) != from && !is_spared {
            ctx.send_bulk(peer, message.clone());
        }
    }
}
