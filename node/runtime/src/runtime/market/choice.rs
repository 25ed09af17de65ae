//! Selects the applications that can lease slots here. `carry` and `apps.only` must allow them, and
//! one of their programs must be able to run.

use std::collections::BTreeMap;

use opus_config::Apps;
use opus_core::OverlayId;
use opus_market::cell::{AppFilter, Command};
use opus_site::Restraint;

use super::Market;
use crate::runtime::{ctx::RuntimeCtx, event_log::Level};

impl Market {
    pub(in crate::runtime) fn set_program_policy(&mut self, ctx: &mut RuntimeCtx, programs: Apps) {
        self.programs = Some(programs);
        self.update_choice(ctx);
    }

    /// Reports the selection to the trader if it has changed.
    pub(in crate::runtime) fn update_choice(&mut self, ctx: &mut RuntimeCtx) {
        let (runnable, only) = self.runnable(ctx);
        let site = ctx.site();
        let is_new =
            |app| site.restraint() == Restraint::NoNewWork && self.leases.slots_of(app) == 0;
        let allowed =
            |(&app, &runs): (&OverlayId, &bool)| (app, runs && site.carries(app) && !is_new(app));
        let apps = runnable.iter().map(allowed).collect();
        let choice = AppFilter::new(&apps, only || !site.carries_any());
        if self.choice == choice {
            return;
        }
        self.choice = choice.clone();
        ctx.trader_command(Command::Serve(choice));
        for (&app, _) in runnable.iter().filter(|(_, runs)| only && !**runs) {
            let name = ctx.name_of(app);
            let msg = format!("apps.only names {name}, but none of its programs can run here");
            ctx.log.record(Level::Warn, "market", msg);
        }
    }

    /// For each application, whether one of its programs may run here; and whether `apps.only`
    /// excludes all others.
    fn runnable(&self, ctx: &RuntimeCtx) -> (BTreeMap<OverlayId, bool>, bool) {
        let programs = self.programs.as_ref();
        let known = ctx.site().apps().filter(|row| !row.app.spec.retired);
        let runs = known.map(|row| {
            let (owner, components) = (row.app.signed.owner(), &row.app.spec.components);
            let runs = programs.is_none_or(|programs| programs.runs(owner, components));
            (row.app.overlay, runs)
        });
        let apps: BTreeMap<OverlayId, bool> = runs.collect();
        let Some(programs) = programs.filter(|programs| !programs.only.is_empty()) else {
            return (apps, false);
        };
        // An application whose spec has not arrived yet counts as runnable.
        let named = programs.only.iter();
        let named = named.map(|app| (*app, apps.get(app).copied().unwrap_or(true)));
        (named.collect(), true)
    }
}
