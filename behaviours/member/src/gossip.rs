//! The protocol `roster`: spreads the roster over direct connections, and calls the roll.
//!
//! The ends of a new connection compare their rosters, and send each other the buckets that
//! differ. After that, each passes on what it learns. Nothing is sent while nothing changes, and
//! the machine never dials.

mod link;
mod roll;
#[cfg(test)]
mod tests;
mod wire;

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    fmt::Debug,
    sync::Arc,
    time::Duration,
};

use opus_core::{Deadline, Input, Lane, Machine, NodeId, Offence, Output, Rng, Time, Timers};

pub use self::wire::RosterMessage;
use self::{
    link::RosterLink,
    roll::{PEERS_MAX, RollCall},
    wire::Body,
};
use crate::{admission::Admission, roster::StatementError, statement::Statement};

/// News waits this long for more news. A node with many peers waits longer, up to the maximum.
const BATCH_MIN: Duration = Duration::from_millis(50);
const BATCH_PER_PEER: Duration = Duration::from_millis(3);
const BATCH_MAX: Duration = Duration::from_secs(1);

/// The state that the machine shares with the handshakes of new connections.
pub trait SharedAdmission: Debug + Send + Sync {
    /// Calls `change` once, with the state and the seconds since the Unix epoch.
    fn with(&self, change: &mut dyn FnMut(&mut Admission, u64));
}

/// A request of the local node. Neither can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RosterCommand {
    /// The admission may have new statements.
    Spread,
    /// Calls the roll, unless the last call is younger than this.
    Call(Duration),
}

/// The machine of the protocol `roster`.
#[derive(Debug)]
pub struct RosterGossip {
    admission: Arc<dyn SharedAdmission>,
    state: GossipState,
}

#[derive(Debug)]
struct GossipState {
    me: NodeId,
    rng: Rng,
    timers: Timers<Timer>,
    /// Drained after each input, which bounds its length.
    outputs: VecDeque<Output<RosterMessage, Infallible>>,
    links: BTreeMap<NodeId, RosterLink>,
    roll: RollCall,
    /// The roster's serial when news was last scheduled.
    serial: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    News,
    Roll,
    Absences,
    Links,
}

impl RosterGossip {
    /// Creates the machine of the node `me`.
    pub fn new(me: NodeId, admission: Arc<dyn SharedAdmission>, rng: Rng) -> Self {
        let state = GossipState {
            me,
            rng,
            timers: Timers::new(4),
            outputs: VecDeque::new(),
            links: BTreeMap::new(),
            roll: RollCall::default(),
            serial: 0,
        };
        Self { admission, state }
    }

    /// Returns whether `node` has answered the roll call, or the one before an unfinished call.
    pub fn is_online(&self, now: Time, node: NodeId) -> bool {
        node == self.state.me || self.state.roll.is_online(now, node)
    }

    /// Returns whether the roll call has had the time to find all machines.
    pub fn is_roll_complete(&self, now: Time) -> bool {
        self.state.roll.is_complete(now)
    }

    /// Returns whether all connected members have acknowledged this roster.
    pub fn has_spread(&self) -> bool {
        let mut links = self.state.links.values();
        links.all(|link| link.has_sent(self.state.serial))
    }

    fn run(&mut self, now: Time, step: impl FnOnce(&mut GossipState, &mut Admission, u64)) {
        let mut step = Some(step);
        self.admission.with(&mut |admission, now_s| {
            if let Some(step) = step.take() {
                step(&mut self.state, admission, now_s);
                self.state.schedule_news(now, admission, now_s);
            }
        });
    }
}

impl Machine for RosterGossip {
    const PROTOCOL: &'static str = opus_core::protocol!("roster");
    type Command = RosterCommand;
    type Message = RosterMessage;
    type Event = Infallible;

