//! Gives the keys of sealed frames to a narrow audience, and fetches those of other senders.
//!
//! Each node seals with a key of its own, and remembers which nodes have it. It changes the key
//! when one of them leaves the audience.
//!
//! A member requests the key of each sender as soon as that is listed. If a frame still lacks its
//! key, the relay reports that each second, which drives the repeats.
//!
//! Members pass on the keys of senders that have left, because their frames may still be kept. The
//! sender does not learn of these holders, so it takes a new key whenever it returns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use opus_apps::{AppRef, PeerName, PermitRole};
use opus_core::{Bucket, Contact, NodeId, OverlayId, Time};
use opus_relay::{Command, PlainEnd, SealCommand, SealEvent, SealKey};
use rand::RngExt;

use crate::{
    access::{
        self, KeyGrant, KeyMessage, KeyStep,
        frame_keys::{KeySource, PLAIN_ENDS_MAX},
    },
    command::Event,
    ctx::Ctx,
};

/// Maximum holders of one key. Overflow: the key changes.
const HOLDERS_MAX: usize = 65_536;
/// Maximum keys of other nodes, and open requests: four for each sender. Overflow: the oldest key,
/// or any request, is forgotten until a frame needs it.
const KEYS_MAX: usize = 256;
/// Rate limit of requests, well below the one at which a peer penalises them. Overflow: the request
/// waits for the relay's next report.
const REQUESTS_PER_S: u32 = 32;
const REQUESTS_BURST: u32 = 256;
/// Reports, and so seconds, after which the frames of a sender that has left count as lost.
const REPORTS_MAX: u32 = 30;
/// Reports that cause a warning about a listed sender. Its frames keep waiting.
const WARNING_REPORTS: u32 = 10;
/// Reports between two requests to a silent sender. The first intervals double up to this.
const REPEAT_MAX: u32 = 8;
/// Other members that are asked at each report.
const MEMBERS_ASKED: usize = 2;

/// The keys of one membership, with what their decisions depend on.
#[derive(Debug)]
pub(crate) struct Sealing<'a> {
    pub(super) keyring: &'a mut FrameKeyring,
    pub(super) overlay: OverlayId,
    pub(super) app: &'a AppRef,
    /// Whether the relay has the overlay open.
    pub(super) is_open: bool,
    pub(super) has_programs: bool,
    /// The other nodes at which a listed program sends.
    pub(super) senders: BTreeSet<NodeId>,
    /// All members that this node knows, the neighbours first. They may repeat.
    pub(super) members: Vec<Contact>,
}

/// The keys of one overlay.
#[derive(Debug)]
pub(super) struct FrameKeyring {
    /// Present while the audience is narrow.
    own: Option<OwnKey>,
    /// What the relay has received last.
    relay_has: Option<SealKey>,
    /// The relay's [`SealEvent::Began`], while the audience is narrow.
    plain_ends: Option<Vec<PlainEnd>>,
    /// The listed senders' nodes, whose keys were requested in advance.
    prefetched: BTreeSet<NodeId>,
    grants: VecDeque<KeyGrant>,
    /// By node and key. Without a key, its plain ends are missing.
    missing: BTreeMap<(NodeId, Option<u64>), Reports>,
    requests: Bucket,
}

#[derive(Debug)]
struct OwnKey {
    key: SealKey,
    holders: BTreeSet<NodeId>,
}

/// How often the relay has reported one thing as missing.
#[derive(Clone, Copy, Debug, Default)]
struct Reports {
    all: u32,
    /// Since its node has left the sender list.
    unlisted: u32,
}

