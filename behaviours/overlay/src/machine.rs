//! The state machine, which dispatches inputs and timers to the memberships.

use opus_core::{Contact, Deadline, FlatMap, Input, Machine, NodeId, Output, OverlayId, Rng, Time};
use opus_model::Position;

use crate::{
    Capacity, Command, Config, Event, Message, OverlayKind, Refusal, StarvationStatus, Status,
    local::{Local, Timer},
    member::Member,
    price::LocalPrices,
    spanner::MeshCtx,
    wire::{
        ALPHA_MILLI, Body, Heartbeat, LeaveReason, Purpose, Reason, SwitchDecision, SwitchReply,
        UNBOUNDED,
    },
};

/// All overlay memberships of one node. The crate documentation describes the protocol, and
/// [`Machine`] the calling convention.
#[derive(Debug)]
pub struct Overlay {
    local: Local,
    /// At most `Config::overlays_max`. Overflow: `Join` is refused.
    members: FlatMap<OverlayId, Member>,
    /// The capacity for the next `Join`.
    joining: Option<(OverlayId, Capacity)>,
}

impl Overlay {
    /// Creates the machine of node `id`, without memberships.
    pub fn new(id: NodeId, config: Config, rng: Rng) -> Self {
        Self {
            local: Local::new(id, config, rng),
            members: FlatMap::new(),
            joining: None,
        }
    }

    /// The overlays that this node has joined, in ascending order.
    pub fn overlays(&self) -> impl Iterator<Item = OverlayId> {
        self.members.keys().copied()
    }

    /// Current state of `overlay`, or `None` if this node is not a member.
    pub fn status(&self, overlay: OverlayId) -> Option<Status> {
        Some(self.members.get(&overlay)?.status(&self.local))
    }

