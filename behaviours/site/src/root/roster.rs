//! The root's list of the members of an overlay.
//!
//! A member enters the list only through its own authenticated `Join`. Reports from other nodes can
//! only change the state of a listed member. Each member numbers its attachments to the tree with a
//! *generation*, and reports about an older generation are ignored. A former parent that reports a
//! child as gone therefore cannot undo the child's parent switch.
//!
//! A member that disappears without notice may be behind a broken path. The roster remembers it for
//! a while, and lists it again when a report arrives.

use std::time::Duration;

use opus_core::{BoundedMap, Contact, NodeId, Rng, Time};
use opus_model::{Coordinate, Position};
use rand::seq::IteratorRandom;

use crate::wire::{MemberRow, MemberState, Programs, Role, SAMPLE_MAX, Uplink};

/// Members by node id. Overflow: a newcomer is refused.
#[derive(Clone, Debug)]
pub(crate) struct Roster {
    members: BoundedMap<NodeId, RosterEntry>,
    /// Members that disappeared without notice, with `last_seen` set to the time of removal.
    /// Overflow: the member is forgotten and must join again.
    missing: BoundedMap<NodeId, RosterEntry>,
}

/// How long a missing member is remembered. dicast remembers an evicted node for the same time.
const MISSING_TTL: Duration = Duration::from_secs(600);

/// Time that a member has to find a parent.
const SEARCH: Duration = Duration::from_secs(5);

/// The same for a member with an upload limit, which may slow its search. Such a member reports a
/// failure itself.
const SEARCH_LIMITED: Duration = Duration::from_secs(15);

/// One member.
#[derive(Clone, Debug)]
pub(crate) struct RosterEntry {
    pub(crate) contact: Contact,
    pub(crate) role: Role,
    pub(crate) state: MemberState,
    pub(crate) generation: u64,
    /// Generation of its newest `Join`, which determines `contact` and `role`. Older joins are
    /// ignored, because programs can attach in quick succession and messages can be reordered.
    join_generation: u64,
    /// When the last message about this member arrived.
    pub(crate) last_seen: Time,
    /// Its last reported position.
    pub(crate) place: Option<Position>,
    /// Recently missed frames, per ten thousand.
    pub(crate) missed: u16,
    /// Whether its sinks keep missing the target.
    pub(crate) is_failing: bool,
    /// Its restrictions, if it reported any.
    pub(crate) uplink: Option<Uplink>,
    /// The time from which it counts as lacking a parent, unless it has joined.
    overdue: Time,
    /// Whether it has been attached to the tree, even if it is joining again.
    pub(crate) has_joined: bool,
    /// Whether only a proxy vouches for its join.
    pub(crate) is_proxied: bool,
    /// The programs that its newest `Join` declares.
    pub(crate) programs: Programs,
}

impl RosterEntry {
    /// Returns whether it has no program, and is a member only to supply kept frames.
    pub(crate) fn is_idle(&self) -> bool {
        self.role == Role::Sink && !self.programs.listens
    }

    /// Returns whether its search for a parent has failed.
    pub(crate) fn lacks_parent(&self, now: Time) -> bool {
        self.state == MemberState::Joining && self.overdue <= now
    }
}

impl Roster {
    pub(crate) fn new(members_max: usize) -> Self {
        Self {
            members: BoundedMap::new(members_max),
            missing: BoundedMap::new(members_max),
        }
    }

