//! Clients at all nodes under drawn faults: power cuts, partitions, moves, jumps of the clock,
//! expulsions, exports, restores, and disks that are lost, full, slow, copied or rolled back.

use std::time::Duration;

use futures::future::join_all;
use opus_ipc::message::{
    Code, Fault,
    state::{StateCommit, StateOp, StateValue},
};
use tokio::time::sleep;

use crate::{
    history::{History, RecordedCall},
    world::{StoreWorld, lock, run},
};

const NODES: u32 = 6;
const KEYS: [&str; 4] = ["a", "b", "c", "d"];
const DURATION: Duration = Duration::from_secs(40);
/// Time for a healed group to take writes, and to have all its hosts.
const RECOVERY_TIME: Duration = Duration::from_secs(60);
/// So small that logs are compacted, and returning hosts need snapshots.
const QUOTA_BYTES: u64 = 4 << 10;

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
        world.set_links(Duration::from_millis(world.draw(1..40)), world.draw(0..10));

        let history = History::default();
        let end = world.elapsed() + DURATION;
        let clients = join_all((0..NODES).map(|node| run_client(&world, &history, node, end)));
        tokio::join!(biased; clients, inject_faults(&world, &history, end));

        world.set_links(Duration::from_millis(10), 0);
        let has_recovered = world.settle(RECOVERY_TIME).await && read_all(&world, &history).await;

        if !history.is_linearizable() {
            Err(SeedFailure::NotLinearizable(format!("{world:?}")))
        } else if has_recovered {
            Ok(history.len())
        } else {
            let view = world.call(0, async |caller| Ok(caller.show().await)).await;
            Err(SeedFailure::NoRecovery(format!("{world:?}\n{view:?}")))
        }
    })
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
    let begun_at = history.now();
    let number = |stored: StateValue| (number_of(&stored.value), stored.rev);

    let (seen, rev) = world.get(node, key).await?.map_or((0, 0), number);
    history.record(key, begun_at, RecordedCall::Get { seen });
    Ok((seen, rev))
}

/// An export counts as a read of all keys.
async fn export(world: &StoreWorld, history: &History, node: u32) {
    let begun_at = history.now();
    let Ok(entries) = world.export(node).await else {
        return;
    };
    for key in KEYS {
        let entry = entries.iter().find(|entry| entry.key == key);
        let seen = entry.map_or(0, |entry| number_of(&entry.value));
        history.record(key, begun_at, RecordedCall::Get { seen });
    }
}

fn number_of(value: &[u8]) -> i64 {
    let number = String::from_utf8_lossy(value).parse();
    number.expect("only numbers are written")
}

async fn add(world: &StoreWorld, history: &History, node: u32, key: &str) {
    let (begun_at, amount) = (history.now(), draw_amount(world));
    let sum = match world.add(node, key, amount).await {
        Ok(sum) => Some(sum),
        Err(fault) if fault.code == Code::Deadline => None,
        // Such a write must have no effect, or a later read has no explanation.
        Err(_) => return,
    };
    history.record(key, begun_at, RecordedCall::Add { amount, sum });
}

async fn swap(world: &StoreWorld, history: &History, node: u32, key: &str) {
    let Ok((old, rev)) = get(world, history, node, key).await else {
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
    history.record(key, begun_at, RecordedCall::Swap { old, new, has_won });
}

async fn inject_faults(world: &std::sync::Arc<StoreWorld>, history: &History, end: Duration) {
    while world.elapsed() < end {
        let hosts = world.hosts();
        let host = hosts[draw_index(world, hosts.len())];
        let backup = world.file(host);
        sleep(Duration::from_millis(world.draw(0..2_000))).await;

        let kind = world.draw(0..19);
        world.note(format!("fault {kind} at {host} of {hosts:?}"));
        match kind {
            // A store survives the loss of a disk only while all others are intact.
            0 if world.settle(Duration::ZERO).await => world.replace_file(host, None),
            1 if world.settle(Duration::ZERO).await => world.restore_file(host, backup),
            2 => world.move_to(&draw_hosts(world)),
            3 => hosts.iter().for_each(|&host| world.crash(host)),
            4 => *lock(&world.supply(host).is_full) = true,
            5 => world.isolate(world.leader().await.unwrap_or(host)),
            6 => {
                for _ in 0..NODES {
                    world.cut(draw_node(world), draw_node(world));
                }
            }
            10 => hosts.iter().for_each(|&host| world.copy_file(host)),
            11 => world.copy_file(host),
            // The only other copy of the latest writes may be cut off.
            12 if backup.is_some() && world.settle(Duration::ZERO).await => {
                world.isolate(hosts[draw_index(world, hosts.len())]);
                sleep(Duration::from_millis(world.draw(0..2_000))).await;
                world.restore_file(host, backup);
                world.heal();
                world.isolate(hosts[draw_index(world, hosts.len())]);
                world.start(host);
            }
            13 => *lock(&world.supply(host).delay_ms) = world.draw(50..1_500),
            14 => *lock(&world.supply(host).slept) += Duration::from_secs(world.draw(1..7_200)),
            15 => world.kill(world.leader().await.unwrap_or(host)),
            // An expelled host is replaced.
            16 => {
                world.isolate(host);
                let others = (0..NODES).filter(|&node| node != host);
                world.move_to(&others.take(3).collect::<Vec<_>>());
            }
            17 => export(world, history, host).await,
            // No spec follows, so it must not touch the store.
            18 => {
                if let Ok(table) = world.begin_restore(Vec::new()).await {
                    let patience = Duration::from_millis(world.draw(0..3_000));
                    world.hand_over(&table, patience).await.ok();
                }
            }
            _ => {
                // The power fails in the middle of a commit.
                let victim = world.leader().await.filter(|_| kind == 7).unwrap_or(host);
                *lock(&world.supply(victim).fuse) = u32::try_from(world.draw(0..40)).ok();
            }
        }

        // Some faults overlap.
        if world.draw(0..3) > 0 {
            sleep(Duration::from_millis(world.draw(0..6_000))).await;
            repair(world);
        }
    }
    repair(world);
}

fn repair(world: &std::sync::Arc<StoreWorld>) {
    world.note("repair");
    world.heal();
    for node in 0..NODES {
        let supply = world.supply(node);
        (*lock(&supply.is_full), *lock(&supply.fuse)) = (false, None);
        *lock(&supply.delay_ms) = 0;
        world.start(node);
    }
}

/// Three to five nodes.
fn draw_hosts(world: &StoreWorld) -> Vec<u32> {
    let mut hosts: Vec<u32> = (0..NODES).collect();
    for _ in 0..[3, 3, 3, 2, 1][draw_index(world, 5)] {
        hosts.remove(draw_index(world, hosts.len()));
    }
    hosts
}

fn draw_node(world: &StoreWorld) -> u32 {
    u32::try_from(world.draw(0..NODES.into())).expect("it is below a u32")
}

fn draw_index(world: &StoreWorld, count: usize) -> usize {
    usize::try_from(world.draw(0..count as u64)).expect("it is below a usize")
}

/// Different amounts tell which of the unanswered writes has taken effect.
fn draw_amount(world: &StoreWorld) -> i64 {
    world.draw(1..1_000_000).cast_signed()
}
