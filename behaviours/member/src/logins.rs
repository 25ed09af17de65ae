//! The logins of browsers at gateways: links, their uses, and revocations.
//!
//! Each gateway's node signs *records*, and has a fixed number of *slots* for them. A later record
//! replaces the earlier one in its slot, so no gateway takes the room of another. A *door* is what
//! a login opens. Of the records for a door, a gateway believes only those of nodes that are in the
//! audience of its service.
//!
//! Only the maker of a link records its use, so a link works once even in a partition. Another
//! gateway writes a request, which the maker grants. Each gateway repeats the revocations that it
//! believes, so they outlast their signer's place in the audience.
//!
//! Source: `docs/internals/roster.md`, "Logins".

mod record;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use opus_apps::Permit;
use opus_core::NodeId;

pub use self::record::{DoorId, LoginLink, LoginRecord, LoginToken, TokenHash};
use self::record::{LoginFact, SLOTS_MAX};
use crate::names::{self, NameError};

/// Logins and open links of one gateway's node. Its other slots are left for revocations.
const LINKS_MAX: usize = 768;
/// A request of this age has lost its browser, seconds.
const REQUEST_AGE_MAX_S: u64 = 30;

/// The records that a node knows. All times are seconds since the Unix epoch.
#[derive(Debug)]
pub struct LoginBook {
    me: NodeId,
    /// By signer and slot. Bounded by the roster.
    records: BTreeMap<(NodeId, u16), LoginRecord>,
    /// Own records that the driver has yet to sign and store.
    written: Vec<LoginRecord>,
}

/// A door, and the nodes whose records count for it.
#[derive(Clone, Debug)]
pub struct BelievedDoor {
    pub id: DoorId,
    pub signers: BTreeSet<NodeId>,
}

/// Why a link or a revocation is not recorded. The book is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VisitorError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error("no visitor has this name")]
    Unknown,
    #[error("this node has reached its limit of {LINKS_MAX} visitors; revoke some")]
    Full,
}

/// Why a link gives no login. The book is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkError {
    /// It is altered, revoked, or for another door.
    Unknown,
    Used,
    Expired,
    /// A request for it is in progress, or there is no room for one.
    Busy,
}

/// The end of each revoked name, by its folded form.
type Revocations = BTreeMap<String, u64>;

impl LoginBook {
    /// Creates the book of the node `me` from verified records, each with its signer.
    pub fn new(me: NodeId, records: impl IntoIterator<Item = (NodeId, LoginRecord)>) -> Self {
        let by_slot = |(node, record): (NodeId, LoginRecord)| ((node, record.slot), record);
        Self {
            me,
            records: records.into_iter().map(by_slot).collect(),
            written: Vec::new(),
        }
    }

    /// Records a link for the visitor `name`, who may have others.
    pub fn invite(
        &mut self,
        now_s: u64,
        door: &BelievedDoor,
        name: &str,
        link: TokenHash,
        expires_s: u64,
    ) -> Result<(), VisitorError> {
        let name = names::name_from(name)?;
        let own = self.own().filter_map(LoginRecord::link);
        if own.filter(|link| link.is_live(now_s)).count() >= LINKS_MAX {
            return Err(VisitorError::Full);
        }

        let revoked_s = self.revocations(door).remove(&names::folded(&name));
        let link = LoginLink {
            name,
            link,
            issued_s: revoked_s.map_or(now_s, |until_s| now_s.max(until_s.saturating_add(1))),
            expires_s,
            cookie: None,
        };
        self.add(now_s, door.id, LoginFact::Invited(link))
    }

    /// Uses a link up. That of another gateway only gets a request, until [`Self::withdraw`].
    pub fn redeem(
        &mut self,
        now_s: u64,
        door: &BelievedDoor,
        link: TokenHash,
        cookie: TokenHash,
    ) -> Result<(), LinkError> {
        let ((maker, slot), mut open) = self.open_link(now_s, door, link)?;
        if maker == self.me {
            open.cookie = Some(cookie);
            self.write(now_s, slot, door.id, LoginFact::Invited(open));
            return Ok(());
        }

        let mut own = self.own().filter_map(LoginRecord::request);
        if own.any(|(requested, _)| requested == link) {
            return Err(LinkError::Busy);
        }
        drop(own);
        let added = self.add(now_s, door.id, LoginFact::Requested { link, cookie });
        added.map_err(|_| LinkError::Busy)
    }

    /// Ends this gateway's request for `cookie`, whether it was granted or not.
    pub fn withdraw(&mut self, now_s: u64, cookie: TokenHash) {
        self.vacate(now_s, |record| {
            record.request().is_some_and(|(_, asked)| asked == cookie)
        });
    }

