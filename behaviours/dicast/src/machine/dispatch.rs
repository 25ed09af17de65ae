//! Routing of commands, messages and timers to the parts of the machine.

use opus_core::{Deadline, Input, Machine, NodeId, Offence, Output, Time};
use opus_model::OptionalPosition;

use crate::{
    Command, Dicast, Event, Message,
    agent::{admit, eviction, grant, heartbeat, maintenance, merge, role, roster, split, transfer},
    audit::checks,
    config,
    ctx::Ctx,
    membership::{search, takeover, updates},
    slot_map::SetBits,
    timer::Timer,
    values::{key_sync, push, query, report, widths},
    wire::Heartbeat,
};

/// Maximum number of messages to itself that one input may cause; more would indicate a loop.
const LOOPBACK_MAX: usize = 4_096;

impl Machine for Dicast {
    const PROTOCOL: &'static str = opus_core::protocol!("dicast");
    type Command = Command;
    type Message = Message;
    type Event = Event;

    fn handle(&mut self, now: Time, input: Input<Command, Message>) {
        self.detect_stall(now);
        let keeps_position = keeps_position(&input);
        match input {
            Input::Command(command) => self.on_command(now, command),
            Input::Connected(peer) => self.ctx.links.on_connected(now, peer),
            Input::Disconnected(peer) => self.on_disconnected(now, peer),
            Input::DialFailed(peer) => self.on_dial_failed(now, peer),
            Input::Received { from, message } => {
                if self.ctx.links.admit(now, from) {
                    self.on_message(now, from, message);
                } else {
                    self.ctx.penalise(from, Offence::Flood);
                }
            }
        }
        if keeps_position && !self.ctx.has_loopback() {
            debug_assert!(
                agents(&self.ctx).all(|agent| self.ctx.links.is_kept(agent)),
                "the input changed the position"
            );
            self.ctx.flush_links();
        } else {
            self.finish_input(now);
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        self.detect_stall(now);
        let mut fired = false;
        // A message to this node may set another timer that is due immediately.
        while let Some(timer) = self.ctx.timers.pop_due(now) {
            self.on_timer(now, timer);
            self.drain_loopback(now);
            fired = true;
        }
        if fired {
            self.finish_input(now);
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.ctx.timers.next(Timer::reason)
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        Some(self.poll_boxed_output()?.map_message(|message| *message))
    }
}

impl Dicast {
    fn on_command(&mut self, now: Time, command: Command) {
        let ctx = &mut self.ctx;
        match command {
            Command::Start { id, seeds } => self.on_start(now, id, seeds),
            Command::Found { id, name, contacts } => self.on_found(now, id, name, contacts),
            Command::Measured { id, peer, rtt_us } => self.on_measured(now, id, peer, rtt_us),
            Command::Coordinate(position) => ctx.me.place = OptionalPosition::at(position),
            Command::Label { id, label } => self.on_label(id, label),
            Command::Hint(hint) => self.on_hint(now, hint),
            Command::Reachable(reachable) => ctx.me.reachable = reachable,
            Command::Set { id, key, sample } => key_sync::on_set(ctx, now, id, key, sample),
            Command::Unset { id, key } => key_sync::on_unset(ctx, now, id, key),
            Command::Spec { id, key, spec } => self.key_sync.on_spec(ctx, now, id, key, spec),
            Command::Leave => self.on_leave_command(now),
        }
    }

    fn on_message(&mut self, now: Time, from: NodeId, message: Message) {
        if self.ctx.me.running {
            self.route_message(now, from, message);
        }
    }

    fn route_message(&mut self, now: Time, from: NodeId, message: Message) {
        let Self {
            ctx,
            requests,
            relocation,
            ..
        } = self;
        match message {
            Message::Heartbeat(heartbeat) => heartbeat::on_heartbeat(ctx, now, from, &heartbeat),
            Message::AgentHeartbeat(heartbeat) => self.on_agent_heartbeat(now, from, &heartbeat),
            Message::Ping(nonce) => report::on_ping(ctx, now, from, nonce),
            Message::Pong(pong) => self.on_pong(now, from, pong),
            Message::IndirectPing(request) => requests.serve_indirect_ping(ctx, now, from, request),
            Message::PingResult(result) => self.on_ping_result(now, from, &result),
            Message::Join(join) => admit::on_join(ctx, now, from, &join),
            Message::Redirect(redirect) => self.on_redirect(now, from, redirect),
            Message::Welcome(welcome) => self.on_welcome(now, from, welcome),
            Message::Busy((level, retry)) => self.on_busy(now, from, level, retry),
            Message::GetView(tag) => roster::on_get_view(ctx, now, from, tag),
            Message::GetPath(tag) => roster::on_get_path(ctx, now, from, tag),
            Message::Path((tag, path)) => updates::on_path(ctx, now, from, tag, path),
            Message::NotMember(tag) => {
                updates::on_not_member(ctx, requests, relocation, now, from, tag);
            }
            Message::Leave(leave) => roster::on_leave(ctx, now, from, leave),
            Message::EntryUpdate(update) => {
                updates::on_entry_update(ctx, relocation, now, from, update);
            }
            Message::RoleClaim(claim) => grant::on_claim(ctx, now, from, claim),
            Message::Grant(grant) => {
                takeover::on_grant(ctx, relocation, &self.audits, now, from, grant);
            }
            Message::Fenced(fenced) => updates::on_fenced(ctx, relocation, now, from, &fenced),
            Message::Takeover(takeover) => updates::on_takeover(ctx, now, from, takeover),
            Message::Reshape(reshape) => grant::on_reshape(ctx, now, from, reshape),
            Message::Reshaped(reshaped) => {
                merge::on_reshaped(ctx, relocation, now, from, &reshaped);
            }
            Message::SplitProbe(poles) => split::on_split_probe(ctx, requests, now, from, poles),
            Message::SplitDelays(sides) => {
                split::on_split_delays(ctx, relocation, now, from, &sides);
            }
            Message::RoleTransfer(transfer) => {
                transfer::on_role_transfer(ctx, relocation, now, from, *transfer);
            }
            Message::Merge(merge) => merge::on_merge(ctx, now, from, merge),
            Message::Merged(merged) => merge::on_merged(ctx, now, from, &merged),
            Message::BecomeRoot(cluster) => maintenance::on_become_root(ctx, now, from, cluster),
            Message::Hello(hello) => self.tree_merge.on_hello(ctx, relocation, now, from, hello),
            Message::Push(push) => push::on_push(ctx, now, from, push),
            Message::PushAck(ack) => push::on_push_ack(ctx, now, from, &ack),
            Message::Widths(widths) => widths::on_widths(ctx, from, &widths),
            Message::GetFullReport(tag) => report::on_get_full_report(ctx, now, from, tag),
            Message::Specs(specs) => self.key_sync.on_specs(ctx, now, from, specs),
            Message::LabelCount(count) => self
                .colocation
                .on_label_count(ctx, relocation, now, from, &count),
            Message::Colocate(colocate) => relocation.on_colocate(ctx, now, from, &colocate),
            Message::Audit(audit) => self.audits.on_audit(ctx, now, from, &audit),
            Message::AuditReply(reply) => self.audits.on_audit_reply(ctx, now, from, reply),
            Message::Accusation(accusation) => {
                self.audits.on_accusation(ctx, now, from, accusation);
            }
            Message::ViewDigest(digest) => roster::on_view_digest(ctx, now, from, &digest),
            Message::ViewDelta(delta) => {
                updates::on_view_delta(ctx, relocation, now, from, delta);
            }
        }
    }

    fn drain_loopback(&mut self, now: Time) {
        for _ in 0..LOOPBACK_MAX {
            let Some(message) = self.ctx.poll_loopback() else {
                return;
            };
            self.on_message(now, self.ctx.id(), message);
        }
    }

    /// Runs after every input: handles messages to this node, updates the permanent connections and
    /// queues the driver's actions.
    fn finish_input(&mut self, now: Time) {
        self.drain_loopback(now);
        role::drop_if_outdated(&mut self.ctx);
        self.keep_connections(now);
        let root = self.ctx.tree.root_cluster();
        if let Some(root) = root.filter(|_| root != self.announced_root) {
            self.announced_root = Some(root);
            self.ctx.emit(Event::RootChanged(root));
        }
        self.ctx.flush_links();
    }

    /// Keeps connections open to this node's agents and to the parent used for audits.
    fn keep_connections(&mut self, now: Time) {
        if !self.ctx.links.keeps(kept_peers(&self.ctx)) {
            let kept = kept_peers(&self.ctx).collect();
            self.ctx.links.keep(now, kept);
        }
    }

    fn on_timer(&mut self, now: Time, timer: Timer) {
        let Self {
            ctx,
            requests,
            relocation,
            ..
        } = self;
        match timer {
            Timer::Tick => self.on_tick(now),
            Timer::JoinSearch(target) => search::ask_next(ctx, relocation, now, target),
            Timer::Relocation => relocation.on_attempt_due(ctx, now),
            Timer::AgentSilence(level) => {
                takeover::check_agent(ctx, requests, relocation, now, level);
            }
            Timer::MemberSilence(level) => eviction::check_leases(ctx, requests, now, level),
            Timer::Takeover(level) => takeover::on_claim_due(ctx, requests, relocation, now, level),
            Timer::Change(level) => maintenance::on_change_due(ctx, relocation, now, level),
            Timer::RoleTransfer(level) => {
                transfer::on_transfer_timeout(ctx, relocation, now, level);
            }
            Timer::Ping(nonce) => self.on_ping_timeout(now, nonce),
            Timer::IndirectPing(nonce) => self.on_indirect_ping_timeout(now, nonce),
            Timer::Measure(id) => self.on_measurement_done(now, id),
            Timer::Report(level) => report::on_report_due(ctx, now, level),
            Timer::Push(level) => push::on_push_due(ctx, now, level),
            Timer::Keys => self.key_sync.flood(ctx, now, None),
        }
    }

    fn on_tick(&mut self, now: Time) {
        self.ctx.timers.set(Timer::Tick, now + config::HEARTBEAT);
        self.ctx.health.end_round();
        self.release_memory(now);
        let Self {
            ctx,
            requests,
            relocation,
            ..
        } = self;

        ctx.links.sweep(now);
        for level in ctx.tree.membership_levels() {
            report::on_heartbeat_tick(ctx, now, level);
            takeover::check_agent(ctx, requests, relocation, now, level);
        }
        let roles = ctx.tree.roles.keys();
        for level in SetBits(roles.fold(0, |levels, level| levels | 1 << level)) {
            heartbeat::on_role_tick(ctx, requests, relocation, &self.colocation, now, level);
        }
        query::remember_tree_size(ctx, now);
        self.tree_merge.announce(ctx, now);
        self.directory.run_schedule(ctx, now);
        self.colocation.advance_searches(ctx, now);
        self.key_sync.expire_keys(ctx, now);
        self.audits.on_heartbeat_tick(ctx, relocation, now);
        self.try_finish_leaving(now);
    }
}

/// Whether an input leaves this node's clusters, agents and root as they are. These are the most
/// frequent inputs, and checking the position after each would cost several cache misses. A
/// connection for audits that one of them makes needless is kept until the next heartbeat.
const fn keeps_position(input: &Input<Command, Message>) -> bool {
    matches!(
        input,
        Input::Connected(_)
            | Input::Command(Command::Set { .. } | Command::Coordinate(_))
            | Input::Received {
                message: Message::Heartbeat(Heartbeat { child: None, .. })
                    | Message::Push(_)
                    | Message::PushAck(_)
                    | Message::Widths(_)
                    | Message::Ping(_),
                ..
            }
    )
}

/// Iterates over this node's agents and the parent used for audits.
fn kept_peers(ctx: &Ctx) -> impl Iterator<Item = NodeId> + Clone {
    agents(ctx).chain(checks::kept_connection(ctx))
}

/// Iterates over this node's agents, except for the node itself.
fn agents(ctx: &Ctx) -> impl Iterator<Item = NodeId> + Clone {
    let me = ctx.id();
    let agents = ctx.tree.memberships().map(|it| it.view.agent.id);
    agents.filter(move |agent| *agent != me)
}
