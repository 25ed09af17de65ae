//! Reads the partners' messages, and composes those for them.

use opus_core::{NodeId, Time};

use super::{Crowd, set_earliest};
use crate::{
    command::{Output, PieceId},
    partner::Partner,
    search::Avoidance,
    set::PieceSet,
    wire::{Announcement, FlowNote, Message, NOTES_MAX, PartnerStep, Standing},
};

/// This many new pieces are announced at once, so that the interval does not limit a fast link.
const NEWS_MAX: usize = 32;

impl Crowd {
    /// Handles a message from a member. `is_local`: its link avoids this node's line.
    pub fn on_message(&mut self, now: Time, from: NodeId, is_local: bool, message: Message) {
        if !self.follow_step(now, from, is_local, &message) {
            return;
        }

        let has_refusals = message.notes.iter().any(|note| !note.refusals.is_empty());
        for note in message.notes {
            self.on_note(now, from, message.serial, note);
        }
        if has_refusals {
            self.request(now);
        } else {
            self.request_only(now, from);
        }
        self.deal(now);
    }

    /// Takes the message that waits for `peer`.
    pub fn poll_message(&mut self, now: Time, peer: NodeId) -> Option<Message> {
        let partner = self.partners.get_mut(&peer)?;
        let (is_reply, outbox) = (partner.standing.is_some(), &mut partner.outbox);
        if !std::mem::take(&mut outbox.is_due) {
            return None;
        }

        outbox.serial += 1;
        let serial = outbox.serial;
        let notes = std::iter::from_fn(|| Some(outbox.notes.pop_first()?.1));
        let mut notes: Vec<FlowNote> = notes.take(NOTES_MAX).collect();
        if !outbox.notes.is_empty() {
            self.wake(peer);
        }

        for note in &mut notes {
            if let Some((announcement, flow)) =
                note.announcement.as_mut().zip(self.flows.get(&note.flow))
            {
                announcement.offers = self.offers(now, note.flow, peer).summary();
                let has = |number| {
                    self.partners[&peer].offers(PieceId {
                        flow: note.flow,
                        number,
                    })
                };
                announcement.groups = flow.parities.open_groups(&announcement.offers, has);
                announcement.wanted = if self.bulk.is_file() {
                    flow.wanted.clone()
                } else {
                    0..0
                };
            }
        }

        let age = now.since(self.joined);
        Some(Message {
            serial,
            step: if serial == 1 {
                PartnerStep::Greeting { age, is_reply }
            } else {
                PartnerStep::Continuing
            },
            standing: Standing {
                serves: self.serves(peer),
                ..self.standing
            },
            notes,
        })
    }

    /// All pieces of `flow` that this node would announce to `peer`.
    fn offers(&self, now: Time, flow: u64, peer: NodeId) -> PieceSet {
        let state = self.flows.get(&flow);
        let Some(state) = state.filter(|state| self.may_serve(state, peer)) else {
            return PieceSet::default();
        };

        let partner = self.partners.get(&peer);
        let joined = partner.map_or(Time::ZERO, |partner| partner.joined);
        state.offers(
            now,
            self.bulk,
            joined,
            partner.is_some_and(Partner::is_needy),
        )
    }

    /// Applies a message's step and standing. Returns whether its sender is a partner.
    fn follow_step(&mut self, now: Time, from: NodeId, is_local: bool, message: &Message) -> bool {
        let has_greeted = |partner: &Partner| partner.standing.is_some();
        match message.step {
            PartnerStep::Farewell => {
                if self.partners.contains_key(&from) {
                    self.search.avoid(now, from, Avoidance::Parted);
                    self.on_departure(now, from);
                }
                return false;
            }
            PartnerStep::Greeting { age, is_reply } => {
                // It has started afresh, and waits for a greeting.
                if !is_reply && self.partners.get(&from).is_some_and(has_greeted) {
                    self.on_departure(now, from);
                }

                let was_greeted = self.partners.contains_key(&from);
                if !was_greeted && !self.admit(now, from, message.standing, is_local) {
                    return false;
                }
                let partner = self.partners.get_mut(&from).expect("just admitted");
                let age_us = u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
                partner.joined = Time(now.0.saturating_sub(age_us));
                partner.standing = Some(Standing::default());
                partner.heard_serial = 0;
                partner.announcements.clear();
                self.announce_all_to(from);
            }
            PartnerStep::Continuing if !self.partners.get(&from).is_some_and(has_greeted) => {
                return false;
            }
            PartnerStep::Continuing => {}
        }

        let partner = self.partners.get_mut(&from).expect("checked above");
        if message.serial >= partner.heard_serial {
            partner.heard_serial = message.serial;
            let was_needy = partner.is_needy();
            let before = partner.standing.replace(message.standing);
            if partner.is_needy() != was_needy && self.is_source(self.me) {
                self.announce_all_to(from);
            }
            if before != Some(message.standing) {
                self.review_company();
            }
        }
        true
    }