impl Sealing<'_> {
    /// Starts or ends the sealing as the spec demands, and changes the key after a removal.
    pub(crate) fn review(&mut self, ctx: &mut Ctx) {
        let overlay = self.overlay;
        if !is_secret(ctx, overlay) {
            self.keyring.own = None;
            self.keyring.plain_ends = None;
            self.keyring.prefetched.clear();
            return self.pass_own_key(ctx);
        }

        let is_sound = |own: &OwnKey| own.holders.iter().all(|&node| may_read(ctx, overlay, node));
        if self.keyring.own.as_ref().is_some_and(is_sound) {
            self.pass_own_key(ctx);
        } else {
            self.change_key(ctx);
        }
        self.prefetch_keys(ctx);
    }

    /// Changes the key of a sender that returns, because members may have passed it on.
    pub(crate) fn retire_shared_key(&mut self, ctx: &mut Ctx) {
        let own = self.keyring.own.as_ref();
        if own.is_some_and(|own| !own.holders.is_empty()) {
            self.change_key(ctx);
        }
    }

    /// Requests the keys of newly listed senders, so that their first frames need not wait.
    pub(crate) fn prefetch_keys(&mut self, ctx: &mut Ctx) {
        if self.keyring.own.is_none() || !self.has_programs {
            return;
        }

        for &node in self.senders.difference(&self.keyring.prefetched) {
            request(ctx, self.overlay, &self.contact(node), KeyStep::WantCurrent);
        }
        self.keyring.prefetched.clone_from(&self.senders);
    }

    pub(crate) fn on_event(&mut self, ctx: &mut Ctx, now: Time, event: &SealEvent) {
        match *event {
            SealEvent::Began(ref ends) => {
                let ends = ends.iter().take(PLAIN_ENDS_MAX).copied().collect();
                self.keyring.plain_ends = self.keyring.own.is_some().then_some(ends);
            }
            SealEvent::KeyMissing { node, id } if node == ctx.me.id => {
                let key = key_source(ctx, self.overlay).key(id);
                self.command_seals(ctx, SealCommand::Key { node, key });
            }
            SealEvent::KeyMissing { node, id } => match self.keyring.grant(node, id) {
                Some(grant) => {
                    let key = grant.key();
                    self.command_seals(ctx, SealCommand::Key { node, key });
                }
                None => self.on_missing(ctx, now, node, Some(id)),
            },
            SealEvent::PlainFrame(node) if node == ctx.me.id => {
                let ends = self.keyring.plain_ends.clone().unwrap_or_default();
                self.command_seals(ctx, SealCommand::PlainEnds { node, ends });
            }
            SealEvent::PlainFrame(node) => self.on_missing(ctx, now, node, None),
        }
    }

    /// Handles a message whose permit has been verified and kept.
    pub(crate) fn on_message(&mut self, ctx: &mut Ctx, from: NodeId, message: KeyMessage) {
        let overlay = self.overlay;
        // Direct messages to a listed node may have waited for this permit.
        if message.permit.is_some() && self.senders.contains(&from) {
            ctx.emit(Event::Members { overlay });
        }

        match message.step {
            KeyStep::WantCurrent | KeyStep::Want { .. } if !may_read(ctx, overlay, from) => {}
            KeyStep::WantCurrent => {
                if let Some(id) = self.keyring.own.as_ref().map(|own| own.key.id) {
                    self.give_own_key(ctx, from, id);
                }
            }
            KeyStep::Want { node, id } if node == ctx.me.id => self.give_own_key(ctx, from, id),
            KeyStep::Want { node, id } => {
                let version = ctx.directory.spec(overlay).map_or(0, |spec| spec.version);
                if let Some(grant) = self.keyring.grant(node, id)
                    && grant.version <= version
                    && !self.senders.contains(&node)
                {
                    send(ctx, overlay, from, KeyStep::Grant(Box::new(grant.clone())));
                }
            }
            KeyStep::Grant(grant) => self.on_grant(ctx, from, *grant),
            KeyStep::WantPlainEnds => {
                if let Some(ends) = self.keyring.plain_ends.clone() {
                    send(ctx, overlay, from, KeyStep::PlainEnds(ends));
                }
            }
            KeyStep::PlainEnds(ends) => {
                if self.keyring.missing.remove(&(from, None)).is_some() {
                    self.command_seals(ctx, SealCommand::PlainEnds { node: from, ends });
                }
            }
        }
    }

    fn give_own_key(&mut self, ctx: &mut Ctx, to: NodeId, id: u64) {
        send_own_key(ctx, self.overlay, [to], id);

        if let Some(own) = self.keyring.own.as_mut().filter(|own| own.key.id == id) {
            own.holders.insert(to);
            if own.holders.len() > HOLDERS_MAX {
                self.change_key(ctx);
            }
        }
    }

    fn on_grant(&mut self, ctx: &mut Ctx, from: NodeId, grant: KeyGrant) {
        let (node, id, keyring) = (grant.node, grant.id, &mut *self.keyring);
        let is_requested = keyring.missing.contains_key(&(node, Some(id)));
        let is_valid = if from == node {
            is_requested || keyring.prefetched.contains(&node)
        } else {
            is_requested && grant.is_signed(self.overlay)
        };
        if !is_valid || keyring.grant(node, id).is_some() {
            return;
        }

        let key = grant.key();
        keyring.missing.remove(&(node, Some(id)));
        if keyring.grants.len() >= KEYS_MAX {
            keyring.grants.pop_front();
        }
        keyring.grants.push_back(grant);
        self.command_seals(ctx, SealCommand::Key { node, key });
    }

    /// Handles one report that a frame of `node` waits for the key `id`, or for the plain ends.
    fn on_missing(&mut self, ctx: &mut Ctx, now: Time, node: NodeId, id: Option<u64>) {
        let is_listed = self.senders.contains(&node);
        let reports = self.keyring.count_report(node, id, is_listed);
        if reports.unlisted > REPORTS_MAX {
            return self.give_up(ctx, node, id);
        }
        if reports.all == WARNING_REPORTS && is_listed {
            let what = format!(
                "waits for the key of {}; this node must be in the audience, and reach that one",
                PeerName(node)
            );
            self.warn(ctx, &what);
        }

        let mut asked = Vec::new();
        if reports.all.is_power_of_two() || reports.all.is_multiple_of(REPEAT_MAX) {
            asked.push(self.contact(node));
        }
        if id.is_some() && reports.unlisted > 0 {
            let others = self.other_members(ctx, node);
            let count = MEMBERS_ASKED.min(others.len());
            let skipped = (reports.unlisted as usize - 1) * MEMBERS_ASKED;
            asked.extend(
                others
                    .into_iter()
                    .cycle()
                    .skip(skipped)
                    .take(count)
                    .cloned(),
            );
        }

        let step = id.map_or(KeyStep::WantPlainEnds, |id| KeyStep::Want { node, id });
        for contact in &asked {
            if self.keyring.requests.take(now) {
                request(ctx, self.overlay, contact, step.clone());
            }
        }
    }

    fn give_up(&mut self, ctx: &mut Ctx, node: NodeId, id: Option<u64>) {
        self.keyring.missing.remove(&(node, id));
        let what = format!(
            "skips frames of {}, which has left: no member can open or confirm them",
            PeerName(node)
        );
        self.warn(ctx, &what);

        let ends = Vec::new();
        let command = id.map_or(SealCommand::PlainEnds { node, ends }, |id| {
            SealCommand::Unavailable { node, id }
        });
        self.command_seals(ctx, command);
    }

    /// Takes a new key, and sends it to the connected holders that remain. The others request it.
    fn change_key(&mut self, ctx: &mut Ctx) {
        // The generation alone would repeat after the state was restored from a backup.
        let unique = [ctx.next_generation(), ctx.rng.random(), ctx.rng.random()];
        let (overlay, key) = (self.overlay, key_source(ctx, self.overlay).new_key(unique));

        let before = self.keyring.own.take().map(|own| own.holders);
        let mut holders = before.unwrap_or_default();
        holders.retain(|&node| ctx.is_connected(node) && may_read(ctx, overlay, node));

        if !holders.is_empty() {
            send_own_key(ctx, overlay, holders.iter().copied(), key.id);
        }
        self.keyring.own = Some(OwnKey { key, holders });
        self.pass_own_key(ctx);
    }

    fn pass_own_key(&mut self, ctx: &mut Ctx) {
        let key = self.keyring.own.as_ref().map(|own| own.key);
        if self.is_open && std::mem::replace(&mut self.keyring.relay_has, key) != key {
            self.command_seals(ctx, SealCommand::Own(key));
        }
    }

    fn command_seals(&self, ctx: &mut Ctx, command: SealCommand) {
        let overlay = self.overlay;
        ctx.relay(Command::Seal { overlay, command });
    }

    fn warn(&self, ctx: &mut Ctx, what: &str) {
        ctx.log("warn", "overlay", format!("{} {what}", self.app));
    }

    /// Returns `node` with its hint, if one is known.
    fn contact(&self, node: NodeId) -> Contact {
        let mut hinted = self
            .members
            .iter()
            .filter(|member| !member.hint.0.is_empty());
        let known = hinted.find(|member| member.id == node);
        known.cloned().unwrap_or_else(|| Contact::bare(node))
    }

    /// Returns the members that may have a key of `node`.
    fn other_members(&self, ctx: &Ctx, node: NodeId) -> Vec<&Contact> {
        let mut seen = BTreeSet::from([node, ctx.me.id]);
        let members = self.members.iter();
        members.filter(|member| seen.insert(member.id)).collect()
    }
}

