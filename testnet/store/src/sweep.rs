//! Measures the delay and the availability of a store whose hosts are cut off now and then.

use std::time::Duration;

use futures::future::join_all;
use opus_ipc::message::state::{StateCommit, StateGet, StateOp};
use tokio::time::sleep;

use crate::world::{StoreWorld, run};

/// The round trip between any two hosts.
pub const ROUND_TRIP: Duration = Duration::from_millis(40);
/// Each host is cut off for one outage in every period, at a random time.
pub const OUTAGE: Duration = Duration::from_secs(30);
pub const PERIOD: Duration = Duration::from_secs(300);
/// A later answer counts as none.
const PATIENCE: Duration = Duration::from_secs(1);
/// Each host has one user, who begins a read and a write at these intervals.
const READ_INTERVAL: Duration = Duration::from_millis(1_050);
const WRITE_INTERVAL: Duration = Duration::from_millis(3_100);

/// The calls of one kind.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    calls: u32,
    answered: u32,
    waited: Duration,
}

/// The calls at all hosts.
#[derive(Clone, Copy, Debug)]
pub struct Measured {
    pub reads: Tally,
    pub writes: Tally,
}

impl Tally {
    /// The fraction of calls that were answered.
    pub fn availability(self) -> f64 {
        f64::from(self.answered) / f64::from(self.calls.max(1))
    }

    /// The mean delay of the answered calls.
    pub fn delay(self) -> Duration {
        self.waited / self.answered.max(1)
    }

    fn sum(tallies: Vec<Self>) -> Self {
        tallies
            .into_iter()
            .fold(Self::default(), |sum, tally| Self {
                calls: sum.calls + tally.calls,
                answered: sum.answered + tally.answered,
                waited: sum.waited + tally.waited,
            })
    }
}

/// Runs a store for `periods`. One seed gives the same outages for every staleness.
pub fn measure(seed: u64, hosts: u32, staleness: Duration, periods: u32) -> Measured {
    run(seed, hosts + 1, async |world| {
        let hosts: Vec<u32> = (1..=hosts).collect();
        let draw = |_| {
            PERIOD
                .saturating_sub(OUTAGE)
                .mul_f64(world.draw(0..1_000) as f64 / 1e3)
        };
        let starts: Vec<Vec<Duration>> = hosts
            .iter()
            .map(|_| (0..periods).map(draw).collect())
            .collect();

        world.set_links(ROUND_TRIP / 2, 0);
        world
            .create(&hosts, staleness.as_millis().try_into().ok(), 64 << 20)
            .await;

        let end = world.elapsed() + PERIOD * periods;
        let users = |is_write| {
            let world = &world;
            join_all(
                hosts
                    .iter()
                    .map(move |&host| use_store(world, host, is_write, end)),
            )
        };
        let outages = hosts
            .iter()
            .zip(starts)
            .map(|(&host, starts)| cut_off(&world, host, starts));
        let (reads, writes, _) = tokio::join!(biased; users(false), users(true), join_all(outages));

        Measured {
            reads: Tally::sum(reads),
            writes: Tally::sum(writes),
        }
    })
}

async fn cut_off(world: &StoreWorld, host: u32, starts: Vec<Duration>) {
    for start in starts {
        sleep(start).await;
        world.isolate(host);
        sleep(OUTAGE).await;
        world.reconnect(host);
        sleep(PERIOD.saturating_sub(start + OUTAGE)).await;
    }
}

async fn use_store(world: &StoreWorld, host: u32, is_write: bool, end: Duration) -> Tally {
    let interval = if is_write {
        WRITE_INTERVAL
    } else {
        READ_INTERVAL
    };
    // Users that called in step would wait for each other.
    sleep(interval.mul_f64(world.draw(0..1_000) as f64 / 1e3)).await;

    let mut tally = Tally::default();
    while world.elapsed() < end {
        let (begun_at, pause) = (world.elapsed(), sleep(interval));
        let result = world.call(host, async |caller| {
            let (caller, key) = (caller.with_patience(PATIENCE), "n".to_owned());
            if is_write {
                let params = StateCommit::new("", vec![StateOp::Add { key, value: 1 }]);
                caller.commit(params).await.map(drop)
            } else {
                caller.get(StateGet::new("", vec![key])).await.map(drop)
            }
        });

        tally.calls += 1;
        if result.await.is_ok() {
            tally.answered += 1;
            tally.waited += world.elapsed().saturating_sub(begun_at);
        }
        pause.await;
    }
    tally
}