    fn handle(&mut self, now: Time, input: Input<RosterCommand, RosterMessage>) {
        self.run(now, |state, admission, now_s| match input {
            Input::Command(RosterCommand::Spread) => admission.announce_self(now_s),
            Input::Command(RosterCommand::Call(age_max)) => {
                if state.roll.is_due(now, age_max) {
                    state.start_call(now, admission);
                }
            }
            Input::Connected(peer) => {
                admission.roster.note_contact(now_s, peer);
                state.on_connected(now, admission, peer);
            }
            Input::Disconnected(peer) => {
                admission.roster.note_contact(now_s, peer);
                state.links.remove(&peer);
            }
            Input::DialFailed(_) => {}
            Input::Received { from, message } => {
                state.on_message(now, admission, now_s, from, message.0);
            }
        });
    }

    fn handle_timeout(&mut self, now: Time) {
        while let Some(timer) = self.state.timers.pop_due(now) {
            self.run(now, |state, admission, _| match timer {
                Timer::News => state.send_news(now, admission),
                Timer::Roll => state.send_roll(admission),
                Timer::Absences => admission.report_absent(state.roll.present()),
                Timer::Links => state.review_links(now, admission),
            });
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.state.timers.next(|_| "roster")
    }

    fn poll_output(&mut self) -> Option<Output<RosterMessage, Infallible>> {
        self.state.outputs.pop_front()
    }
}

impl GossipState {
    fn on_connected(&mut self, now: Time, admission: &Admission, peer: NodeId) {
        if self.links.len() >= PEERS_MAX {
            return;
        }

        let link = RosterLink::new(now, &admission.roster);
        self.send(peer, link.greeting());
        self.links.insert(peer, link);
        self.timers
            .set_earliest(Timer::Links, now + link::GREETING_TIME);
    }

    fn on_message(
        &mut self,
        now: Time,
        admission: &mut Admission,
        now_s: u64,
        from: NodeId,
        body: Body,
    ) {
        let Some(link) = self.links.get_mut(&from) else {
            return;
        };
        if !link.on_message(now) {
            return self
                .outputs
                .push_back(Output::Penalise(from, Offence::Flood));
        }

        let is_greeting = matches!(body, Body::Digest(_) | Body::Summary { .. });
        match body {
            Body::Digest(digest) => match link.on_digest(digest, &admission.roster) {
                Some(summary) => self.send(from, summary),
                None => on_compared(admission, now_s, self.me, from),
            },
            Body::Summary {
                buckets,
                wants_reply,
            } => {
                link.on_summary(&buckets, &admission.roster);
                if wants_reply {
                    self.send(from, link::summary(&admission.roster, false));
                }
                self.send_page(now, admission, from);
            }
            Body::Page {
                statements,
                is_last,
            } => {
                self.on_page(admission, now_s, from, statements);
                if is_last {
                    on_compared(admission, now_s, self.me, from);
                }
            }
            Body::Ack => {
                if link.on_ack() {
                    self.send_page(now, admission, from);
                }
            }
            Body::Roll(roll) => self.on_roll(now, admission, from, &roll),
        }

        // A connection proves too little, since a peer of another wire makes one too.
        if is_greeting {
            self.note_present(now, from);
        }
        if self.links[&from].has_news(admission.roster.serial()) {
            self.timers
                .set_earliest(Timer::News, now + self.batch_time());
        }
        if self.roll.is_open(now) && self.roll.has_news_for(&self.links[&from]) {
            self.timers
                .set_earliest(Timer::Roll, now + roll::batch_time(self.links.len()));
        }
    }

    fn on_page(
        &mut self,
        admission: &mut Admission,
        now_s: u64,
        from: NodeId,
        statements: Vec<Statement>,
    ) {
        for statement in statements {
            if admission.accept(now_s, statement, Some(from)) == Err(StatementError::Forged) {
                return self
                    .outputs
                    .push_back(Output::Penalise(from, Offence::Forged));
            }
        }
        self.send(from, Body::Ack);
    }

    fn on_roll(&mut self, now: Time, admission: &Admission, from: NodeId, roll: &wire::Roll) {
        if self.roll.is_outdated_by(roll.call) {
            self.join_call(now, admission, roll.call);
        } else if self.roll.is_new_request(now, roll.call) {
            self.start_call(now, admission);
        }

        let link = self.links.get_mut(&from).expect("the caller has found it");
        if self.roll.merge(from, link, roll, &admission.roster.nodes()) {
            self.timers
                .set_earliest(Timer::Roll, now + roll::batch_time(self.links.len()));
        }
    }