impl FrameKeyring {
    /// Returns whether this node seals its frames.
    pub(super) const fn is_active(&self) -> bool {
        self.own.is_some()
    }

    /// Records that the relay has opened the overlay, and may have no key.
    pub(super) const fn on_relay_opened(&mut self) {
        self.relay_has = None;
    }

    fn grant(&self, node: NodeId, id: u64) -> Option<&KeyGrant> {
        let mut grants = self.grants.iter();
        grants.find(|grant| grant.node == node && grant.id == id)
    }

    fn count_report(&mut self, node: NodeId, id: Option<u64>, is_listed: bool) -> Reports {
        if self.missing.len() >= KEYS_MAX && !self.missing.contains_key(&(node, id)) {
            self.missing.pop_first();
        }

        let reports = self.missing.entry((node, id)).or_default();
        reports.all = reports.all.saturating_add(1);
        reports.unlisted = if is_listed { 0 } else { reports.unlisted + 1 };
        *reports
    }
}

impl Default for FrameKeyring {
    fn default() -> Self {
        Self {
            own: None,
            relay_has: None,
            plain_ends: None,
            prefetched: BTreeSet::new(),
            grants: VecDeque::new(),
            missing: BTreeMap::new(),
            requests: Bucket::new(REQUESTS_PER_S, REQUESTS_BURST),
        }
    }
}