    /// Ends all logins and links of the visitor `name`.
    pub fn revoke(
        &mut self,
        now_s: u64,
        door: &BelievedDoor,
        name: &str,
    ) -> Result<(), VisitorError> {
        let folded = names::folded(name);
        let links = self.links(door).map(|(_, link)| link);
        let latest = links
            .filter(|link| names::folded(&link.name) == folded)
            .max_by_key(|link| link.issued_s)
            .ok_or(VisitorError::Unknown)?;

        let (name, until_s) = (latest.name.clone(), latest.issued_s.max(now_s));
        self.end_links(now_s, door.id, &name, until_s)
    }

    /// Acts on the records of other gateways, and shows this node's `permit`. A second call
    /// writes nothing.
    pub fn maintain(&mut self, now_s: u64, door: &BelievedDoor, permit: Option<Permit>) {
        self.vacate(now_s, |record| {
            record.request().is_some() && now_s.saturating_sub(record.at_s) > REQUEST_AGE_MAX_S
        });
        self.repeat_revocations(now_s, door);

        let requests = self.believed(door).filter_map(|(_, one)| one.request());
        for (link, cookie) in requests.collect::<Vec<_>>() {
            if let Ok(((maker, slot), mut open)) = self.open_link(now_s, door, link)
                && maker == self.me
            {
                open.cookie = Some(cookie);
                self.write(now_s, slot, door.id, LoginFact::Invited(open));
            }
        }

        if let Some(permit) = permit {
            self.show_permit(now_s, door.id, permit);
        }
    }

    /// Returns the own records that have changed since the last call, oldest first.
    pub fn take_written(&mut self) -> Vec<LoginRecord> {
        std::mem::take(&mut self.written)
    }

    /// Checks that a link can be used.
    pub fn check_link(
        &self,
        now_s: u64,
        door: &BelievedDoor,
        link: TokenHash,
    ) -> Result<(), LinkError> {
        self.open_link(now_s, door, link).map(drop)
    }

    /// Returns the logins and the open links, each with its maker.
    pub fn visitors(&self, now_s: u64, door: &BelievedDoor) -> Vec<(NodeId, LoginLink)> {
        let live = self.links(door).filter(|(_, link)| link.is_live(now_s));
        live.map(|((maker, _), link)| (maker, link.clone()))
            .collect()
    }

    /// Returns the nodes with records for `door`, each with the permit that it shows.
    pub fn signers(&self, door: DoorId) -> BTreeMap<NodeId, Option<Permit>> {
        let mut signers = BTreeMap::<_, Option<_>>::new();
        for ((node, _), record) in self.records.iter().filter(|(_, one)| one.door == door) {
            let shown = signers.entry(*node).or_default();
            if let LoginFact::Permitted(permit) = &record.fact {
                *shown = Some(permit.clone());
            }
        }
        signers
    }

    /// Returns the records of this node.
    pub fn own(&self) -> impl Iterator<Item = &LoginRecord> {
        let own = self.records.range((self.me, 0)..(self.me, SLOTS_MAX));
        own.map(|(_, record)| record)
    }

    fn open_link(
        &self,
        now_s: u64,
        door: &BelievedDoor,
        hash: TokenHash,
    ) -> Result<((NodeId, u16), LoginLink), LinkError> {
        let found = self.links(door).find(|(_, link)| link.link == hash);
        match found.ok_or(LinkError::Unknown)? {
            (_, link) if link.cookie.is_some() => Err(LinkError::Used),
            (_, link) if now_s > link.expires_s => Err(LinkError::Expired),
            (place, link) => Ok((place, link.clone())),
        }
    }

    /// The believed links that are not revoked.
    fn links(&self, door: &BelievedDoor) -> impl Iterator<Item = ((NodeId, u16), &LoginLink)> {
        let revoked = self.revocations(door);
        self.believed(door)
            .filter_map(|(place, record)| Some((place, record.link()?)))
            .filter(move |(_, link)| link.revoked_until(&revoked).is_none())
    }

    fn believed(&self, door: &BelievedDoor) -> impl Iterator<Item = ((NodeId, u16), &LoginRecord)> {
        let records = self.records.iter().map(|(&place, record)| (place, record));
        records.filter(|((node, _), record)| record.door == door.id && door.signers.contains(node))
    }

    fn revocations(&self, door: &BelievedDoor) -> Revocations {
        revocations_in(self.believed(door).map(|(_, record)| record))
    }

    /// Makes the end of each revoked link rest on a record of this node.
    fn repeat_revocations(&mut self, now_s: u64, door: &BelievedDoor) {
        let revoked = self.revocations(door);
        let repeated = revocations_in(self.own().filter(|record| record.door == door.id));

        let mut due = BTreeMap::new();
        for ((maker, _), record) in self.believed(door) {
            if let Some(link) = record.link()
                && let Some(until_s) = link.revoked_until(&revoked)
                && (maker == self.me || link.revoked_until(&repeated).is_none())
            {
                due.insert(names::folded(&link.name), (link.name.clone(), until_s));
            }
        }

        for (name, until_s) in due.into_values() {
            // Without room, the other gateway's record still applies.
            self.end_links(now_s, door.id, &name, until_s)
                .unwrap_or_default();
        }
    }