    fn start_call(&mut self, now: Time, admission: &Admission) {
        let call = self.roll.next_call(&mut self.rng);
        self.join_call(now, admission, call);
        self.send_roll(admission);
    }

    fn join_call(&mut self, now: Time, admission: &Admission, call: wire::CallId) {
        let members = admission.machines().into_iter();
        let members =
            members.filter(|machine| machine.is_current() && !machine.inviters.is_empty());
        self.roll
            .join(now, call, members.map(|machine| machine.node).collect());

        self.roll.add(self.me);
        for (&peer, link) in &mut self.links {
            link.roll_known = 0;
            if link.has_compared() {
                self.roll.expect(peer);
            }
        }
        self.timers.set(Timer::Absences, self.roll.absences_at());
    }

    fn note_present(&mut self, now: Time, peer: NodeId) {
        if self.roll.add(peer) && self.roll.is_open(now) {
            self.timers
                .set_earliest(Timer::Roll, now + roll::batch_time(self.links.len()));
        }
    }

    fn send_roll(&mut self, admission: &Admission) {
        let roll = self.roll.message(&admission.roster.nodes());
        for (&to, link) in &mut self.links {
            if self.roll.has_news_for(link) {
                link.roll_known = self.roll.present().len();
                self.outputs.push_back(output(to, Body::Roll(roll.clone())));
            }
        }
    }

    fn schedule_news(&mut self, now: Time, admission: &mut Admission, now_s: u64) {
        if admission.roster.serial() == self.serial {
            return;
        }

        admission.announce_self(now_s);
        self.serial = admission.roster.serial();
        self.timers
            .set_earliest(Timer::News, now + self.batch_time());

        // A bitmap is of no use to a peer whose list differs, so both send it again.
        if self.roll.is_open(now) {
            self.links.values_mut().for_each(|link| link.roll_known = 0);
            self.timers
                .set_earliest(Timer::Roll, now + 2 * self.batch_time());
        }
    }

    fn send_news(&mut self, now: Time, admission: &Admission) {
        for peer in self.links.keys().copied().collect::<Vec<_>>() {
            self.send_page(now, admission, peer);
        }
    }

    fn send_page(&mut self, now: Time, admission: &Admission, peer: NodeId) {
        let link = self.links.get_mut(&peer).expect("the caller has found it");
        if let Some(page) = link.next_page(now, peer, &admission.roster) {
            self.send(peer, page);
            self.timers.set_earliest(Timer::Links, now + link::ACK_TIME);
        } else if link.has_news(admission.roster.serial()) {
            self.timers
                .set_earliest(Timer::News, now + self.batch_time());
        }
    }

    /// Repeats lost messages.
    fn review_links(&mut self, now: Time, admission: &Admission) {
        for (&peer, link) in &mut self.links {
            if link.end_greeting(now) {
                let repeated = link.repeated_greeting(&admission.roster);
                self.outputs.extend(repeated.map(|body| output(peer, body)));
            }
            link.expire_page(now);
        }

        self.send_news(now, admission);
        if let Some(next) = self.links.values().filter_map(RosterLink::deadline).min() {
            self.timers
                .set_earliest(Timer::Links, next.max(now + BATCH_MAX));
        }
    }

    fn batch_time(&self) -> Duration {
        let peers = u32::try_from(self.links.len()).expect("peers are limited");
        (BATCH_PER_PEER * peers).clamp(BATCH_MIN, BATCH_MAX)
    }

    fn send(&mut self, to: NodeId, body: Body) {
        self.outputs.push_back(output(to, body));
    }
}

/// Whatever the roster lacks now, no inviter has announced.
fn on_compared(admission: &mut Admission, now_s: u64, me: NodeId, peer: NodeId) {
    admission.record_certificate(me);
    admission.record_certificate(peer);
    admission.on_compared(now_s, peer);
}

const fn output(to: NodeId, body: Body) -> Output<RosterMessage, Infallible> {
    let lane = if matches!(body, Body::Page { .. }) {
        Lane::Bulk
    } else {
        Lane::Control
    };
    let message = RosterMessage(body);
    Output::Send { to, message, lane }
}
