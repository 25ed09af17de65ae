//! One application at one node: its reports to the root, and the duty that follows from them.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{NodeId, Offence, Output, OverlayId, Seed, Time};
use rand::RngExt as _;

use crate::{
    command::{Event, HostingTerms, PieceRef},
    ctx::SpreadCtx,
    entries::ListedEntries,
    tracker::HolderTable,
    transfer::{PieceTransfer, TransferOutput, WINDOW_BYTES_MAX},
    turns::SPARE_INTERVAL,
    wire::{Holder, HolderDuty, HolderRoster, Standing, Subject, TransferStep},
};

/// Interval between reports during a transfer, and while a user waits.
const BUSY_INTERVAL: Duration = Duration::from_millis(400);
/// Interval between the reports of a holder whose state has not changed.
const IDLE_INTERVAL: Duration = Duration::from_secs(4);
/// The origin serves again after this time without news of another node that does.
const RELIEF_TIMEOUT: Duration = Duration::from_secs(7);
/// A transfer without progress for this time is a problem, so that the root tries another node.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of nodes whose logs the origin follows. Overflow: absent ones are forgotten.
const LOGS_MAX: usize = 256;

/// This node's part in hosting one application.
#[derive(Debug)]
pub struct Holding {
    app: OverlayId,
    pub(crate) terms: HostingTerms,
    pub(crate) transfer: PieceTransfer,
    /// Present at the root.
    table: Option<HolderTable>,
    listed: ListedEntries,
    keeps_copy: bool,
    /// The most copies that other nodes have kept at once.
    copies_peak: usize,
    roster: Option<(Time, HolderRoster)>,
    /// When the root or the release changed, plus a spare's random delay.
    first_report: Time,
    last_report: Option<(Time, Holder)>,
    /// Whether the entry has changed urgently since the last report.
    has_new_entry: bool,
    /// The time of the first report that has neither an answer nor an [`Event::Unanswered`].
    unanswered_since: Option<Time>,
    /// The time by which a standing report must be repeated.
    pub(crate) promised_report: Time,
    /// Until this time, the origin leaves the clients to other nodes.
    relieved_until: Time,
    /// At the origin: the next line of each replica's output.
    log_positions: BTreeMap<NodeId, u64>,
}

impl Holding {
    pub(crate) fn new(ctx: &mut SpreadCtx, app: OverlayId, terms: HostingTerms) -> Self {
        let mut holding = Self {
            app,
            transfer: transfer_from(ctx, terms.origin),
            table: None,
            listed: ListedEntries::default(),
            keeps_copy: terms.has_content,
            copies_peak: 0,
            terms,
            roster: None,
            first_report: ctx.now,
            last_report: None,
            has_new_entry: false,
            unanswered_since: None,
            promised_report: Time::ZERO,
            relieved_until: Time::ZERO,
            log_positions: BTreeMap::new(),
        };
        holding.restart_reports(ctx);
        holding
    }

    /// This node's reason to hold the content.
    pub fn duty(&self) -> HolderDuty {
        if self.keeps_copy && self.terms.duty != HolderDuty::Watcher {
            self.terms.duty.min(HolderDuty::Copy)
        } else {
            self.terms.duty
        }
    }

    /// Whether other nodes serve the application, so that the origin need not.
    pub fn is_relieved(&self, now: Time) -> bool {
        now < self.relieved_until
    }

    /// Whether requested copies have existed, and have been lost without replacement.
    pub fn has_lost_copies(&self) -> bool {
        self.roster.as_ref().is_some_and(|(_, roster)| {
            let copies = roster
                .holders
                .iter()
                .filter(|it| it.duty == HolderDuty::Copy);
            roster.is_settled && copies.count() < self.copies_peak.min(self.terms.copies)
        })
    }

    /// Whether a node serves all of the current release. Until then, a partial copy might never be
    /// completed.
    pub fn is_in_service(&self) -> bool {
        let mut holders = self.roster.iter().flat_map(|it| &it.1.holders);
        holders.any(|it| it.is_ready(self.terms.manifest))
    }

    /// Whether all pieces of the inventory are on disk.
    pub const fn is_complete(&self) -> bool {
        self.transfer.missing() == 0
    }

    /// The root's latest roster, and its time.
    pub const fn roster(&self) -> Option<&(Time, HolderRoster)> {
        self.roster.as_ref()
    }

