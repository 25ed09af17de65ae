//! The table at a service's root, which chooses the holders.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use bytes::Bytes;
use opus_core::{Contact, NodeId, OverlayId, Time};
use rand::RngExt as _;

use crate::{
    command::HostingTerms,
    ctx::SpreadCtx,
    turns::SPARE_INTERVAL,
    wire::{Holder, HolderDuty, HolderRoster, ROSTER_MAX, Subject},
};

/// A holder is replaced after this silence: two lost reports.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(12);
/// Time in which nodes learn of a root or a release, dial the root and report.
const SETTLING: Duration = Duration::from_secs(5);
/// Maximum number of nodes. Overflow: a spare makes room for a holder, and others are ignored.
const ROWS_MAX: usize = 128;
/// Spares that the root dials at once, the last to report first.
const DIALS_MAX: usize = 16;
/// The root stops recruiting after this many failures to prepare a release without one success.
const REJECTIONS_MAX: usize = 3;

#[derive(Debug)]
pub(crate) struct HolderTable {
    rows: BTreeMap<NodeId, HolderRow>,
    started: Time,
    /// The roster without the figures that change with each request, and its number.
    outline: HolderRoster,
    edition: u32,
}

#[derive(Debug)]
struct HolderRow {
    holder: Holder,
    /// Whether it must keep a copy. Its report shows this only later.
    is_chosen: bool,
    is_connected: bool,
    joined: Time,
    reported: Time,
    expires: Time,
}

impl HolderTable {
    pub(crate) fn new(now: Time) -> Self {
        Self {
            rows: BTreeMap::new(),
            started: now,
            outline: HolderRoster::default(),
            edition: 0,
        }
    }

    /// Records another node's report, and returns the reply.
    pub(crate) fn answer(
        &mut self,
        ctx: &mut SpreadCtx,
        terms: &HostingTerms,
        holder: Holder,
    ) -> Subject {
        let (node, standing) = (holder.contact.id, holder.standing);
        let keeps_copy = self.on_report(ctx.now, terms, holder);
        if self.rows.contains_key(&node) || ctx.turns.reporters.contains_key(&node) {
            ctx.turns.reporters.insert(node, ctx.now);
        }

        let mut roster = self.roster(ctx.now, terms);
        self.update_edition(ctx, &roster);
        if !terms.allows(node) {
            roster = HolderRoster::default();
        }
        if let Some(standing) = standing {
            roster.edition = Some(self.edition);
            if standing.edition == roster.edition {
                roster.holders.clear();
            }
        }
        if let Some(standing) = self
            .rows
            .get_mut(&node)
            .and_then(|row| row.holder.standing.as_mut())
        {
            standing.edition = roster.edition;
        }
        Subject::Roster(keeps_copy, roster)
    }

    /// Extends the standing reports of nodes that have since reported on any application.
    pub(crate) fn renew_standing(&mut self, reporters: &BTreeMap<NodeId, Time>) {
        for (node, row) in &mut self.rows {
            let timeout = match (row.holder.duty, row.is_chosen) {
                // A recruit must confirm its new duty.
                (HolderDuty::Spare, true) => continue,
                (HolderDuty::Spare, false) => 2 * SPARE_INTERVAL,
                _ => HOLDER_TIMEOUT,
            };
            if let Some((standing, &heard)) = row.holder.standing.zip(reporters.get(node)) {
                row.expires =
                    (heard + timeout).min(row.reported + timeout * standing.intervals.into());
            }
        }
    }

    /// A withdrawal may be lost with the connection, so a holder must report again within a minute.
    pub(crate) fn on_disconnected(&mut self, now: Time, node: NodeId) {
        const INTERVALS_MAX: u16 = 5;

        let Some(row) = self.rows.get_mut(&node) else {
            return;
        };

        // The node may return without its replica.
        row.holder.entry = None;
        if row.holder.duty < HolderDuty::Spare
            && let Some(standing) = &mut row.holder.standing
            && standing.intervals > INTERVALS_MAX
        {
            standing.intervals = INTERVALS_MAX;
            row.reported = now;
        }
    }

    /// Sends a changed roster to the holders that would not ask for it soon.
    pub(crate) fn push_changes(
        &mut self,
        ctx: &mut SpreadCtx,
        app: OverlayId,
        terms: &HostingTerms,
        roster: &HolderRoster,
    ) {
        self.update_edition(ctx, roster);
        let edition = Some(self.edition);

        for (&node, row) in &mut self.rows {
            if let Some(standing) = row
                .holder
                .standing
                .as_mut()
                .filter(|standing| standing.intervals > 1 && standing.edition != edition)
                && row.holder.duty < HolderDuty::Spare
                && row.is_connected
                && terms.allows(node)
                && ctx.turns.pace.take(ctx.now)
            {
                standing.edition = edition;
                ctx.send(
                    node,
                    app,
                    Subject::Roster(
                        row.is_chosen,
                        HolderRoster {
                            edition,
                            ..roster.clone()
                        },
                    ),
                );
            }
        }
    }

    fn update_edition(&mut self, ctx: &mut SpreadCtx, roster: &HolderRoster) {
        let mut outline = roster.clone();
        outline
            .holders
            .retain(|holder| holder.duty < HolderDuty::Spare || holder.state.problem.is_some());
        for Holder { bytes, state, .. } in &mut outline.holders {
            for figure in [
                bytes,
                &mut state.rate,
                &mut state.latency_us,
                &mut state.requests,
                &mut state.errors,
            ] {
                *figure = 0;
            }
        }

        if outline != self.outline {
            self.outline = outline;
            // A counter would repeat the editions of an earlier root.
            self.edition = ctx.rng.random();
        }
    }

