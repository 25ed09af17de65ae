//! One application of a run, with its programs and the measurements of its overlay.

use std::time::Duration;

use opus_core::{Seed, Time};
use opus_model::MatrixError;
use opus_net::Topology;
use opus_stack::OverlayNode;

use super::{at, measure::Measurements, whole};
use crate::{
    checks::Violation,
    driver::Driver,
    outcome::Outcome,
    programs::Programs,
    scenario::{App, Scenario},
};

/// The programs of an application and their measurements.
#[derive(Debug)]
pub(super) struct Application {
    pub(super) programs: Programs,
    pub(super) measure: Measurements,
}

impl Application {
    /// Creates application `number`, whose source runs on the node with the same index.
    pub(super) fn new(
        scenario: &Scenario,
        number: usize,
        topology: &Topology,
        seed: &Seed,
    ) -> Result<Self, MatrixError> {
        Ok(Self {
            programs: Programs::new(&scenario.app, number, topology.len(), seed),
            measure: Measurements::new(topology, scenario, number)?,
        })
    }

    /// Sends the frames that are due. Frame n is due n / rate seconds after publishing starts.
    /// Returns the next send time, or `None` when all frames are sent.
    pub(super) fn publish(&mut self, driver: &mut Driver<OverlayNode>, app: &App) -> Option<Time> {
        let now = driver.now();
        let passed = now.since(at(app.publish_s.0));
        let lasts = app.publish_s.1 - app.publish_s.0;
        let due = whole(passed.as_secs_f64().min(lasts) * app.rate) + 1;
        let all = whole(lasts * app.rate).max(1);
        self.programs.publish(driver, due.min(all));
        let pause = Duration::from_secs_f64(1.0 / app.rate).max(Duration::from_millis(1));
        (self.programs.sent < all).then(|| now + pause)
    }

    /// Runs the per-second checks.
    pub(super) fn observe(&mut self, driver: &Driver<OverlayNode>) -> Vec<Violation> {
        let sent = (self.programs.sent, self.programs.given());
        self.measure.observe(driver, self.programs.overlay, sent)
    }

    /// Polls for attachment and convergence. Returns true if polling must continue.
    pub(super) fn watch(&mut self, driver: &Driver<OverlayNode>) -> bool {
        self.measure.watch(driver, self.programs.overlay)
    }

    /// Changes the knob to `alpha`.
    pub(super) fn tune(&mut self, driver: &mut Driver<OverlayNode>, alpha: f64) {
        self.measure.turn(driver, self.programs.overlay, alpha);
        self.programs.tune(driver, alpha);
    }

    /// Records that a node crashed together with its program.
    pub(super) fn on_crash(&mut self, node: usize) {
        self.measure.down[node] = true;
        self.programs.forget(node);
    }

    /// Detaches the sink of `node` permanently.
    pub(super) fn detach(&mut self, driver: &mut Driver<OverlayNode>, node: usize) {
        self.measure.wanted[node] = false;
        self.programs.detach_sink(driver, node);
    }

    /// Returns the outcome, without the fields that the experiment fills in.
    pub(super) fn outcome(&self, driver: &Driver<OverlayNode>) -> Outcome {
        self.measure.outcome(driver, &self.programs)
    }
}