    pub(crate) fn set_terms(&mut self, ctx: &mut SpreadCtx, terms: HostingTerms) {
        let old_root = self.root();
        let old = std::mem::replace(&mut self.terms, terms);
        let HostingTerms {
            manifest, origin, ..
        } = self.terms;
        if old.manifest != manifest || old.origin != origin {
            self.transfer = transfer_from(ctx, origin);
        }
        if old.manifest != manifest || old_root != self.root() || old.epoch != self.terms.epoch {
            self.restart_reports(ctx);
        }
        self.keeps_copy &= self.terms.allows(ctx.me.id);
    }

    pub(crate) fn poll(&mut self, ctx: &mut SpreadCtx) {
        let own = self.own_report(ctx);
        if self.root() == Some(ctx.me.id) {
            let table = self.table.get_or_insert(HolderTable::new(ctx.now));
            table.find_live_spares(ctx);
            table.renew_standing(&ctx.turns.reporters);
            let keeps_copy = table.on_report(ctx.now, &self.terms, own);
            let roster = table.roster(ctx.now, &self.terms);
            for recruit in table.recruits() {
                if recruit.id != ctx.me.id && ctx.reach(recruit) {
                    ctx.send(recruit.id, self.app, Subject::Roster(true, roster.clone()));
                }
            }
            table.push_changes(ctx, self.app, &self.terms, &roster);
            self.listed.poll(ctx, self.app, table.entries(&self.terms));
            self.on_roster(ctx, keeps_copy, roster);
        } else {
            self.table = None;
            self.report(ctx, own);
        }
        let listed = self.roster.iter().flat_map(|it| &it.1.holders);
        let sources = listed.filter(|it| it.duty < HolderDuty::Spare && it.contact.id != ctx.me.id);
        let sources: Vec<_> = sources.map(|holder| &holder.contact).collect();
        let ids: Vec<NodeId> = sources.iter().map(|contact| contact.id).collect();
        self.transfer.poll(ctx.now, &ids, |id| {
            let holder = sources.iter().find(|contact| contact.id == id);
            holder.is_some_and(|contact| ctx.reach(contact))
        });
        self.drain(ctx);
    }

    /// Passes on the outputs of the transfer.
    pub(crate) fn drain(&mut self, ctx: &mut SpreadCtx) {
        let (app, manifest) = (self.app, self.terms.manifest);
        let piece = |number| PieceRef {
            app,
            manifest,
            number,
        };

        while let Some(output) = self.transfer.poll_output() {
            match output {
                TransferOutput::Send(to, step) => {
                    ctx.send(to, app, Subject::Transfer(manifest, step));
                }
                TransferOutput::Read(to, number) => {
                    ctx.emit(Event::Read(to, piece(number), self.transfer.digest(number)));
                }
                TransferOutput::Write(number, bytes) => {
                    ctx.emit(Event::Write(piece(number), bytes));
                }
                TransferOutput::Forged(from, _) => {
                    ctx.outputs
                        .push_back(Output::Penalise(from, Offence::Forged));
                }
            }
        }
    }

    pub(crate) fn on_new_entry(&mut self, ctx: &mut SpreadCtx) {
        self.has_new_entry = true;
        if self.root() != Some(ctx.me.id) {
            self.report(ctx, self.own_report(ctx));
        }
    }

    pub(crate) fn on_connected(&mut self, peer: NodeId) {
        let is_standing = self.edition().is_some() && self.duty() < HolderDuty::Spare;
        if self.root() == Some(peer) && (is_standing || !self.is_answered()) {
            self.last_report = None;
        }
    }

    pub(crate) fn on_disconnected(&mut self, now: Time, peer: NodeId) {
        self.transfer.on_disconnected(now, peer);
        if let Some(table) = &mut self.table {
            table.on_disconnected(now, peer);
        }
    }