    /// Removes a partner that has ended the partnership. That does not clear its failures.
    fn on_departure(&mut self, now: Time, peer: NodeId) {
        let partner = self.partners.get(&peer);
        if partner.is_some_and(|partner| !partner.supply.is_reliable()) && self.can_spare_partner()
        {
            self.search.avoid(now, peer, Avoidance::Failed);
        }

        self.remove_partner(now, peer);
    }

    fn on_note(&mut self, now: Time, from: NodeId, serial: u64, note: FlowNote) {
        let piece = |number| PieceId {
            flow: note.flow,
            number,
        };

        for &number in &note.cancellations {
            self.on_cancellation(from, piece(number));
        }
        for &number in &note.requests {
            self.on_request(now, from, piece(number));
        }
        for &number in &note.refusals {
            self.on_refusal(now, from, piece(number));
        }

        let flow = self.flows.get_mut(&note.flow);
        let (Some(flow), Some(partner), Some(announcement)) =
            (flow, self.partners.get_mut(&from), note.announcement)
        else {
            return;
        };
        let known = partner.announcements.get(&note.flow);
        let is_first = known.is_none();
        if known.is_none_or(|&(latest, _)| latest <= serial) {
            partner
                .announcements
                .insert(note.flow, (serial, announcement));
        }
        if let Some(dealer) = flow.dealer.as_mut().filter(|_| self.bulk.is_file()) {
            dealer.confirm(now, note.flow, from, partner);
        }

        // It may have opened the flow only now, and dropped the earlier announcements.
        if is_first {
            self.announce_to(from, note.flow);
        }
    }

    /// Schedules the announcement of the news in `flow`.
    pub(super) fn on_news(&mut self, now: Time, flow: u64) {
        let count = self.flows.get(&flow).map_or(0, |state| state.news.len());
        if count >= NEWS_MAX || (count > 0 && self.timers.quiet_until <= now) {
            self.announce(now);
        } else if count > 0 {
            set_earliest(&mut self.timers.announce, self.timers.quiet_until);
        }
    }

    /// Announces each flow to the partners that lack some of its news, and to its source.
    pub(super) fn announce(&mut self, now: Time) {
        self.timers.quiet_until = now + self.bulk.announce_interval();
        self.timers.announce = None;

        let mut due = Vec::new();
        for flow in self.flows.keys().copied().collect::<Vec<_>>() {
            let state = self.flows.get_mut(&flow).expect("listed above");
            let news = std::mem::take(&mut state.news);
            if news.is_empty() {
                continue;
            }

            let state = &self.flows[&flow];
            for (&peer, partner) in &self.partners {
                let is_new = |&number: &u64| !partner.offers(PieceId { flow, number });
                let is_of_use = peer == state.source || news.iter().any(is_new);
                if is_of_use && self.may_serve(state, peer) {
                    due.push((peer, flow));
                }
            }
        }

        for (peer, flow) in due {
            self.announce_to(peer, flow);
        }
    }

    pub(super) fn announce_to(&mut self, peer: NodeId, flow: u64) {
        let partner = self.partners.get_mut(&peer);
        if let Some(partner) = partner.filter(|partner| partner.standing.is_some()) {
            partner.outbox.note(flow).announcement = Some(Announcement::default());
            self.wake(peer);
        }
    }

    pub(super) fn announce_to_all(&mut self, flow: u64) {
        for peer in self.partners.keys().copied().collect::<Vec<_>>() {
            self.announce_to(peer, flow);
        }
    }

    fn announce_all_to(&mut self, peer: NodeId) {
        for flow in self.flows.keys().copied().collect::<Vec<_>>() {
            self.announce_to(peer, flow);
        }
    }

    pub(super) fn set_standing(&mut self, standing: Standing) {
        let before = std::mem::replace(&mut self.standing, standing);
        if before == standing {
            return;
        }

        for peer in self.partners.keys().copied().collect::<Vec<_>>() {
            self.wake(peer);
            if before.serves != standing.serves {
                self.announce_all_to(peer);
            }
        }
    }

    /// Tells the driver that a message waits for `peer`.
    pub(super) fn wake(&mut self, peer: NodeId) {
        if let Some(partner) = self.partners.get_mut(&peer)
            && !std::mem::replace(&mut partner.outbox.is_due, true)
        {
            self.outputs.push_back(Output::Message(peer));
        }
    }
}
