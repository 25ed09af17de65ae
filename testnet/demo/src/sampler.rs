//! Samples the slots, prices and optimality gap of all nodes once per second.

use std::{sync::Arc, time::Duration};

use opus_core::OverlayId;
use opus_model::money::value;
use opus_runtime::Handle;
use tokio::{
    sync::Mutex,
    task::JoinHandle,
    time::{Instant, interval, sleep},
};

use super::website::{Counted, Counts};

const SECOND: Duration = Duration::from_secs(1);

/// The state of all nodes at one time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    /// Seconds since the first sample.
    pub(crate) at_s: f64,
    /// Slots per application and total slots of each node, or `None` for a stopped node.
    pub(crate) slots: Vec<Option<([u32; 3], u32)>>,
    /// The mean price of a slot.
    pub(crate) price: Option<f64>,
    /// The market's certified lower bound on utility, as a fraction of the optimum.
    pub(crate) certified: Option<f64>,
    pub(crate) requests: Counted,
}

impl Sample {
    /// Returns an application's slots across all nodes.
    pub(crate) fn held(&self, app: usize) -> u32 {
        let nodes = self.slots.iter().flatten();
        nodes.map(|(apps, _)| apps[app]).sum()
    }
}

/// A task that collects samples until stopped.
#[derive(Debug)]
pub(super) struct Sampler {
    samples: Arc<Mutex<Vec<Sample>>>,
    task: JoinHandle<()>,
}

impl Sampler {
    pub(super) fn begin(nodes: Vec<Handle>, apps: [OverlayId; 3], counts: Arc<Counts>) -> Self {
        let samples = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&samples);
        let task = tokio::spawn(async move {
            let began = Instant::now();
            let mut seconds = interval(SECOND);
            // Ten minutes of samples, far more than the demo needs.
            while recorded.lock().await.len() < 600 {
                seconds.tick().await;
                let mut sample = take_sample(&nodes, apps).await;
                sample.at_s = began.elapsed().as_secs_f64();
                sample.requests = counts.now();
                recorded.lock().await.push(sample);
            }
        });
        Self { samples, task }
    }

    /// Waits until the market has certified a near-optimal allocation for a whole epoch.
    pub(super) async fn settles(&self) {
        const EPOCH: usize = 10;
        loop {
            let last = {
                let samples = self.samples.lock().await;
                let last = samples.iter().rev().take(EPOCH);
                let well = |sample: &&Sample| sample.certified.is_some_and(|it| it >= 0.95);
                last.filter(well).count()
            };
            if last == EPOCH {
                return;
            }
            sleep(SECOND / 2).await;
        }
    }

    pub(super) async fn end(self) -> Vec<Sample> {
        self.task.abort();
        std::mem::take(&mut *self.samples.lock().await)
    }
}

async fn take_sample(nodes: &[Handle], apps: [OverlayId; 3]) -> Sample {
    let mut sample = Sample::default();
    let mut prices = Vec::new();
    let mut newest = 0;
    for node in nodes {
        let seen = node.ask(move |core| {
            let trader = core.trader();
            let (all, _) = trader.slots();
            let verdict = trader.optimality_gap().map(|it| (it.epoch, it.gap()));
            let price = trader.cell().map(|_| value(trader.price().0.into()));
            (apps.map(|app| core.slots_of(app)), all, price, verdict)
        });
        let Ok((held, all, price, verdict)) = seen.await else {
            sample.slots.push(None);
            continue;
        };
        sample.slots.push(Some((held, all)));
        prices.extend(price);
        if let Some((epoch, gap)) = verdict.filter(|(epoch, _)| *epoch >= newest) {
            newest = epoch;
            sample.certified = gap.map(|gap| 1.0 - gap);
        }
    }
    let sum: f64 = prices.iter().sum();
    sample.price = (!prices.is_empty()).then(|| sum / prices.len() as f64);
    sample
}
