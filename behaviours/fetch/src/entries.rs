//! The entries of a site's replica list, which travel in the holders' reports.
//!
//! An *entry* describes one node's replica to its clients. The site manager makes and verifies it,
//! and this protocol does not read it. An entry is listed for as long as the root has its holder's
//! report and a connection, so a holder registers nowhere else.

use std::time::Duration;

use bytes::Bytes;
use opus_core::{NodeId, OverlayId, Time};

use crate::{command::Event, ctx::SpreadCtx};

/// The root repeats unchanged entries at this interval, so the site manager needs no confirmation.
const REPEAT_INTERVAL: Duration = Duration::from_secs(4);

/// At the root: the entries that the site manager has received last.
#[derive(Debug, Default)]
pub(crate) struct ListedEntries {
    /// Bounded by the table.
    entries: Vec<(NodeId, Bytes)>,
    repeat_at: Time,
}

impl ListedEntries {
    /// Emits the table's `entries` if they have changed, or are due again. Reports do not cause
    /// this, because the site manager may verify each entry.
    pub(crate) fn poll(
        &mut self,
        ctx: &mut SpreadCtx,
        app: OverlayId,
        entries: Vec<(NodeId, Bytes)>,
    ) {
        let is_due = !entries.is_empty() && ctx.now >= self.repeat_at;
        if !is_due && entries == self.entries {
            return;
        }

        self.repeat_at = ctx.now + REPEAT_INTERVAL;
        self.entries.clone_from(&entries);
        ctx.emit(Event::Entries(app, entries));
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{
        Contact, Seed,
        testing::{Net, node},
    };

    use super::*;
    use crate::{Command, HolderDuty, HostingTerms, Spread, tests::site_terms};

    const APP: OverlayId = OverlayId(0);

    /// Node 1 has leases for 20 sites, whose root is node 0.
    fn holder_and_root() -> Net<Spread> {
        let machine = |at: u32| (node(at), Spread::new(node(at), Seed::new(at.into()).rng()));
        let mut net = Net::new([0, 1].map(machine));
        for (at, duty) in [(0, HolderDuty::Origin), (1, HolderDuty::Lease)] {
            let terms = HostingTerms {
                duty,
                ..site_terms(0)
            };
            let apps = (0..20).map(|app| (OverlayId(app), terms.clone())).collect();
            net.command(node(at), Command::Follow(Contact::bare(node(at)), apps));
        }
        net.run_for(Duration::from_secs(10));
        set_entry(&mut net, Some("first"), true);
        net.run_for(Duration::from_millis(300));
        assert_eq!(listed(&net), Some("first"));

        // The holder repeats a new entry once.
        net.run_for(Duration::from_secs(5));
        net
    }

    fn set_entry(net: &mut Net<Spread>, entry: Option<&'static str>, is_urgent: bool) {
        let (app, entry) = (APP, entry.map(Bytes::from));
        net.command(
            node(1),
            Command::Entry {
                app,
                entry,
                is_urgent,
            },
        );
    }

    /// The entry in the root's last list.
    fn listed(net: &Net<Spread>) -> Option<&str> {
        let (_, entry) = net
            .events
            .iter()
            .rev()
            .find_map(|(_, _, event)| {
                let Event::Entries(APP, entries) = event else {
                    return None;
                };
                Some(entries)
            })?
            .first()?;
        Some(str::from_utf8(entry).unwrap())
    }

    fn count_unanswered(net: &Net<Spread>) -> usize {
        let events = net.events.iter();
        events
            .filter(|(_, _, event)| matches!(event, Event::Unanswered(..)))
            .count()
    }

    #[test]
    fn urgent_entries_arrive_at_once_and_others_in_turn() {
        let mut net = holder_and_root();
        assert_eq!(listed(&net), Some("first"));

        set_entry(&mut net, Some("moved"), false);
        net.run_for(Duration::from_secs(1));
        assert_eq!(listed(&net), Some("first"));
        net.run_for(Duration::from_secs(90));
        assert_eq!(listed(&net), Some("moved"));

        set_entry(&mut net, None, true);
        net.run_for(Duration::from_millis(300));
        assert_eq!(listed(&net), None);
    }

    #[test]
    fn lost_entry_is_repeated_although_an_earlier_report_is_answered() {
        let mut net = holder_and_root();
        set_entry(&mut net, Some("second"), true);
        net.lose_if(|_, from, _, _| from == node(1));
        set_entry(&mut net, Some("third"), true);
        net.lose_if(|_, _, _, _| false);

        net.run_for(Duration::from_secs(5));
        assert_eq!(listed(&net), Some("third"));
    }

    #[test]
    fn entry_ends_with_the_connection_and_returns_with_a_report() {
        let mut net = holder_and_root();
        let end = net.now() + Duration::from_secs(2);
        net.lose_if(move |now, from, _, _| from == node(1) && now < end);
        net.disconnect(node(0), node(1));
        net.run_for(Duration::from_millis(100));
        net.connect(node(0), node(1));

        net.run_for(Duration::from_secs(1));
        assert_eq!(listed(&net), None);
        net.run_for(Duration::from_secs(6));
        assert_eq!(listed(&net), Some("first"));
    }

    #[test]
    fn reports_about_other_sites_keep_an_entry_listed() {
        let mut net = holder_and_root();
        for _ in 0..40 {
            net.events.clear();
            net.run_for(Duration::from_secs(5));
            assert_eq!(listed(&net), Some("first"));
            assert_eq!(count_unanswered(&net), 0);
        }
    }

    #[test]
    fn silent_holder_is_unlisted_until_it_returns() {
        let mut net = holder_and_root();
        let end = net.now() + Duration::from_secs(20);
        net.lose_if(move |now, from, _, _| from == node(1) && now < end);

        net.run_for(Duration::from_secs(13));
        assert_eq!(listed(&net), None);
        net.run_for(Duration::from_secs(13));
        assert_eq!(listed(&net), Some("first"));
    }

    #[test]
    fn holder_notices_a_silent_root_within_five_seconds() {
        let mut net = holder_and_root();
        net.lose_if(|_, from, _, _| from == node(0));
        net.events.clear();

        net.run_for(Duration::from_secs(5));
        assert!(count_unanswered(&net) > 0);
    }
}