    /// The starving parents in `overlay`; none if this node is not a member.
    pub fn starvation(&self, overlay: OverlayId) -> StarvationStatus {
        let member = self.members.get(&overlay);
        member.map_or_default(|it| it.starvation(&self.local))
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each command")]
    fn on_command(&mut self, command: Command) {
        match command {
            Command::Join {
                id,
                overlay,
                root,
                kind,
                cap,
            } => {
                let joined = self.join(overlay, root, kind, cap);
                self.refuse(id, joined);
            }
            Command::Leave { id, overlay } => {
                let left = self.leave(overlay);
                self.refuse(id, left);
            }
            Command::SetKnob {
                id,
                overlay,
                alpha_milli,
            } => {
                let result = self.set_knob(overlay, alpha_milli);
                self.refuse(id, result);
            }
            Command::Introduce {
                overlay,
                members,
                near,
            } => self.on_member(overlay, |member, local| {
                let most = members.len().min(64);
                member.on_introduced(local, &members[..most], near);
            }),
            Command::Measured {
                peer,
                rtt_us,
                floor_us,
                coordinate,
            } => self.on_measured(peer, rtt_us, floor_us, coordinate.map(Position::from)),
            Command::Sample { overlay } => self.sample(overlay),
            Command::Try { overlay, parent } => {
                self.on_member(overlay, |member, local| {
                    member.on_slot_reserved(local, parent);
                });
            }
            Command::Guests { overlay, guests } => {
                self.on_member(overlay, |member, _| member.set_guests(guests));
            }
            Command::Lend { overlay, lends } => self.lend(overlay, lends),
            Command::Cap { overlay, capacity } => self.set_capacity(overlay, capacity),
            Command::Rate { overlay, rate } => {
                self.on_member(overlay, |member, local| member.announce_rate(local, rate));
            }
            Command::Liveness {
                overlay,
                peer,
                is_silent,
            } => self.on_member(overlay, |it, local| it.on_liveness(local, peer, is_silent)),
            Command::Forged { overlay, peer } => {
                self.on_member(overlay, |member, local| member.on_forged(local, peer));
            }
            Command::Progress {
                overlay,
                progress,
                deadline,
            } => {
                self.on_member(overlay, |it, local| {
                    it.on_progress(local, progress, deadline);
                });
            }
            Command::Suspect(peer) => self.suspect(peer),
            Command::Retire(peer) => self.retire(peer),
            Command::Coordinate(coordinate) => self.local.position = Some(coordinate.into()),
            Command::Hint(hint) => self.local.hint = hint,
            Command::Price { half_us } => self.reprice(|it| it.set_half(half_us)),
            Command::Surcharge { half_us } => self.reprice(|it| it.set_surcharge(half_us)),
            Command::Provider(provider) => self.reprice(|it| it.set_provider(provider)),
            Command::LinkCost { peer, cost_us } => self.reprice(|it| it.set_link(peer, cost_us)),
            Command::Reroot { overlay, root } => {
                self.on_member(overlay, |member, local| member.reroot(local, root));
            }
        }
    }

    fn set_capacity(&mut self, overlay: OverlayId, capacity: Capacity) {
        if self.members.contains_key(&overlay) {
            self.on_member(overlay, |member, local| {
                member.set_capacity(local, capacity);
            });
        } else {
            self.joining = Some((overlay, capacity));
        }
    }

    fn sample(&mut self, overlay: OverlayId) {
        let member = self.members.get_mut(&overlay);
        let members = member.map_or_else(Vec::new, |member| member.sample(&mut self.local));
        self.local.event(Event::Sample { overlay, members });
    }

    fn reprice(&mut self, change: impl FnOnce(&mut LocalPrices)) {
        change(&mut self.local.prices);
        self.on_members(Member::on_prices_changed);
    }

    fn join(
        &mut self,
        overlay: OverlayId,
        root: Contact,
        kind: OverlayKind,
        cap: u8,
    ) -> Result<(), Refusal> {
        if self.members.contains_key(&overlay) {
            return Err(Refusal::Member);
        }
        let is_valid = match kind {
            OverlayKind::Last { alpha_milli } => {
                alpha_milli == UNBOUNDED || ALPHA_MILLI.contains(&alpha_milli)
            }
            OverlayKind::Spanner { k_milli } => ALPHA_MILLI.contains(&k_milli),
        };
        if !is_valid {
            return Err(Refusal::Knob);
        }
        if self.members.len() >= self.local.config.overlays_max {
            return Err(Refusal::TooMany);
        }
        let mut member = Member::new(&self.local, overlay, root, kind, cap);
        if let Some((_, capacity)) = self.joining.take_if(|(joining, _)| *joining == overlay) {
            member.set_capacity(&mut self.local, capacity);
        }
        self.members.insert(overlay, member);
        self.local.overlays = self.members.len();
        self.on_member(overlay, Member::start);
        Ok(())
    }

    fn lend(&mut self, overlay: OverlayId, lends: bool) {
        let helped = &mut self.local.helped;
        if !lends {
            helped.remove(&overlay);
        } else if helped.len() < self.local.config.overlays_max {
            helped.insert(overlay);
        }
    }

    fn leave(&mut self, overlay: OverlayId) -> Result<(), Refusal> {
        let member = self.members.remove(&overlay).ok_or(Refusal::NotMember)?;
        self.local.overlays = self.members.len();
        member.leave(&mut self.local);
        for timer in [
            Timer::Tick,
            Timer::Heartbeat,
            Timer::Switch,
            Timer::Search,
            Timer::Mesh,
            Timer::Starvation,
        ] {
            self.local.timers.clear(timer(overlay));
        }
        Ok(())
    }

    fn set_knob(&mut self, overlay: OverlayId, alpha_milli: u32) -> Result<(), Refusal> {
        let member = self.members.get_mut(&overlay).ok_or(Refusal::NotMember)?;
        if !member.tree().is_root(&self.local) {
            return Err(Refusal::NotRoot);
        }
        if !ALPHA_MILLI.contains(&alpha_milli) {
            return Err(Refusal::Knob);
        }
        if member.tree().knob_milli() != alpha_milli {
            member.set_knob(&mut self.local, alpha_milli);
        }
        Ok(())
    }

    fn refuse(&mut self, id: u64, result: Result<(), Refusal>) {
        if let Err(reason) = result {
            self.local.event(Event::Refused { id, reason });
        }
    }

    fn on_measured(
        &mut self,
        peer: NodeId,
        rtt_us: Option<u32>,
        floor_us: u32,
        position: Option<Position>,
    ) {
        let local = &mut self.local;
        let rtt_us = rtt_us.map(|rtt| rtt.clamp(1, crate::wire::RTT_US_MAX));
        local.rtts.on_measured(local.now, peer, rtt_us, position);
        self.on_members(|member, local| {
            if let Some(rtt_us) = rtt_us {
                member.on_root_measured(local, peer, floor_us.clamp(1, rtt_us));
            }
            member.on_measured(local, peer, rtt_us, position);
        });
    }

    fn suspect(&mut self, peer: NodeId) {
        let members = || self.members.values();
        let relied_on = members().any(|member| member.relies_on(peer));
        let known = members().any(|member| member.knows(peer));
        if known && !relied_on {
            self.dismiss(peer);
        }
    }

    fn retire(&mut self, peer: NodeId) {
        let used = |member: &Member| member.relies_on(peer) || member.knows(peer);
        if self.members.values().any(used) {
            // Dismiss the peer first, so that the parent search that may follow skips it.
            self.dismiss(peer);
            self.on_disconnected(peer);
        }
    }

    /// Removes `peer` from all views, and treats it as unreachable for a minute or until it sends a
    /// message.
    fn dismiss(&mut self, peer: NodeId) {
        let now = self.local.now;
        self.local.rtts.on_measured(now, peer, None, None);
        self.on_members(|member, local| member.forget(local, peer));
    }

    fn on_message(&mut self, from: NodeId, message: Message) {
        if !self.local.connections.connected(from) {
            self.on_connected(from);
        }
        if !self.local.admit(from) {
            return;
        }
        self.local.rtts.mark_reachable(from);
        let Message {
            overlay,
            epoch,
            body,
        } = message;
        if !self.members.contains_key(&overlay) {
            self.on_unknown_overlay(from, overlay, &body);
            return;
        }
        self.on_member(overlay, |member, local| match body {
            Body::Gossip(gossip) => member.on_gossip(local, from, &gossip),
            Body::Offer(offer) => member.on_offer(local, from, epoch, &offer),
            Body::Claim(claim) => member.on_claim(local, from, &claim),
            Body::Flip(reversal) => member.on_reversal(local, from, *reversal),
            Body::Verdict(reply) => member.on_switch_reply(local, from, epoch, *reply),
            Body::Beat(heartbeat) => match *heartbeat {
                Heartbeat::Down(down) => member.on_down(local, from, epoch, down),
                Heartbeat::Up(up) => member.on_up(local, from, epoch, &up),
            },
            Body::Leave(leave) => member.on_leave(local, from, leave),
            Body::Mesh(message) => member.on_mesh(local, from, *message),
        });
    }

    /// Answers a message for an overlay that this node has not joined.
    fn on_unknown_overlay(&mut self, from: NodeId, overlay: OverlayId, body: &Body) {
        let answer = match body {
            Body::Offer(offer) => Body::Verdict(Box::new(SwitchReply {
                of: from,
                serial: offer.serial,
                answer: SwitchDecision::Refuse {
                    reason: Reason::NotMember,
                    hints: Vec::new(),
                    standing: None,
                },
            })),
            Body::Beat(_) | Body::Claim(_) => no_edge(),
            Body::Gossip(gossip) if gossip.purpose != Purpose::Answer => no_edge(),
            Body::Mesh(message) => {
                MeshCtx::new(&mut self.local, overlay, 0).refuse(from, message);
                return;
            }
            Body::Gossip(_) | Body::Verdict(_) | Body::Flip(_) | Body::Leave(_) => return,
        };
        let message = Message {
            overlay,
            epoch: 0,
            body: answer,
        };
        self.local.send(from, message);
    }

    fn on_connected(&mut self, peer: NodeId) {
        self.local.on_connected(peer);
        self.on_members(|member, local| member.on_connected(local, peer));

        let punches = &mut self.local.connections.punches;
        if let Some(attempt) = punches.on_connected(self.local.now, peer) {
            self.on_member(attempt.overlay, |member, local| {
                member.on_punched(local, attempt.contact);
            });
        }
    }

    fn on_disconnected(&mut self, peer: NodeId) {
        self.local.on_disconnected(peer);
        self.on_members(|member, local| member.on_disconnected(local, peer));
    }

    fn on_timer(&mut self, timer: Timer) {
        match timer {
            Timer::Sweep => self.sweep(),
            Timer::Tick(overlay) => self.on_member(overlay, Member::on_tick),
            Timer::Heartbeat(overlay) => self.on_member(overlay, Member::on_heartbeat_timer),
            Timer::Switch(overlay) => self.on_member(overlay, Member::on_switch_timeout),
            Timer::Search(overlay) => self.on_member(overlay, Member::on_search_timer),
            Timer::Starvation(overlay) => self.on_member(overlay, Member::review_starvation),
            Timer::Mesh(overlay) => self.on_member(overlay, Member::on_mesh_timer),
        }
    }

    fn sweep(&mut self) {
        let members = &self.members;
        let needed = |peer| members.values().any(|member| member.has_edge(peer));
        self.local.sweep(needed);
    }

    /// Applies `act` to one membership, if it exists.
    fn on_member(&mut self, overlay: OverlayId, act: impl FnOnce(&mut Member, &mut Local)) {
        if let Some(member) = self.members.get_mut(&overlay) {
            member.mutate(&mut self.local, act);
        }
    }

    fn on_members(&mut self, mut act: impl FnMut(&mut Member, &mut Local)) {
        for member in self.members.values_mut() {
            member.mutate(&mut self.local, &mut act);
        }
    }
}

impl Machine for Overlay {
    const PROTOCOL: &'static str = opus_core::protocol!("overlay");
    type Command = Command;
    type Message = Message;
    type Event = Event;

