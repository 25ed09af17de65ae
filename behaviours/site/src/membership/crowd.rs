//! Connects the relay's crowd to the members, the connections and the owner's terms.

use std::time::Duration;

use opus_apps::Spec;
use opus_core::{Contact, HomeRouter, OverlayId};
use opus_overlay::SampledMember;
use opus_relay::{Command, CrowdCommand, PartnerCandidate};

use crate::ctx::{Ctx, Interest};

/// A stream with a shorter deadline has no time to announce and request its frames.
const DEADLINE_MS_MIN: u32 = 2_000;

/// The terms that the relay's crowd received last.
#[derive(Debug, Default)]
pub(super) struct SentTerms {
    lend: Option<CrowdCommand>,
    revoked: Option<CrowdCommand>,
}

impl SentTerms {
    /// Passes the terms that have changed to the relay.
    pub(super) fn update(
        &mut self,
        ctx: &mut Ctx,
        overlay: OverlayId,
        lend: CrowdCommand,
        revoked: CrowdCommand,
    ) {
        for (last, command) in [(&mut self.lend, lend), (&mut self.revoked, revoked)] {
            if last.as_ref() != Some(&command) {
                *last = Some(command.clone());
                ctx.relay(Command::Crowd { overlay, command });
            }
        }
    }
}

/// Passes the sampled members that this node may be able to reach to the relay.
pub(crate) fn offer_partners(ctx: &mut Ctx, overlay: OverlayId, members: Vec<SampledMember>) {
    let reachable = members.into_iter().filter(|member| {
        ctx.is_connected(member.contact.id) || may_reach(&ctx.me, &member.contact)
    });
    let candidates = reachable.map(|member| PartnerCandidate {
        contact: member.contact,
        rtt: member.rtt_us.map(|us| Duration::from_micros(us.into())),
    });

    let command = CrowdCommand::Candidates(candidates.collect());
    ctx.relay(Command::Crowd { overlay, command });
}

/// Releases the connections to all partners, in case the relay's own requests get lost.
pub(super) fn release_partners(ctx: &mut Ctx, overlay: OverlayId) {
    let interest = (overlay, Interest::Partner);
    let partners = ctx
        .interests()
        .iter()
        .filter(|(_, held)| held.contains(&interest));
    for peer in partners.map(|(&peer, _)| peer).collect::<Vec<_>>() {
        ctx.unwant(peer, overlay, Interest::Partner);
    }
}

/// The copies of each piece that a sender's node deals, if the application's frames are pieces.
pub(super) fn piece_copies(spec: &Spec) -> Option<u8> {
    spec.sender_copies()
        .filter(|_| spec.sla.deadline_ms >= DEADLINE_MS_MIN)
}

/// A hole punch between two homes rarely passes a router that changes ports.
fn may_reach(me: &Contact, member: &Contact) -> bool {
    let routers = me.hint.router().zip(member.hint.router());
    routers.is_none_or(|(own, other)| own.max(other) == HomeRouter::KeepsPorts)
}

#[cfg(test)]
mod tests {
    use opus_core::{Hint, NodeId};

    use super::*;

    #[test]
    fn strict_router_hides_only_other_homes() {
        let public = Contact::bare(NodeId::from_index(1));
        let home = |router| Contact {
            hint: Hint::behind(router),
            ..public.clone()
        };
        let (easy, strict) = (home(HomeRouter::KeepsPorts), home(HomeRouter::ChangesPorts));

        assert!(may_reach(&easy, &easy) && may_reach(&strict, &public));
        assert!(may_reach(&public, &strict));
        assert!(!may_reach(&easy, &strict) && !may_reach(&strict, &easy));
    }
}
