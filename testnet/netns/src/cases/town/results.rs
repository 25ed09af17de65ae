//! The results of a case that continues after a miss.

use std::{cell::RefCell, collections::BTreeMap, fmt::Display, time::Duration};

use anyhow::ensure;

use crate::{Bed, run::print};

/// A count that lasts this long is not a passing value.
const COUNT_LASTS: Duration = Duration::from_secs(5);

/// Prints each result, and keeps the names of the failed steps. Concurrent steps share it.
#[derive(Default)]
pub(super) struct Results {
    missed: RefCell<Vec<String>>,
}

impl Results {
    /// Returns the time until all nodes count each other, or `limit` after a miss.
    pub(super) async fn count(&self, bed: &mut Bed, name: &str, limit: Duration) -> Duration {
        let agreed = bed.agree_for(limit, COUNT_LASTS).await;
        let took = *agreed.as_ref().unwrap_or(&limit);

        let nodes = bed.running().len();
        let text = format!("{nodes} nodes count each other {took:.1?} after the last start");
        self.record(name, agreed.map(|_| text));
        took
    }

    /// Runs a step, and records its result.
    pub(super) async fn check<T: Display>(
        &self,
        name: &str,
        step: impl Future<Output = anyhow::Result<T>>,
    ) -> Option<T> {
        self.record(name, step.await)
    }

    pub(super) fn record<T: Display>(&self, name: &str, result: anyhow::Result<T>) -> Option<T> {
        let value = self.require(name, result)?;
        print(&format!("  ok    {name}: {value}"));
        Some(value)
    }

    /// Records only a failure.
    pub(super) fn require<T>(&self, name: &str, result: anyhow::Result<T>) -> Option<T> {
        if let Err(error) = &result {
            print(&format!("  MISS  {name}: {error:#}"));
            self.missed.borrow_mut().push(name.to_owned());
        }
        result.ok()
    }

    /// Fails if a step has failed, or a node has banned another.
    pub(super) fn finish(&self, bed: &Bed) -> anyhow::Result<()> {
        self.require("bans", bed.ensure_no_ban());

        let missed = self.missed.borrow();
        ensure!(missed.is_empty(), "missed: {}", missed.join(", "));
        Ok(())
    }
}

/// The hosts or applications that failed in one step, by cause.
#[derive(Default)]
pub(super) struct Failures(BTreeMap<String, Vec<String>>);

impl Failures {
    pub(super) fn add(&mut self, name: &str, cause: impl Display) {
        self.0
            .entry(format!("{cause:#}"))
            .or_default()
            .push(name.to_owned());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn ensure_none(&self) -> anyhow::Result<()> {
        let lines = self
            .0
            .iter()
            .map(|(cause, names)| format!("{}: {cause}", names.join(", ")));
        ensure!(self.is_empty(), "{}", lines.collect::<Vec<_>>().join("; "));
        Ok(())
    }
}