    fn handle(&mut self, now: Time, input: Input<Command, Message>) {
        self.local.now = now;
        match input {
            Input::Command(command) => self.on_command(command),
            Input::Connected(peer) => self.on_connected(peer),
            Input::Disconnected(peer) | Input::DialFailed(peer) => self.on_disconnected(peer),
            Input::Received { from, message } => self.on_message(from, message),
        }
        self.local.flush();
    }

    fn handle_timeout(&mut self, now: Time) {
        self.local.now = now;
        while let Some(timer) = self.local.timers.pop_due(now) {
            self.on_timer(timer);
        }
        self.local.flush();
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.local.timers.next(|timer| match timer {
            Timer::Sweep => "sweep",
            Timer::Tick(_) => "tick",
            Timer::Heartbeat(_) => "heartbeat",
            Timer::Switch(_) => "pending parent switch",
            Timer::Search(_) => "parent search",
            Timer::Starvation(_) => "starvation",
            Timer::Mesh(_) => "spanner update",
        })
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.local.outputs.pop_front()
    }
}

fn no_edge() -> Body {
    Body::Leave(crate::wire::Leave {
        why: LeaveReason::NoEdge,
        to: None,
    })
}

#[cfg(test)]
impl Overlay {
    /// Whether `peer` is in the view or the pool of `overlay`.
    pub(crate) fn knows(&self, overlay: OverlayId, peer: NodeId) -> bool {
        self.members.get(&overlay).unwrap().knows(peer)
    }

    /// Costs of the edges above the parent, nearest first, according to the known path.
    pub(crate) fn path_costs_us(&self, overlay: OverlayId) -> Vec<u32> {
        self.members.get(&overlay).unwrap().tree().path_costs_us()
    }

    /// Total number of entries in all collections.
    pub(crate) fn state_len(&self) -> usize {
        let members = self.members.values().map(Member::state_len).sum::<usize>();
        members + self.local.state_len()
    }
}