    /// Handles a `Join` from a new or existing member. Returns whether its state changed, or `None`
    /// if the roster is full.
    pub(crate) fn enter(
        &mut self,
        contact: Contact,
        role: Role,
        generation: u64,
        now: Time,
    ) -> Option<bool> {
        let id = contact.id;
        self.missing.remove(&id);
        // A proxy could otherwise block all further joins with a high generation.
        if self
            .members
            .get(&id)
            .is_some_and(|member| member.is_proxied && generation < member.join_generation)
        {
            self.members.remove(&id);
        }

        let mut changed = false;
        let member = self.members.get_or_insert_with(id, || {
            changed = true;
            RosterEntry {
                contact: contact.clone(),
                role,
                state: MemberState::Joining,
                generation,
                join_generation: generation,
                last_seen: now,
                place: None,
                missed: 0,
                is_failing: false,
                uplink: None,
                overdue: now,
                has_joined: false,
                is_proxied: false,
                programs: Programs::default(),
            }
        })?;
        member.last_seen = now;
        if generation >= member.join_generation {
            (member.contact, member.role) = (contact, role);
            member.join_generation = generation;
        }
        // A new generation starts as joining, even if the previous one had joined.
        if generation > member.generation {
            member.generation = generation;
            changed |= member.state != MemberState::Joining;
            member.state = MemberState::Joining;
        }
        if changed {
            member.overdue = now + SEARCH;
        }
        Some(changed)
    }

    /// Returns whether a proxy may speak for `id`. Half of the roster is kept for the nodes' own
    /// joins, so that invented members lock no real one out.
    pub(crate) fn admits_proxied(&self, id: NodeId) -> bool {
        match self.members.get(&id).or_else(|| self.missing.get(&id)) {
            Some(member) => member.is_proxied,
            None => self.members.len() < self.members.capacity() / 2,
        }
    }

    pub(crate) fn set_proxied(&mut self, id: NodeId, is_proxied: bool) {
        if let Some(member) = self.members.get_mut(&id) {
            member.is_proxied = is_proxied;
        }
    }

    /// Records the programs that a member declared in its join of `generation`, unless a newer join
    /// has arrived.
    pub(crate) fn set_programs(&mut self, id: NodeId, generation: u64, programs: Programs) {
        if let Some(member) = self.members.get_mut(&id)
            && generation >= member.join_generation
        {
            member.programs = programs;
        }
    }

    /// Drops the sending programs of a member that `is_accepted` rejects. Returns the indices of
    /// the others.
    pub(crate) fn retain_senders(
        &mut self,
        id: NodeId,
        is_accepted: impl Fn(u16) -> bool,
    ) -> Vec<u16> {
        let Some(RosterEntry { programs, .. }) = self.members.get_mut(&id) else {
            return Vec::new();
        };
        programs.senders.retain(|it| is_accepted(it.index));
        programs.senders.iter().map(|it| it.index).collect()
    }

    /// Records a member's restrictions, and whether it reports that it finds no parent.
    pub(crate) fn set_uplink(
        &mut self,
        now: Time,
        id: NodeId,
        uplink: Option<Uplink>,
        stranded: bool,
    ) {
        if let Some(member) = self.members.get_mut(&id) {
            member.uplink = uplink;
            if stranded {
                member.overdue = now;
            } else if uplink.is_some_and(|uplink| !uplink.is_default) {
                member.overdue = now + SEARCH_LIMITED;
            }
        }
    }

    /// Whether a member reported a limit that feeds no child at `rate` bytes per second.
    pub(crate) fn is_leaf(&self, id: NodeId, rate: u64) -> bool {
        let uplink = self.members.get(&id).and_then(|member| member.uplink);
        uplink.is_some_and(|uplink| uplink.bytes_per_s <= rate)
    }

    /// Returns the joined members with a known position.
    pub(crate) fn with_positions(
        &self,
    ) -> impl Iterator<Item = (NodeId, &RosterEntry, Coordinate)> {
        self.members.iter().filter_map(|(&id, member)| {
            let place = member
                .place
                .filter(|_| member.state == MemberState::Joined)?;
            Some((id, member, place.into()))
        })
    }

