//! One application of a run: its programs, and what is measured of its overlay.

use std::time::Duration;

use opus_core::{Seed, Time};
use opus_model::MatrixError;
use opus_net::Topology;
use opus_stack::OverlayNode;

use super::{at, measure::Measure, whole};
use crate::{
    checks::Broken,
    driver::Driver,
    outcome::Outcome,
    programs::Programs,
    scenario::{App, Scenario},
};

/// See the module.
#[derive(Debug)]
pub(super) struct Application {
    pub(super) programs: Programs,
    pub(super) measure: Measure,
}

impl Application {
    /// The application of this number: its source is the node of the same number.
    pub(super) fn new(
        scenario: &Scenario,
        number: usize,
        topology: &Topology,
        seed: &Seed,
    ) -> Result<Self, MatrixError> {
        Ok(Self {
            programs: Programs::new(&scenario.app, number, topology.len(), seed),
            measure: Measure::new(topology, scenario, number)?,
        })
    }

    /// Sends what is due. Frame n is due n / rate seconds after the beginning. Gives when to send
    /// on; `None`: all is sent.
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

    /// The look of each second.
    pub(super) fn look(&mut self, driver: &Driver<OverlayNode>) -> Vec<Broken> {
        let sent = (self.programs.sent, self.programs.given());
        self.measure.look(driver, self.programs.overlay, sent)
    }

    /// Looks for what is awaited. True: not yet, look again.
    pub(super) fn watch(&mut self, driver: &Driver<OverlayNode>) -> bool {
        self.measure.watch(driver, self.programs.overlay)
    }

    /// The owner turns the knob.
    pub(super) fn tune(&mut self, driver: &mut Driver<OverlayNode>, alpha: f64) {
        self.measure.turn(driver, self.programs.overlay, alpha);
        self.programs.tune(driver, alpha);
    }

    /// The node is killed, and its program with it.
    pub(super) fn on_crash(&mut self, node: usize) {
        self.measure.down[node] = true;
        self.programs.forget(node);
    }

    /// The receiving program of `node` ends, and none follows it.
    pub(super) fn detach(&mut self, driver: &mut Driver<OverlayNode>, node: usize) {
        self.measure.wanted[node] = false;
        self.programs.detach_sink(driver, node);
    }

    /// All but what only the experiment knows.
    pub(super) fn outcome(&self, driver: &Driver<OverlayNode>) -> Outcome {
        self.measure.outcome(driver, &self.programs)
    }
}
