//! One node's membership, and its decisions about peers.

mod doubt;
mod logins;
mod statements;
mod view;

use std::collections::{BTreeMap, BTreeSet};

use opus_apps::{App, Permit, PermitRole, REVOKED_MAX, owner_of};
use opus_core::{Limits, Malformed, NodeId, codec};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

pub use self::view::CLAIMS_MAX;
use crate::{
    certificate::Certificate,
    charter::ClosedNetwork,
    guests::{GuestList, Invitation, InviteError, Ticket},
    roster::SignedRoster,
    statement::{Claim, ClaimKind, SelfDescription, Statement, StatementKey},
    wire::{Hello, HelloReply, Refusal},
};

/// Maximum nodes that only charters expel. Overflow: only the next charter's nodes remain.
const EXPELLED_MAX: usize = 4 * REVOKED_MAX;
/// Maximum certificates that wait for [`Admission::record_certificate`]. Overflow: one is dropped.
const MET_MAX: usize = 1_024;

/// A node's relation to its network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Membership {
    /// It has neither a certificate nor a ticket.
    Uninvited,
    /// It waits for its inviter.
    Joining,
    /// The inviter has refused its ticket.
    Refused(Refusal),
    Member,
    Expelled,
    /// Its certificate is void, but another inviter may admit it.
    InviterExpelled,
}

/// The permit does not make this node an inviter. State is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the permit is not from this network's key, or this node is expelled")]
pub struct AppointError;

/// The state of one node in a closed network. All times are seconds since the Unix epoch.
pub struct Admission {
    network: ClosedNetwork,
    me: NodeId,
    secret: [u8; 32],
    ticket: Option<Ticket>,
    /// The inviter's answer to the ticket.
    refusal: Option<Refusal>,
    /// The newest charter, without its list. Signatures are thus checked apart from expulsions.
    charter: Option<App>,
    /// The list of the newest charter.
    listed: BTreeSet<NodeId>,
    stored: StoredAdmission,
    /// Counts the changes of `stored`.
    revision: u64,
    pub(crate) roster: SignedRoster,
    /// The certificates of peers that the roster lacked when they connected.
    met: BTreeMap<NodeId, Certificate>,
    description: Option<SelfDescription>,
    /// The profiles that this run has signed.
    profiles: u32,
}

#[derive(Default, Serialize, Deserialize)]
struct StoredAdmission {
    charter: Option<ByteBuf>,
    /// The nodes that a statement or any charter expels. A charter from the other side of a
    /// partition may lack some, and must not readmit them.
    expelled: BTreeSet<NodeId>,
    certificate: Option<Certificate>,
    joined_s: Option<u64>,
    guests: GuestList,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    doubt: Option<Doubt>,
    /// See [`Admission::take_first_claims`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_claimed: bool,
}

/// What a node knew when it was restored, or set up in the place of a server.
#[derive(Debug, Serialize, Deserialize)]
struct Doubt {
    since_s: u64,
    /// The ids of the codes that were open then.
    codes: BTreeSet<String>,
    /// The nodes that it has admitted since, which know no more. Bounded by the guests.
    #[serde(default)]
    later_guests: BTreeSet<NodeId>,
    /// When the first earlier member told what it knows.
    compared_s: Option<u64>,
}

impl Admission {
    /// Bounds on the result of [`Self::encode`].
    pub const LIMITS: Limits = Limits {
        bytes: 2 << 20,
        depth: 8,
        items: 1 << 17,
        text_keys: true,
    };

    /// Creates the state of the node with the ed25519 seed `secret`.
    pub fn new(network: ClosedNetwork, secret: [u8; 32], ticket: Option<Ticket>) -> Self {
        Self {
            network,
            me: NodeId(owner_of(&secret)),
            secret,
            ticket,
            refusal: None,
            charter: None,
            listed: BTreeSet::new(),
            stored: StoredAdmission::default(),
            revision: 0,
            roster: SignedRoster::new(),
            met: BTreeMap::new(),
            description: None,
            profiles: 0,
        }
    }