    /// Records a report. Returns whether its node must keep a copy.
    pub(crate) fn on_report(
        &mut self,
        now: Time,
        terms: &HostingTerms,
        mut holder: Holder,
    ) -> bool {
        let node = holder.contact.id;
        if !terms.allows(node) || holder.duty == HolderDuty::Origin && node != terms.origin {
            holder.duty = holder.duty.max(HolderDuty::Spare);
        }
        let before = self.rows.remove(&node);
        if self.rows.len() >= ROWS_MAX && holder.duty < HolderDuty::Spare {
            let spare = self
                .rows
                .iter()
                .find(|(_, it)| it.duty() == HolderDuty::Spare);
            if let Some((&spare, _)) = spare {
                self.rows.remove(&spare);
            }
        }
        if holder.duty == HolderDuty::Watcher || self.rows.len() >= ROWS_MAX {
            self.choose(now, terms);
            return false;
        }
        // A new root takes over the choices of its predecessor.
        let is_chosen = before
            .as_ref()
            .map_or(holder.duty == HolderDuty::Copy, |it| it.is_chosen);
        let is_spare = holder.duty == HolderDuty::Spare && !is_chosen;
        let row = HolderRow {
            holder,
            is_chosen,
            is_connected: true,
            joined: before.map_or(now, |it| it.joined),
            reported: now,
            expires: now
                + if is_spare {
                    2 * SPARE_INTERVAL
                } else {
                    HOLDER_TIMEOUT
                },
        };
        self.rows.insert(node, row);
        self.choose(now, terms);
        self.rows.get(&node).is_some_and(|it| it.is_chosen)
    }

    /// Drops silent nodes, and chooses as many as the spec wants copies.
    fn choose(&mut self, now: Time, terms: &HostingTerms) {
        self.rows.retain(|_, row| row.expires > now);
        let may_recruit = self.may_recruit(now, terms);
        let mut rows: Vec<_> = self.rows.values_mut().collect();
        rows.sort_by_key(|it| {
            let merit = (
                it.is_chosen && it.holder.duty == HolderDuty::Copy,
                it.is_connected,
                it.is_chosen,
                it.holder.is_ready(terms.manifest),
                it.holder.bytes,
            );
            (Reverse(merit), it.joined)
        });
        let mut open = terms.copies;
        for row in rows {
            let node = row.holder.contact.id;
            let was_chosen = row.is_chosen;
            row.is_chosen = open > 0
                && (row.is_chosen || may_recruit)
                && node != terms.origin
                && terms.allows(node)
                && row.holder.problem(terms.manifest).is_none();
            if row.is_chosen {
                open -= 1;
                row.expires = row.expires.min(now + HOLDER_TIMEOUT);
            } else if was_chosen && row.holder.duty == HolderDuty::Spare {
                row.expires = now + SPARE_INTERVAL;
            }
        }
    }

    /// Spares report rarely, and many may have left. While a recruit has no connection, this dials
    /// several, and the first that answers takes its place.
    pub(crate) fn find_live_spares(&mut self, ctx: &mut SpreadCtx) {
        for (node, row) in &mut self.rows {
            row.is_connected = *node == ctx.me.id || ctx.connected.contains(node);
        }
        let mut absent: Vec<_> = self
            .rows
            .values()
            .filter(|it| !it.is_connected && it.holder.duty == HolderDuty::Spare)
            .collect();
        if absent.iter().any(|it| it.is_chosen) {
            absent.sort_by_key(|it| Reverse(it.expires));
            for row in absent.into_iter().take(DIALS_MAX) {
                ctx.reach(&row.holder.contact);
            }
        }
    }

    /// The chosen nodes that do not know it yet.
    pub(crate) fn recruits(&self) -> impl Iterator<Item = &Contact> {
        let rows = self.rows.values();
        rows.filter(|it| it.is_chosen && it.holder.duty != HolderDuty::Copy)
            .map(|it| &it.holder.contact)
    }

    pub(crate) fn entries(&self, terms: &HostingTerms) -> Vec<(NodeId, Bytes)> {
        let rows = self.rows.iter().filter(|&(&node, _)| terms.allows(node));
        rows.filter_map(|(&node, row)| Some((node, row.holder.entry.clone()?)))
            .collect()
    }

    pub(crate) fn roster(&self, now: Time, terms: &HostingTerms) -> HolderRoster {
        let mut rows: Vec<_> = self.rows.values().collect();
        rows.sort_by_key(|it| (it.duty(), it.joined));
        let listed = rows.into_iter().take(ROSTER_MAX);
        HolderRoster {
            holders: listed
                .map(|it| Holder {
                    duty: it.duty(),
                    standing: None,
                    entry: None,
                    ..it.holder.clone()
                })
                .collect(),
            is_settled: now - self.started >= SETTLING + terms.report_spread(),
            edition: None,
        }
    }

    fn may_recruit(&self, now: Time, terms: &HostingTerms) -> bool {
        // A root that has replaced another one first waits for the present holders' reports.
        let is_origin = terms.duty == HolderDuty::Origin;
        let holders = self.rows.values().map(|it| &it.holder);
        let mut whole = holders.filter(|it| it.manifest == terms.manifest && it.state.is_whole);
        let rejections = whole
            .clone()
            .filter(|it| it.state.problem.is_some())
            .count();
        (is_origin || now - self.started >= SETTLING / 2)
            && whole.any(|it| rejections < REJECTIONS_MAX || it.is_ready(terms.manifest))
    }
}

impl HolderRow {
    fn duty(&self) -> HolderDuty {
        if self.is_chosen {
            HolderDuty::Copy
        } else {
            self.holder.duty
        }
    }
}
