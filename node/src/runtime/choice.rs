//! Which applications have slots here: those that `carry` and `apps.only` allow, and whose programs
//! run.

use std::collections::BTreeMap;

use opus_core::OverlayId;
use opus_market::cell::{Choice, Command};
use opus_site::Restraint;

use super::{Core, told::Level};
use crate::config::Apps;

impl Core {
    /// Slots are for what these settings let run, from here on.
    pub fn serve_as(&mut self, programs: Apps) {
        self.market.programs = Some(programs);
        self.choose();
    }

    /// Tells the trader, if it is another choice than before: applications and local programs
    /// come and go.
    pub(super) fn choose(&mut self) {
        let (runnable, only) = self.runnable();
        let site = self.site();
        let is_new = |app| site.restraint() == Restraint::NoNewWork && self.slots_of(app) == 0;
        let lets =
            |(&app, &runs): (&OverlayId, &bool)| (app, runs && site.carries(app) && !is_new(app));
        let apps = runnable.iter().map(lets).collect();
        let choice = Choice::new(&apps, only || !site.carries_any());
        if self.market.choice == choice {
            return;
        }
        self.market.choice = choice.clone();
        self.order_trader(Command::Serve(choice));
        for (&app, _) in runnable.iter().filter(|(_, runs)| only && !**runs) {
            let name = self.name_of(app);
            let msg = format!("apps.only names {name}, and no program of it runs here");
            self.tellers.tell(Level::Warn, "market", msg);
        }
    }

    /// For each application, whether one of its programs may run here; and whether `apps.only`
    /// excludes all others.
    fn runnable(&self) -> (BTreeMap<OverlayId, bool>, bool) {
        let programs = self.market.programs.as_ref();
        let known = self.site().apps().filter(|row| !row.app.spec.retired);
        let runs = known.map(|row| {
            let (owner, components) = (row.app.signed.owner(), &row.app.spec.components);
            let runs = programs.is_none_or(|programs| programs.runs(owner, components));
            (row.app.overlay, runs)
        });
        let apps: BTreeMap<OverlayId, bool> = runs.collect();
        let Some(programs) = programs.filter(|programs| !programs.only.is_empty()) else {
            return (apps, false);
        };
        // An application whose spec has not arrived yet may well run.
        let named = programs.only.iter();
        let named = named.map(|app| (*app, apps.get(app).copied().unwrap_or(true)));
        (named.collect(), true)
    }
}