    /// Adopts the result of [`Self::encode`]. Drops the certificate of another identity.
    pub fn restore(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        self.stored = codec::decode(bytes, Self::LIMITS)?;
        if let Some(charter) = self.stored.charter.take() {
            self.learn(&charter);
        }
        let certificate = self.stored.certificate.take();
        self.stored.certificate = certificate.filter(|it| self.signer(self.me, it).is_some());
        Ok(())
    }

    /// Returns the first message for `peer`.
    pub fn hello(&self, peer: NodeId) -> Hello {
        Hello {
            network: self.network.id(),
            version: self.version(),
            certificate: self.stored.certificate.clone(),
            ticket: self.ticket_for(peer).map(|it| it.secret.into()),
        }
    }

    /// Answers the first message of `peer`.
    pub fn answer(&mut self, now_s: u64, peer: NodeId, hello: &Hello) -> HelloReply {
        let mut reply = HelloReply::default();
        let inviter = hello
            .certificate
            .as_ref()
            .and_then(|it| self.signer(peer, it));
        if hello.network != self.network.id() {
            reply.refusal = Some(Refusal::OtherNetwork);
        } else if let Some(secret) = hello.ticket {
            match self.admit(now_s, peer, secret.into_array()) {
                Ok(certificate) => reply.certificate = certificate,
                Err(refusal) => reply.refusal = Some(refusal),
            }
        } else if self.membership() == Membership::Member || self.ticket_for(peer).is_none() {
            // A new node can check its inviter only with the charter from the reply.
            let checked = inviter.map_or(Err(Refusal::Stranger), |it| self.check(peer, it));
            reply.refusal = checked.err();
            if checked.is_ok() && inviter.is_some_and(|signer| self.expelled().contains(&signer)) {
                reply.certificate = self.renewal_of(peer).cloned();
            }
        }

        if let Some(inviter) = inviter {
            let expulsion = |node| {
                self.roster
                    .get(StatementKey::plain(node, ClaimKind::Expelled))
            };
            let expulsion = expulsion(peer).or_else(|| expulsion(inviter));
            reply.expulsion = expulsion.map(|statement| statement.encode().into());
        }
        let is_known = inviter.is_some() || reply.certificate.is_some();
        if is_known && hello.version < self.version() {
            reply.charter.clone_from(&self.stored.charter);
        }
        reply
    }

    /// Ends the exchange with `peer`, whose `hello` got the reply `sent`. Returns the peer's
    /// inviter if the connection may be used.
    pub fn conclude(
        &mut self,
        now_s: u64,
        peer: NodeId,
        hello: &Hello,
        sent: &HelloReply,
        received: HelloReply,
    ) -> Result<NodeId, Refusal> {
        if let Some(charter) = &received.charter {
            self.learn(charter);
        }

        // The peer may be a stranger or an expelled inviter, so only the key's word counts.
        if let Some(Ok(expulsion)) = received.expulsion.map(|bytes| Statement::decode(&bytes))
            && expulsion.claim == Claim::Expelled
        {
            self.accept(now_s, expulsion, Some(peer))
                .map_err(|_| Refusal::Stranger)?;
        }

        let has_asked = self.ticket_for(peer).is_some();
        let is_void = self.membership() == Membership::InviterExpelled;
        if has_asked {
            self.refusal = received.refusal;
        }
        if let Some(certificate) = received.certificate
            && (has_asked || is_void)
        {
            self.adopt(now_s, certificate)
                .map_err(|_| Refusal::Stranger)?;
        }
        if let Some(refusal) = received.refusal.or(sent.refusal) {
            return Err(refusal);
        }

        let certificate = sent.certificate.as_ref().or(hello.certificate.as_ref());
        let certificate = certificate.ok_or(Refusal::Stranger)?;
        let inviter = self.signer(peer, certificate).ok_or(Refusal::Stranger)?;
        self.check(peer, inviter)?;

        if !self.knows_certificate(peer, inviter) {
            if self.met.len() >= MET_MAX {
                self.met.pop_first();
            }
            self.met.insert(peer, certificate.clone());
        }
        Ok(inviter)
    }