    /// Applies a reported row. Returns the member's new state if it changed.
    pub(crate) fn apply(&mut self, row: &MemberRow, now: Time) -> Option<MemberState> {
        let Some(member) = self.members.get_mut(&row.member) else {
            return self.restore(row, now);
        };
        if row.generation < member.generation {
            return None;
        }
        match row.state {
            MemberState::Joining | MemberState::Joined => {
                member.generation = row.generation;
                member.last_seen = now;
                member.place = row.place.or(member.place);
                member.missed = row.missed;
                member.is_failing = row.is_failing;
                member.has_joined |= row.state == MemberState::Joined;
                let changed = member.state != row.state;
                member.state = row.state;
                changed.then_some(row.state)
            }
            MemberState::Leaving => {
                self.members.remove(&row.member);
                Some(row.state)
            }
            MemberState::Gone => {
                member.generation = row.generation;
                self.mark_missing(row.member, now);
                Some(row.state)
            }
        }
    }

    /// Lists a missing member again if the row shows that it is back.
    fn restore(&mut self, row: &MemberRow, now: Time) -> Option<MemberState> {
        let back = match row.state {
            MemberState::Joining | MemberState::Joined => true,
            MemberState::Leaving | MemberState::Gone => false,
        };
        let missing = self.missing.get(&row.member)?;
        if !back || row.generation < missing.generation || self.members.is_full() {
            return None;
        }
        let member = RosterEntry {
            state: row.state,
            generation: row.generation,
            last_seen: now,
            ..self.missing.remove(&row.member)?
        };
        self.members.insert(row.member, member).ok()?;
        Some(row.state)
    }

    /// Marks a member as missing. Returns its role, or `None` if it is not listed.
    pub(crate) fn mark_missing(&mut self, id: NodeId, now: Time) -> Option<Role> {
        let member = self.members.remove(&id)?;
        let role = member.role;
        let missing = RosterEntry {
            last_seen: now,
            ..member
        };
        // On overflow the member is forgotten.
        self.missing.insert(id, missing).ok();
        Some(role)
    }

    /// Forgets all missing members, so that they must join again.
    pub(crate) fn forget_missing(&mut self) {
        self.missing = BoundedMap::new(self.missing.capacity());
    }

    /// Removes and returns the members without a report for `age_max`.
    pub(crate) fn expire(&mut self, now: Time, age_max: Duration) -> Vec<(NodeId, Role)> {
        self.missing
            .retain(|_, member| now.since(member.last_seen) < MISSING_TTL);
        let silent = |(&id, member): (&NodeId, &RosterEntry)| {
            (now.since(member.last_seen) >= age_max).then_some((id, member.role))
        };
        let gone: Vec<(NodeId, Role)> = self.members.iter().filter_map(silent).collect();
        for &(id, _) in &gone {
            self.mark_missing(id, now);
        }
        gone
    }

    /// Returns a random sample of 2 log2 n members other than `except`, as a newcomer's first
    /// contacts.
    pub(crate) fn sample(&self, except: NodeId, rng: &mut Rng) -> Vec<Contact> {
        let size = 2 * usize::BITS.saturating_sub(self.members.len().leading_zeros()) as usize;
        self.members
            .iter()
            .filter(|&(&id, _)| id != except)
            .map(|(_, member)| &member.contact)
            .sample(rng, size.clamp(8, SAMPLE_MAX))
            .into_iter()
            .cloned()
            .collect()
    }

