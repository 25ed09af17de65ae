//! The state machine, which passes each input to the application that it concerns.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Deadline, Input, Machine, NodeId, Output, OverlayId, Rng, Time};

use crate::{
    command::{Command, Event},
    ctx::SpreadCtx,
    holding::Holding,
    role::{HostingFacts, HostingRole},
    wire::{Holder, Message, Subject},
};

/// Interval between two polls of all applications.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The machine of one node.
#[derive(Debug)]
pub struct Spread {
    ctx: SpreadCtx,
    next_poll: Option<Time>,
    /// Bounded by the specs that the node knows.
    apps: BTreeMap<OverlayId, Holding>,
}

impl Spread {
    /// Creates a machine that follows no application.
    pub fn new(me: NodeId, rng: Rng) -> Self {
        Self {
            ctx: SpreadCtx::new(me, rng),
            next_poll: None,
            apps: BTreeMap::new(),
        }
    }

    /// This node's part in an application.
    pub fn holding(&self, app: OverlayId) -> Option<&Holding> {
        self.apps.get(&app)
    }

    /// This node's role in an application, whether or not the machine follows it.
    pub fn role(&self, now: Time, app: OverlayId, facts: HostingFacts) -> HostingRole {
        HostingRole::new(now, facts, self.holding(app))
    }

    /// This node's state in each application that it follows.
    pub fn own_reports(&self) -> impl Iterator<Item = (OverlayId, Holder)> {
        self.apps
            .iter()
            .map(|(&app, it)| (app, it.own_report(&self.ctx)))
    }

    fn on_command(&mut self, command: Command) -> Option<()> {
        let ctx = &mut self.ctx;
        match command {
            Command::Follow(me, apps) => {
                ctx.me = me;
                self.apps.retain(|app, holding| {
                    let stays = apps.contains_key(app);
                    if !stays {
                        holding.withdraw(ctx);
                    }
                    stays
                });
                for (app, terms) in apps {
                    self.next_poll.get_or_insert(ctx.now);
                    match self.apps.get_mut(&app) {
                        Some(holding) => holding.set_terms(ctx, terms),
                        None => drop(self.apps.insert(app, Holding::new(ctx, app, terms))),
                    }
                }
            }
            Command::Inventory(app, pieces) => {
                let holding = self.apps.get_mut(&app)?;
                holding.transfer.set_inventory(ctx.now, &pieces);
                holding.poll(ctx);
            }
            Command::Written(piece) => {
                let holding = self
                    .apps
                    .get_mut(&piece.app)
                    .filter(|it| it.terms.manifest == piece.manifest)?;
                holding.transfer.on_written(ctx.now, piece.number);
                holding.drain(ctx);
            }
            Command::Send(to, piece, bytes) => {
                let holding = self
                    .apps
                    .get_mut(&piece.app)
                    .filter(|it| it.terms.manifest == piece.manifest)?;
                // The node may have been removed during the read.
                if holding.terms.allows(to) {
                    holding.transfer.send_piece(to, piece.number, bytes);
                    holding.drain(ctx);
                }
            }
            Command::Need(app, digest) => {
                let holding = self.apps.get_mut(&app)?;
                holding.transfer.need(ctx.now, digest);
                holding.drain(ctx);
            }
            Command::Entry {
                app,
                entry,
                is_urgent,
            } => {
                ctx.entries.remove(&app);
                ctx.entries.extend(entry.map(|entry| (app, entry)));
                if is_urgent {
                    self.apps.get_mut(&app)?.on_new_entry(ctx);
                }
            }
            Command::Lines(app, first, next, lines) => {
                let origin = self.apps.get(&app)?.terms.origin;
                ctx.send(origin, app, Subject::Lines(first, next, lines));
            }
        }
        Some(())
    }
}

impl Machine for Spread {
    const PROTOCOL: &'static str = opus_core::protocol!("fetch");
    type Command = Command;
    type Message = Message;
    type Event = Event;

    fn handle(&mut self, now: Time, input: Input<Command, Message>) {
        self.ctx.now = now;
        match input {
            // A command may refer to a release that has been replaced since.
            Input::Command(command) => self.on_command(command).unwrap_or_default(),
            Input::Connected(peer) => {
                if self.ctx.connected.insert(peer) {
                    self.apps.values_mut().for_each(|it| it.on_connected(peer));
                }
            }
            Input::Disconnected(peer) => {
                self.ctx.connected.remove(&peer);
                for holding in self.apps.values_mut() {
                    holding.on_disconnected(now, peer);
                }
            }
            Input::DialFailed(_) => {}
            Input::Received {
                from,
                message: Message(app, subject),
            } => {
                if let Some(holding) = self.apps.get_mut(&app) {
                    holding.on_message(&mut self.ctx, from, subject);
                }
            }
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        if self.next_poll.is_none_or(|at| at > now) {
            return;
        }
        self.ctx.now = now;
        let is_active = self.ctx.expire() || !self.apps.is_empty();
        self.next_poll = is_active.then_some(now + POLL_INTERVAL);
        self.ctx
            .turns
            .count(now, self.apps.values().filter_map(Holding::root));

        // The first of each root takes the turn, if one is due.
        let mut holdings: Vec<_> = self.apps.values_mut().collect();
        holdings.sort_by_key(|holding| holding.promised_report);
        for holding in holdings {
            holding.poll(&mut self.ctx);
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.next_poll.map(|at| Deadline {
            at,
            reason: "content poll",
        })
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.ctx.outputs.pop_front()
    }
}