    /// Applies a signed charter. Returns whether the network key has signed it.
    pub fn learn(&mut self, signed: &[u8]) -> bool {
        let Some(mut charter) = self.network.verify_charter(signed) else {
            return false;
        };
        let listed = std::mem::take(&mut charter.spec.revoked);
        if self.expelled().len() > EXPELLED_MAX + self.roster.count(ClaimKind::Expelled) {
            self.stored.expelled.retain(|node| {
                self.listed.contains(node) || self.roster.has(*node, ClaimKind::Expelled)
            });
        }
        for &node in &listed {
            self.expel(node);
        }
        if charter.spec.version > self.version() {
            self.stored.charter = Some(signed.to_vec().into());
            self.charter = Some(charter);
            self.listed = listed;
            self.revision += 1;
        }
        true
    }

    /// Makes this node an inviter, which signs its own certificate. It must know a charter.
    pub fn appoint(&mut self, now_s: u64, permit: Permit) -> Result<(), AppointError> {
        self.adopt(
            now_s,
            Certificate::sign(permit, self.me, false, &self.secret),
        )?;
        self.announce_guests();
        Ok(())
    }

    /// Registers a code.
    pub fn invite(&mut self, now_s: u64, invitation: Invitation) -> Result<(), InviteError> {
        self.permit().ok_or(InviteError::NotInviter)?;
        self.stored.guests.add(now_s, invitation)?;
        self.revision += 1;
        Ok(())
    }

    /// Ends a code. Returns whether it is known.
    pub fn cancel(&mut self, id: &str) -> bool {
        let is_known = self.stored.guests.cancel(id);
        if is_known {
            self.revision += 1;
            self.state(self.me, Claim::CodeEnded(id.to_owned()));
        }
        is_known
    }

    /// Checks that a connection may continue to `peer`, whose certificate is from `inviter`.
    pub fn check(&self, peer: NodeId, inviter: NodeId) -> Result<(), Refusal> {
        let is_void = self.expelled().contains(&inviter) && self.renewal_of(peer).is_none();
        if self.expelled().contains(&peer) || is_void {
            Err(Refusal::Expelled)
        } else if self.membership() == Membership::Member {
            Ok(())
        } else {
            Err(Refusal::Stranger)
        }
    }

    /// Returns whether `peer` is expelled, or this node is no member.
    pub fn excludes(&self, peer: NodeId) -> bool {
        self.check(peer, self.me).is_err()
    }

    /// Returns this node's relation to the network.
    pub fn membership(&self) -> Membership {
        match self.inviter() {
            _ if self.expelled().contains(&self.me) => Membership::Expelled,
            Some(inviter) if !self.expelled().contains(&inviter) => Membership::Member,
            inviter if self.ticket.is_some_and(|it| Some(it.inviter) != inviter) => self
                .refusal
                .map_or(Membership::Joining, Membership::Refused),
            Some(_) => Membership::InviterExpelled,
            None => Membership::Uninvited,
        }
    }

    /// Returns the signer of this node's certificate.
    pub fn inviter(&self) -> Option<NodeId> {
        Some(self.stored.certificate.as_ref()?.inviter())
    }

    /// Returns whether this member still has to exchange a new code for another certificate.
    pub fn is_renewing(&self) -> bool {
        let is_guest = self
            .stored
            .certificate
            .as_ref()
            .is_some_and(Certificate::is_guest);
        let is_of_use = |ticket: Ticket| {
            (is_guest || Some(ticket.inviter) != self.inviter())
                && !self.expelled().contains(&ticket.inviter)
        };
        // An inviter would lose its permit.
        self.membership() == Membership::Member
            && self.inviter() != Some(self.me)
            && self.refusal.is_none()
            && self.ticket.is_some_and(is_of_use)
    }

    /// Returns the inviter's reason for refusing this node's ticket.
    pub const fn refusal(&self) -> Option<Refusal> {
        self.refusal
    }

    /// Returns the nodes in the newest charter.
    pub const fn listed(&self) -> &BTreeSet<NodeId> {
        &self.listed
    }

    /// Returns a node that only an earlier charter expels, so that some members would admit it.
    pub fn unlisted(&self) -> Option<NodeId> {
        let mut unlisted = self.expelled().difference(&self.listed).copied();
        unlisted.find(|&node| !self.has_expulsion(node))
    }