    pub(crate) fn remove(&mut self, id: NodeId) -> Option<RosterEntry> {
        self.members.remove(&id)
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&RosterEntry> {
        self.members.get(&id)
    }

    pub(crate) fn contains(&self, id: NodeId) -> bool {
        self.members.contains_key(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &RosterEntry)> {
        self.members.iter().map(|(&id, member)| (id, member))
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }
}

#[cfg(test)]
mod tests {
    use opus_core::Seed;

    use super::*;

    fn node(index: u32) -> NodeId {
        NodeId::from_index(index)
    }

    fn row(member: u32, state: MemberState, generation: u64) -> MemberRow {
        MemberRow::new(node(member), Role::Sink, state, generation)
    }

    fn roster(members: u32) -> Roster {
        let mut roster = Roster::new(members as usize);
        for index in 0..members {
            let contact = Contact::bare(node(index));
            assert_eq!(roster.enter(contact, Role::Sink, 1, Time::ZERO), Some(true));
        }
        roster
    }

    #[test]
    fn ignores_report_of_older_generation() {
        let mut roster = roster(1);
        let joined = roster.apply(&row(0, MemberState::Joined, 3), Time::ZERO);
        assert_eq!(joined, Some(MemberState::Joined));
        assert_eq!(
            roster.apply(&row(0, MemberState::Gone, 2), Time::ZERO),
            None
        );
        assert_eq!(roster.len(), 1);
        let gone = roster.apply(&row(0, MemberState::Gone, 3), Time::ZERO);
        assert_eq!(gone, Some(MemberState::Gone));
        assert_eq!(roster.len(), 0);
    }

    #[test]
    fn report_cannot_add_member() {
        let mut roster = Roster::new(4);
        assert_eq!(
            roster.apply(&row(7, MemberState::Joined, 1), Time::ZERO),
            None
        );
        assert_eq!(roster.len(), 0);
    }

    #[test]
    fn report_restores_missing_member_unless_it_left() {
        for (state, back) in [(MemberState::Gone, true), (MemberState::Leaving, false)] {
            let mut roster = roster(2);
            roster.apply(&row(0, state, 3), Time::ZERO);
            let stale = row(0, MemberState::Joined, 2);
            let again = row(0, MemberState::Joined, 3);
            assert_eq!(roster.apply(&stale, Time::from_secs(1)), None);
            let found = roster.apply(&again, Time::from_secs(1)).is_some();
            assert_eq!((found, roster.contains(node(0))), (back, back));
        }
    }

    #[test]
    fn missing_member_is_not_restored_when_expired_or_replaced() {
        let mut roster = roster(1);
        let joined = row(0, MemberState::Joined, 1);
        assert_eq!(roster.mark_missing(node(0), Time::ZERO), Some(Role::Sink));
        let before = Time::from_secs(599);
        roster.expire(before, Duration::from_secs(90));
        assert!(roster.clone().apply(&joined, before).is_some());
        let mut late = roster.clone();
        late.expire(Time::from_secs(600), Duration::from_secs(90));
        assert_eq!(late.apply(&joined, before), None);
        let mut full = roster.clone();
        full.enter(Contact::bare(node(1)), Role::Sink, 1, before);
        assert_eq!(full.apply(&joined, before), None);
        roster.forget_missing();
        assert_eq!(roster.apply(&joined, before), None);
    }

    #[test]
    fn full_roster_refuses_only_newcomers() {
        let mut roster = roster(2);
        let newcomer = Contact::bare(node(9));
        assert_eq!(roster.enter(newcomer, Role::Sink, 1, Time::ZERO), None);
        let old = Contact::bare(node(1));
        assert_eq!(roster.enter(old, Role::Sink, 1, Time::ZERO), Some(false));
    }

    #[test]
    fn newest_join_sets_role_despite_newer_reports() {
        let mut roster = roster(1);
        let mut role_after = |role, generation| {
            let contact = Contact::bare(node(0));
            roster.enter(contact, role, generation, Time::ZERO);
            roster.apply(&row(0, MemberState::Joined, generation + 5), Time::ZERO);
            roster.iter().next().map(|(_, member)| member.role)
        };
        assert_eq!(role_after(Role::Source, 3), Some(Role::Source));
        assert_eq!(role_after(Role::Sink, 2), Some(Role::Source));
        assert_eq!(role_after(Role::Sink, 4), Some(Role::Sink));
    }

    #[test]
    fn silent_member_expires() {
        let mut roster = roster(2);
        let later = Time::from_secs(60);
        roster.apply(&row(1, MemberState::Joined, 1), later);
        let gone = roster.expire(Time::from_secs(90), Duration::from_secs(90));
        assert_eq!(gone, [(node(0), Role::Sink)]);
    }

    #[test]
    fn sample_is_small_and_excludes_newcomer() {
        let roster = roster(1_000);
        let mut rng = Seed::new(1).rng();
        let sample = roster.sample(node(3), &mut rng);
        assert_eq!(sample.len(), 20);
        assert!(sample.iter().all(|contact| contact.id != node(3)));
    }
}