/// Answers at a node that has left the overlay or has restarted. Others may still keep its frames.
pub(crate) fn answer_without_membership(ctx: &mut Ctx, from: NodeId, message: &KeyMessage) {
    let overlay = message.overlay;
    if let KeyStep::Want { node, id } = message.step
        && node == ctx.me.id
        && is_secret(ctx, overlay)
        && may_read(ctx, overlay, from)
    {
        send_own_key(ctx, overlay, [from], id);
    }
}

/// Returns whether `node` may read the frames of `overlay`.
pub(super) fn may_read(ctx: &Ctx, overlay: OverlayId, node: NodeId) -> bool {
    let Some(spec) = ctx.directory.spec(overlay) else {
        return false;
    };

    let allows = |role| ctx.access.allows(&ctx.directory, overlay, node, role);
    if spec.is_private() {
        ctx.access.may_connect(&ctx.directory, overlay, node)
            || (spec.requires(PermitRole::Serve) && allows(PermitRole::Serve))
    } else {
        allows(PermitRole::Receive)
    }
}

/// Returns whether the audience of `overlay` is narrow.
pub(super) fn is_secret(ctx: &Ctx, overlay: OverlayId) -> bool {
    let spec = ctx.directory.spec(overlay);
    spec.is_some_and(|spec| spec.is_private() || spec.requires(PermitRole::Receive))
}

fn key_source(ctx: &Ctx, overlay: OverlayId) -> KeySource<'_> {
    KeySource {
        node: ctx.me.id,
        secret: &ctx.config.access.secret,
        network: &ctx.config.network,
        overlay,
    }
}

fn send_own_key(ctx: &mut Ctx, overlay: OverlayId, to: impl IntoIterator<Item = NodeId>, id: u64) {
    let version = ctx.directory.spec(overlay).map_or(0, |spec| spec.version);
    let source = key_source(ctx, overlay);
    let grant = KeyGrant::sign(
        (source.node, source.secret),
        overlay,
        version,
        source.key(id),
    );

    for node in to {
        send(ctx, overlay, node, KeyStep::Grant(Box::new(grant.clone())));
    }
}

/// Sends a request, for which the exchange dials the node if necessary.
fn request(ctx: &mut Ctx, overlay: OverlayId, to: &Contact, step: KeyStep) {
    if !ctx.is_connected(to.id) {
        ctx.emit(Event::Contact(to.clone()));
    }
    send(ctx, overlay, to.id, step);
}

fn send(ctx: &mut Ctx, overlay: OverlayId, to: NodeId, step: KeyStep) {
    let permit = ctx.access.own_permit(&ctx.directory, overlay).map(Box::new);
    let message = access::Message::Keys(KeyMessage {
        overlay,
        permit,
        step,
    });
    ctx.emit(Event::Access(access::Command { to, message }));
}