    /// The revocation replaces this node's own links of the name, and then needs no room.
    fn end_links(
        &mut self,
        now_s: u64,
        door: DoorId,
        name: &str,
        until_s: u64,
    ) -> Result<(), VisitorError> {
        let revoked = Revocations::from([(names::folded(name), until_s)]);
        let is_ended = |link: &LoginLink| link.revoked_until(&revoked).is_some();
        let own = self.own().filter(|record| record.door == door);
        let ended = own.filter(|record| record.link().is_some_and(is_ended));
        let slots: Vec<_> = ended.map(|record| record.slot).collect();

        let name = name.to_owned();
        let fact = LoginFact::Revoked { name, until_s };
        if slots.is_empty() {
            return self.add(now_s, door, fact);
        }
        for slot in slots {
            self.write(now_s, slot, door, fact.clone());
        }
        Ok(())
    }

    fn show_permit(&mut self, now_s: u64, door: DoorId, permit: Permit) {
        let fact = LoginFact::Permitted(permit);
        let shown = self
            .own()
            .find(|record| record.door == door && matches!(record.fact, LoginFact::Permitted(_)));
        match shown {
            Some(record) if record.fact == fact => {}
            Some(record) => self.write(now_s, record.slot, door, fact),
            // Without room, this node cannot invite either.
            None => self.add(now_s, door, fact).unwrap_or_default(),
        }
    }

    fn vacate(&mut self, now_s: u64, is_meant: impl Fn(&LoginRecord) -> bool) {
        let meant = self.own().filter(|record| is_meant(record));
        let places: Vec<_> = meant.map(|record| (record.slot, record.door)).collect();
        for (slot, door) in places {
            self.write(now_s, slot, door, LoginFact::Vacant);
        }
    }

    fn add(&mut self, now_s: u64, door: DoorId, fact: LoginFact) -> Result<(), VisitorError> {
        let is_free = |&slot: &u16| {
            let record = self.records.get(&(self.me, slot));
            record.is_none_or(|record| record.fact == LoginFact::Vacant)
        };
        let free = (0..SLOTS_MAX).find(is_free);

        let slot = free.or_else(|| self.spent_slot(now_s));
        self.write(now_s, slot.ok_or(VisitorError::Full)?, door, fact);
        Ok(())
    }

    /// The slot of the oldest expired link, or revocation whose links are all replaced.
    fn spent_slot(&self, now_s: u64) -> Option<u16> {
        let mut earliest = BTreeMap::new();
        for record in self.records.values() {
            if let Some(link) = record.link() {
                let key = (record.door, names::folded(&link.name));
                let issued_s = earliest.entry(key).or_insert(link.issued_s);
                *issued_s = link.issued_s.min(*issued_s);
            }
        }

        let is_spent = |record: &&LoginRecord| match &record.fact {
            LoginFact::Invited(link) => !link.is_live(now_s),
            LoginFact::Revoked { name, until_s } => earliest
                .get(&(record.door, names::folded(name)))
                .is_none_or(|issued_s| issued_s > until_s),
            LoginFact::Vacant => true,
            LoginFact::Requested { .. } | LoginFact::Permitted(_) => false,
        };
        let oldest = self.own().filter(is_spent).min_by_key(|one| one.at_s);
        oldest.map(|record| record.slot)
    }

    fn write(&mut self, now_s: u64, slot: u16, door: DoorId, fact: LoginFact) {
        assert!(slot < SLOTS_MAX, "peers accept no other slot");
        let before = self.records.get(&(self.me, slot));
        let record = LoginRecord {
            slot,
            at_s: before.map_or(now_s, |old| now_s.max(old.at_s.saturating_add(1))),
            door,
            fact,
        };
        self.written.push(record.clone());
        self.records.insert((self.me, slot), record);
    }
}

impl LoginRecord {
    const fn link(&self) -> Option<&LoginLink> {
        if let LoginFact::Invited(link) = &self.fact {
            Some(link)
        } else {
            None
        }
    }

    /// The link and the cookie of a request.
    const fn request(&self) -> Option<(TokenHash, TokenHash)> {
        if let LoginFact::Requested { link, cookie } = self.fact {
            Some((link, cookie))
        } else {
            None
        }
    }
}

impl LoginLink {
    const fn is_live(&self, now_s: u64) -> bool {
        self.cookie.is_some() || now_s <= self.expires_s
    }

    fn revoked_until(&self, revoked: &Revocations) -> Option<u64> {
        let until_s = *revoked.get(&names::folded(&self.name))?;
        (self.issued_s <= until_s).then_some(until_s)
    }
}

fn revocations_in<'a>(records: impl Iterator<Item = &'a LoginRecord>) -> Revocations {
    let mut revoked = Revocations::new();
    for record in records {
        if let LoginFact::Revoked { name, until_s } = &record.fact {
            let latest_s = revoked.entry(names::folded(name)).or_default();
            *latest_s = (*latest_s).max(*until_s);
        }
    }
    revoked
}