    pub(crate) fn on_message(&mut self, ctx: &mut SpreadCtx, from: NodeId, subject: Subject) {
        match subject {
            Subject::Report(holder) => {
                let Some(table) = self.table.as_mut().filter(|_| holder.contact.id == from) else {
                    return;
                };
                let reply = table.answer(ctx, &self.terms, *holder);
                ctx.send(from, self.app, reply);
            }
            Subject::Roster(keeps_copy, mut roster) if self.root() == Some(from) => {
                ctx.turns.on_roster(ctx.now, from);
                self.unanswered_since = None;
                if roster.edition.is_some()
                    && roster.holders.is_empty()
                    && let Some((_, known)) = self.roster.take()
                {
                    roster.holders = known.holders;
                }
                self.on_roster(ctx, keeps_copy, roster);
            }
            Subject::Transfer(manifest, step)
                if manifest == self.terms.manifest && self.terms.allows(from) =>
            {
                if let TransferStep::Get(number, _) = step
                    && !ctx.admit_receiver(from)
                {
                    self.transfer.send_piece(from, number, None);
                } else {
                    self.transfer.on_step(ctx.now, from, step);
                }
                self.drain(ctx);
            }
            Subject::Logs(first) if from == self.terms.origin => {
                ctx.emit(Event::Logs(self.app, first));
            }
            Subject::Lines(first, next, lines) if self.log_positions.get(&from) == Some(&first) => {
                self.log_positions.insert(from, next);
                ctx.emit(Event::Lines(self.app, from, lines));
            }
            // Nodes learn of roots and releases at different times.
            Subject::Roster(..) | Subject::Transfer(..) | Subject::Logs(_) | Subject::Lines(..) => {
            }
        }
    }

    pub(crate) fn own_report(&self, ctx: &SpreadCtx) -> Holder {
        let mut own = Holder {
            contact: ctx.me.clone(),
            duty: self.duty(),
            manifest: self.terms.manifest,
            bytes: self.transfer.bytes(),
            state: self.terms.state.clone(),
            standing: None,
            entry: None,
        };
        if !self.is_complete() && ctx.now - self.transfer.last_progress() > STALL_TIMEOUT {
            let problem = "no node within reach sends the missing pieces; deploy the content again";
            own.state.problem.get_or_insert(problem.to_owned());
        }
        own.shorten_problem();
        own
    }

    fn on_roster(&mut self, ctx: &mut SpreadCtx, keeps_copy: bool, roster: HolderRoster) {
        let me = ctx.me.id;
        let others = roster.holders.iter().filter(|it| it.contact.id != me);
        let mut copies = others.clone().filter(|it| it.duty == HolderDuty::Copy);
        self.copies_peak = self.copies_peak.max(copies.clone().count());
        if self.has_serving_copy(me, &roster) {
            self.relieved_until = ctx.now + RELIEF_TIMEOUT;
        }
        // The last copy stays, unless it is outdated and another node serves the current release.
        let is_outdated = self.terms.state.problem.is_some()
            && others.clone().any(|it| it.is_ready(self.terms.manifest));
        let is_replaced =
            self.terms.copies == 0 || copies.any(|it| it.is_ready(self.terms.manifest));
        self.keeps_copy = keeps_copy || self.keeps_copy && !is_replaced && !is_outdated;
        if self.log_positions.len() > LOGS_MAX {
            self.log_positions
                .retain(|node, _| others.clone().any(|it| it.contact.id == *node));
        }
        for holder in others.filter(|_| me == self.terms.origin) {
            let next = *self.log_positions.entry(holder.contact.id).or_default();
            if next != holder.state.lines && ctx.reach(&holder.contact) {
                ctx.send(holder.contact.id, self.app, Subject::Logs(next));
            }
        }
        self.roster = Some((ctx.now, roster));
    }

    fn has_serving_copy(&self, me: NodeId, roster: &HolderRoster) -> bool {
        roster.holders.iter().any(|holder| {
            holder.contact.id != me
                && holder.duty == HolderDuty::Copy
                && holder.state.serving.is_some()
                && holder.problem(self.terms.manifest).is_none()
        })
    }

    /// Ends a standing report, which those about other sites would keep alive.
    pub(crate) fn withdraw(&self, ctx: &mut SpreadCtx) {
        if let Some(root) = self
            .root()
            .filter(|_| self.terms.is_site && self.table.is_none())
        {
            let last = Holder {
                duty: HolderDuty::Watcher,
                ..self.own_report(ctx)
            };
            ctx.send(root, self.app, Subject::Report(Box::new(last)));
        }
    }

