//! What a person would see who looks at all nodes each second: slots, prices, and how far all is
//! from the best.

use std::{sync::Arc, time::Duration};

use opus_core::OverlayId;
use opus_model::money::value;
use opus_node::runtime::Handle;
use tokio::{
    sync::Mutex,
    task::JoinHandle,
    time::{Instant, interval, sleep},
};

use super::shop::{Counted, Counts};

const SECOND: Duration = Duration::from_secs(1);

/// All nodes at a moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct Moment {
    /// Since the first one.
    pub(crate) at_s: f64,
    /// Of each node: slots of each application, and all. `None`: it is dead.
    pub(crate) slots: Vec<Option<([u32; 3], u32)>>,
    /// The mean price of a slot.
    pub(crate) price: Option<f64>,
    /// What is leased is worth at least this share of the best, as the market proves itself.
    pub(crate) certified: Option<f64>,
    pub(crate) requests: Counted,
}

impl Moment {
    /// Slots of an application at all nodes.
    pub(crate) fn held(&self, app: usize) -> u32 {
        let nodes = self.slots.iter().flatten();
        nodes.map(|(apps, _)| apps[app]).sum()
    }
}

/// Somebody who looks, until stopped.
#[derive(Debug)]
pub(super) struct Story {
    moments: Arc<Mutex<Vec<Moment>>>,
    looking: JoinHandle<()>,
}

impl Story {
    pub(super) fn begin(nodes: Vec<Handle>, apps: [OverlayId; 3], counts: Arc<Counts>) -> Self {
        let moments = Arc::new(Mutex::new(Vec::new()));
        let told = Arc::clone(&moments);
        let looking = tokio::spawn(async move {
            let began = Instant::now();
            let mut seconds = interval(SECOND);
            // Each look is at most a second's work; the demo ends soon.
            while told.lock().await.len() < 600 {
                seconds.tick().await;
                let mut moment = look(&nodes, apps).await;
                moment.at_s = began.elapsed().as_secs_f64();
                moment.requests = counts.now();
                told.lock().await.push(moment);
            }
        });
        Self { moments, looking }
    }

    /// Waits until the market proves that hardly anything is left to gain, for an epoch.
    pub(super) async fn settles(&self) {
        const EPOCH: usize = 10;
        loop {
            let last = {
                let moments = self.moments.lock().await;
                let last = moments.iter().rev().take(EPOCH);
                let well = |moment: &&Moment| moment.certified.is_some_and(|it| it >= 0.95);
                last.filter(well).count()
            };
            if last == EPOCH {
                return;
            }
            sleep(SECOND / 2).await;
        }
    }

    pub(super) async fn end(self) -> Vec<Moment> {
        self.looking.abort();
        std::mem::take(&mut *self.moments.lock().await)
    }
}

async fn look(nodes: &[Handle], apps: [OverlayId; 3]) -> Moment {
    let mut moment = Moment::default();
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
            moment.slots.push(None);
            continue;
        };
        moment.slots.push(Some((held, all)));
        prices.extend(price);
        if let Some((epoch, gap)) = verdict.filter(|(epoch, _)| *epoch >= newest) {
            newest = epoch;
            moment.certified = gap.map(|gap| 1.0 - gap);
        }
    }
    let sum: f64 = prices.iter().sum();
    moment.price = (!prices.is_empty()).then(|| sum / prices.len() as f64);
    moment
}