    pub const fn network(&self) -> &ClosedNetwork {
        &self.network
    }

    /// Returns the newest signed charter.
    pub fn charter(&self) -> Option<&[u8]> {
        self.stored.charter.as_ref().map(|it| &it[..])
    }

    /// Returns the version of the newest charter, or 0.
    pub fn version(&self) -> u64 {
        self.charter.as_ref().map_or(0, |it| it.spec.version)
    }

    pub const fn expelled(&self) -> &BTreeSet<NodeId> {
        &self.stored.expelled
    }

    pub const fn guests(&self) -> &GuestList {
        &self.stored.guests
    }

    /// Returns the time of this node's first certificate.
    pub const fn joined_s(&self) -> Option<u64> {
        self.stored.joined_s
    }

    /// Returns a number that grows whenever [`Self::encode`] has a new result.
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns the state that must survive a restart.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(&self.stored)
    }

    /// `Ok(None)`: the node should try again.
    fn admit(
        &mut self,
        now_s: u64,
        peer: NodeId,
        secret: [u8; 16],
    ) -> Result<Option<Certificate>, Refusal> {
        let inviter = self.me;
        self.check(peer, inviter)?;
        let permit = self.permit().ok_or(Refusal::Unknown)?.clone();

        let ticket = Ticket { inviter, secret };
        if self.guests().needs_use(peer, &ticket) {
            if self.suspends(now_s, &ticket.id())? {
                return Ok(None);
            }
            self.stored.guests.redeem(now_s, peer, &ticket)?;
            if let Some(doubt) = &mut self.stored.doubt {
                doubt.later_guests.insert(peer);
            }
            self.revision += 1;
            self.announce_guests();
        }
        let is_guest = self
            .guests()
            .guest(peer)
            .is_some_and(|known| known.is_guest);
        Ok(Some(Certificate::sign(
            permit,
            peer,
            is_guest,
            &self.secret,
        )))
    }

    fn adopt(&mut self, now_s: u64, certificate: Certificate) -> Result<(), AppointError> {
        let signer = self.signer(self.me, &certificate);
        let signer = signer.filter(|it| !self.expelled().contains(it));
        let signer = signer.ok_or(AppointError)?;

        self.ticket.take_if(|ticket| ticket.inviter == signer);
        self.stored.joined_s.get_or_insert(now_s);
        self.revision += 1;

        // The earlier certificate serves again if the new inviter is expelled.
        let earlier = self.stored.certificate.replace(certificate);
        if let Some(earlier) = earlier.filter(|earlier| earlier.inviter() != signer) {
            self.state(self.me, Claim::Certificate(earlier));
        }
        Ok(())
    }

    fn expel(&mut self, node: NodeId) {
        if self.stored.expelled.insert(node) {
            self.stored.guests.cancel_code_of(node);
            self.revision += 1;
            self.renew();
        }
    }

    /// Returns this node's permit, if it is an inviter.
    fn permit(&self) -> Option<&Permit> {
        let permit = self.stored.certificate.as_ref()?.permit();
        let is_inviter = permit.claim().node == self.me && self.membership() == Membership::Member;
        is_inviter.then_some(permit)
    }

    fn ticket_for(&self, peer: NodeId) -> Option<Ticket> {
        let is_outside = matches!(
            self.membership(),
            Membership::Joining | Membership::Refused(_)
        );
        let is_needed = is_outside || self.is_renewing();
        self.ticket.filter(|it| is_needed && it.inviter == peer)
    }

    /// Returns the inviter that has signed `certificate` for `node`, even an expelled one.
    fn signer(&self, node: NodeId, certificate: &Certificate) -> Option<NodeId> {
        let permit = certificate.permit();
        let inviter = permit.claim().node;
        let charter = self.charter.as_ref()?;
        permit
            .verify(charter, &self.network.name, inviter, PermitRole::Serve, 0)
            .ok()?;
        certificate.covers(node).then_some(inviter)
    }
}

impl std::fmt::Debug for Admission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.membership().fmt(f)
    }
}