    /// Reports to the root at another node, if that is due.
    fn report(&mut self, ctx: &mut SpreadCtx, own: Holder) {
        let Some(root) = self.terms.root.clone() else {
            return;
        };
        let exchange = ctx.turns.with(root.id);
        let intervals = exchange.apps.max(1);
        if let Some((received, roster)) = self
            .roster
            .as_ref()
            .filter(|(_, roster)| roster.edition.is_some())
        {
            if self.has_serving_copy(ctx.me.id, roster) {
                self.relieved_until = exchange.answered_at + RELIEF_TIMEOUT;
            }
            let returned_at = if own.duty < HolderDuty::Spare {
                exchange.returned_at
            } else {
                exchange.spares_returned_at
            };
            if *received < returned_at && self.is_answered() {
                self.last_report = None;
            }
        }

        let overdue = self
            .unanswered_since
            .take_if(|sent| ctx.now - *sent >= BUSY_INTERVAL);
        if overdue.is_some() && self.terms.is_site && own.duty < HolderDuty::Spare {
            ctx.emit(Event::Unanswered(self.app, root.id));
        }

        let is_due = self.is_report_due(ctx, root.id, &own);
        if !is_due && !self.has_new_entry {
            return;
        }
        let is_paced = !is_due || (self.last_report.is_none() && !self.terms.is_watched);
        if is_paced && !ctx.turns.pace.take(ctx.now) {
            return;
        }

        let mut report = own.clone();
        report.entry = ctx.entries.get(&self.app).cloned();
        if self.terms.is_site && !self.terms.is_watched {
            let edition = self.edition().filter(|_| self.last_report.is_some());
            report.standing = Some(Standing { intervals, edition });
        }
        ctx.reach(&root);
        ctx.send(root.id, self.app, Subject::Report(Box::new(report)));

        if self.terms.is_site {
            ctx.turns.with(root.id).reported_at = ctx.now;
        }
        // Any roster counts as an answer, so a new entry is sent twice.
        let intervals = if self.has_new_entry { 1 } else { intervals };
        self.promised_report = ctx.now + self.idle_interval(&own) * intervals.into();
        self.last_report = Some((ctx.now, own));
        self.has_new_entry = false;
        self.unanswered_since.get_or_insert(ctx.now);
    }

    /// Present if the root has accepted the last report as a standing one.
    fn edition(&self) -> Option<u32> {
        self.roster.as_ref()?.1.edition
    }

    fn idle_interval(&self, own: &Holder) -> Duration {
        if own.duty == HolderDuty::Spare && !self.terms.is_watched {
            SPARE_INTERVAL
        } else {
            IDLE_INTERVAL
        }
    }

    fn restart_reports(&mut self, ctx: &mut SpreadCtx) {
        let share = if self.duty() == HolderDuty::Spare {
            ctx.rng.random()
        } else {
            0.0
        };
        self.first_report = ctx.now + self.terms.report_spread().mul_f64(share);
        self.last_report = None;
        self.unanswered_since = None;
    }

    fn is_report_due(&self, ctx: &mut SpreadCtx, root: NodeId, own: &Holder) -> bool {
        let is_spare = own.duty == HolderDuty::Spare && !self.terms.is_watched;
        let Some((sent, last)) = &self.last_report else {
            return !is_spare || ctx.now >= self.first_report;
        };
        let longest = self.idle_interval(own);
        let has_news = own.duty != last.duty
            || own.state.is_whole != last.state.is_whole
            || own.state.serving != last.state.serving;
        // An outdated replica must learn at once when another node serves the current release.
        let is_outdated = own.state.problem.is_some() && own.state.serving.is_some();
        let interval = if has_news || is_outdated || self.terms.is_watched {
            BUSY_INTERVAL
        } else if own != last || !self.is_complete() {
            // Each of n nodes gets a roster of n entries, which would fill the root's line.
            let nodes = self.roster.as_ref().map_or(0, |it| it.1.holders.len());
            (BUSY_INTERVAL * u32::try_from(1 + nodes * nodes / 10).unwrap_or(1)).min(IDLE_INTERVAL)
        } else if self.is_answered() && self.edition().is_some() {
            return ctx.now >= self.promised_report
                || ctx.now - ctx.turns.with(root).reported_at >= longest;
        } else if self.is_answered() {
            longest
        } else {
            (sent.since(self.first_report) / 4).clamp(BUSY_INTERVAL, longest)
        };
        ctx.now - *sent >= interval
    }

    fn is_answered(&self) -> bool {
        self.roster.as_ref().map(|it| it.0) >= self.last_report.as_ref().map(|it| it.0)
    }

    pub(crate) fn root(&self) -> Option<NodeId> {
        self.terms.root.as_ref().map(|it| it.id)
    }
}

fn transfer_from(ctx: &mut SpreadCtx, origin: NodeId) -> PieceTransfer {
    let seed = Seed::new(ctx.rng.random());
    PieceTransfer::new(ctx.now, ctx.me.id, origin, WINDOW_BYTES_MAX, seed)
}
