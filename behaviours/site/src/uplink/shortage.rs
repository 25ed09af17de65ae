//! Diagnosis of trees in which upload limits leave members without a parent.

use opus_apps::AppRef;
use opus_core::{NodeId, Time};

use super::{rate::slots, upload::Upload};
use crate::{ctx::Ctx, membership::Membership, wire::Uplink};

/// Members of a tree that lack a parent, and the limits that cause it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The application.
    pub app: AppRef,
    /// Members without a parent.
    pub orphans: usize,
    /// All members, without the root.
    pub members: usize,
    /// The stream's rate in bytes per second, if it is measured.
    pub rate: Option<u64>,
    /// Nodes in the tree whose restrictions reduce their children, the root first.
    pub limited: Vec<(NodeId, Uplink)>,
}

impl Shortage {
    /// Returns the shortage in a tree rooted here, if it has one.
    pub(crate) fn of(
        ctx: &Ctx,
        now: Time,
        membership: &Membership,
        upload: &Upload,
    ) -> Option<Self> {
        let (me, cap) = (ctx.me.id, ctx.config.cap);
        let (rate, roster) = (membership.share.rate?, &membership.root.roster);
        let others = || roster.iter().filter(|&(id, _)| id != me);
        let attached = others().filter(|(_, member)| !member.lacks_parent(now));
        let uplinks = attached.filter_map(|(id, member)| Some((id, member.uplink?)));
        let own = membership.uplink(ctx).map(|uplink| (me, uplink));
        let limited = own.into_iter().chain(uplinks).filter(|&(id, uplink)| {
            let uplink = Some(uplink).filter(|it| rate.measured || !it.is_default);
            slots(uplink, rate.bytes_per_s.into(), id == me, cap) < u64::from(cap)
        });
        let shortage = Self {
            app: membership.app.clone(),
            orphans: others().filter(|(_, it)| it.lacks_parent(now)).count(),
            members: others().count(),
            rate: Some(upload.rate(membership.overlay)).filter(|&rate| rate > 0),
            limited: limited.collect(),
        };
        (shortage.orphans > 0 && !shortage.limited.is_empty()).then_some(shortage)
    }
}
