//! Clients at all nodes under drawn faults, and the verdict on their history.

use std::time::Duration;

use futures::future::join_all;
use opus_ipc::message::{
    Code, Fault,
    state::{StateCommit, StateOp, StateValue},
};
use tokio::time::sleep;

use self::faults::{Faults, draw_hosts};
use crate::{
    history::{History, RecordedCall},
    world::{StoreWorld, run},
};

mod faults;

const NODES: u32 = 6;
const KEYS: [&str; 4] = ["a", "b", "c", "d"];
const DURATION: Duration = Duration::from_secs(40);
/// Time for a healed group to take writes, and to have all its hosts.
const RECOVERY_TIME: Duration = Duration::from_secs(60);
/// So small that logs are compacted, and returning hosts need snapshots.
const QUOTA_BYTES: u64 = 4 << 10;
/// With so much, a snapshot does not fit beside the rows that it replaces.
const BALLAST_BYTES: usize = 2_500;

/// Why a run has failed, with its events.
#[derive(Debug)]
pub enum SeedFailure {
    NotLinearizable(String),
    NoRecovery(String),
}

/// Runs one seed, and returns the number of judged calls. Reads are judged as strong ones, so a
/// `staleness_ms` other than 0 plants a fault.
pub fn run_seed(seed: u64, staleness_ms: u64) -> Result<usize, SeedFailure> {
    run(seed, NODES, async |world| {
        world.set_links(Duration::from_millis(world.draw(1..40)), 0);
        world
            .create(&draw_hosts(&world), Some(staleness_ms), QUOTA_BYTES)
            .await;
        add_ballast(&world).await;
        world.set_links(Duration::from_millis(world.draw(1..40)), world.draw(0..10));

        let history = History::default();
        let end = world.elapsed() + DURATION;
        let clients = join_all((0..NODES).map(|node| run_client(&world, &history, node, end)));
        let mut faults = Faults::new(&world, &history);
        let (_, injected) = tokio::join!(biased; clients, faults.inject(end));
        injected.map_err(|cause| SeedFailure::NoRecovery(format!("{world:?}\n{cause}")))?;

        world.set_links(Duration::from_millis(10), 0);
        let has_recovered = world.settle(RECOVERY_TIME).await && read_all(&world, &history).await;

        // After a rollback without a mark, hosts may serve until they meet one that knows better.
        // Then all must stop, unless a restore has replaced their generation.
        let (calls, current) = (history.len(), world.group_at(0));
        let has_stopped = !has_recovered
            && faults.rolled_back.contains(&current)
            && have_all_stopped(&world).await;
        for &group in &faults.rolled_back {
            if group != current || has_stopped {
                history.excuse(group);
            }
        }

        if !history.is_linearizable() {
            Err(SeedFailure::NotLinearizable(format!("{world:?}")))
        } else if has_recovered || has_stopped {
            Ok(calls)
        } else {
            let view = world.call(0, async |caller| Ok(caller.show().await)).await;
            Err(SeedFailure::NoRecovery(format!("{world:?}\n{view:?}")))
        }
    })
}

/// In every other run.
async fn add_ballast(world: &StoreWorld) {
    let set = StateOp::Set {
        key: "ballast".to_owned(),
        value: vec![0; BALLAST_BYTES * draw_index(world, 2)].into(),
    };
    let params = StateCommit::new("", vec![set]);
    let written = world.call(0, async |caller| caller.commit(params).await);
    written.await.expect("no fault has begun");
}

/// Whether each host refuses to serve, and names the cause.
async fn have_all_stopped(world: &StoreWorld) -> bool {
    let reads = join_all(
        world
            .hosts()
            .into_iter()
            .map(|host| world.get(host, KEYS[0])),
    );
    let names_cause =
        |read: Result<_, Fault>| read.is_err_and(|it| it.msg.contains("copies differ"));
    reads.await.into_iter().all(names_cause)
}

/// Every host must have every acknowledged write.
async fn read_all(world: &StoreWorld, history: &History) -> bool {
    sleep(Duration::from_secs(3)).await;
    for node in world.hosts() {
        for key in KEYS {
            if get(world, history, node, key).await.is_err() {
                return false;
            }
        }
    }
    true
}

async fn run_client(world: &StoreWorld, history: &History, node: u32, end: Duration) {
    while world.elapsed() < end {
        sleep(Duration::from_millis(world.draw(1..800))).await;
        let key = KEYS[draw_index(world, KEYS.len())];

        match world.draw(0..3) {
            0 => drop(get(world, history, node, key).await),
            1 => add(world, history, node, key).await,
            _ => swap(world, history, node, key).await,
        }
    }
}

async fn get(
    world: &StoreWorld,
    history: &History,
    node: u32,
    key: &str,
) -> Result<(i64, u64), Fault> {
    let (begun_at, group) = (history.now(), world.group_at(node));
    let number = |stored: StateValue| (number_of(&stored.value), stored.rev);

    let (seen, rev) = world.get(node, key).await?.map_or((0, 0), number);
    history.record((group, key), begun_at, RecordedCall::Get { seen });
    Ok((seen, rev))
}

fn number_of(value: &[u8]) -> i64 {
    let number = String::from_utf8_lossy(value).parse();
    number.expect("only numbers are written")
}

async fn add(world: &StoreWorld, history: &History, node: u32, key: &str) {
    let (begun_at, group, amount) = (history.now(), world.group_at(node), draw_amount(world));
    let sum = match world.add(node, key, amount).await {
        Ok(sum) => Some(sum),
        Err(fault) if fault.code == Code::Deadline => None,
        // Such a write must have no effect, or a later read has no explanation.
        Err(_) => return,
    };
    history.record((group, key), begun_at, RecordedCall::Add { amount, sum });
}

async fn swap(world: &StoreWorld, history: &History, node: u32, key: &str) {
    let group = world.group_at(node);
    let read = get(world, history, node, key).await;
    // A restore changes the revision of each value.
    let Some((old, rev)) = read.ok().filter(|_| world.group_at(node) == group) else {
        return;
    };
    let new = old + draw_amount(world);
    let set = StateOp::Set {
        key: key.to_owned(),
        value: new.to_string().into(),
    };
    let mut params = StateCommit::new("", vec![set]);
    params.conditions = vec![(key.to_owned(), rev)];

    let begun_at = history.now();
    let result = world
        .call(node, async |caller| caller.commit(params).await)
        .await;
    let has_won = match result.map_err(|fault| fault.code) {
        Ok(_) => Some(true),
        Err(Code::Exists) => Some(false),
        Err(Code::Deadline) => None,
        Err(_) => return,
    };
    history.record(
        (group, key),
        begun_at,
        RecordedCall::Swap { old, new, has_won },
    );
}

fn draw_index(world: &StoreWorld, count: usize) -> usize {
    usize::try_from(world.draw(0..count as u64)).expect("it is below a usize")
}

/// Different amounts tell which of the unanswered writes has taken effect.
fn draw_amount(world: &StoreWorld) -> i64 {
    world.draw(1..1_000_000).cast_signed()
}
