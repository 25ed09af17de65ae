//! What happens to the hosts of a store: accidents of machines and lines, and acts of operators.

use std::{sync::Arc, time::Duration};

use opus_ipc::message::state::StateEntry;
use tokio::time::sleep;

use super::{KEYS, NODES, RECOVERY_TIME, draw_index, number_of};
use crate::{
    disk::CopyFiles,
    history::{History, RecordedCall},
    world::{StoreWorld, lock},
};

#[derive(Clone, Copy, Debug)]
enum Accident {
    AllLosePower,
    /// In the middle of a commit.
    HostLosesPower,
    LeaderLosesPower,
    LeaderKilled,
    LeaderIsolated,
    Partition,
    FullDisk,
    SlowDisk,
    ClockJump,
}

#[derive(Clone, Copy, Debug)]
enum Act {
    Move,
    Expel,
    Export,
    CopyOne,
    CopyAll,
    Wipe,
    RollBack,
    /// While the only other copy of the latest writes may be cut off.
    RollBackInPartition,
    /// As with the snapshot of a disk, which leaves no mark.
    RollBackUnseen,
    AbandonRestore,
    Restore,
    /// All hosts but one are wiped, and the store is restored from that one.
    LoseMajority,
}

const ACCIDENTS: [Accident; 10] = [
    Accident::AllLosePower,
    Accident::HostLosesPower,
    Accident::HostLosesPower,
    Accident::LeaderLosesPower,
    Accident::LeaderKilled,
    Accident::LeaderIsolated,
    Accident::Partition,
    Accident::FullDisk,
    Accident::SlowDisk,
    Accident::ClockJump,
];

const ACTS: [Act; 12] = [
    Act::Move,
    Act::Expel,
    Act::Export,
    Act::CopyOne,
    Act::CopyAll,
    Act::Wipe,
    Act::RollBack,
    Act::RollBackInPartition,
    Act::RollBackUnseen,
    Act::AbandonRestore,
    Act::Restore,
    Act::LoseMajority,
];

pub(super) struct Faults<'a> {
    world: &'a Arc<StoreWorld>,
    history: &'a History,
    /// The groups in which a rollback has left no mark.
    pub(super) rolled_back: Vec<u64>,
}

impl<'a> Faults<'a> {
    pub(super) const fn new(world: &'a Arc<StoreWorld>, history: &'a History) -> Self {
        Self {
            world,
            history,
            rolled_back: Vec::new(),
        }
    }

    /// Repairs all that can be repaired at the `end`. Errors: a promise that an act saw broken.
    pub(super) async fn inject(&mut self, end: Duration) -> Result<(), String> {
        let world = self.world;
        while world.elapsed() < end {
            let host = self.draw_host();
            let backup = world.file(host);
            self.pause(2_000).await;

            let hosts = world.hosts();
            if world.draw(0..2) == 0 {
                let accident = ACCIDENTS[draw_index(world, ACCIDENTS.len())];
                world.note(format!("{accident:?} at {host} of {hosts:?}"));
                self.suffer(accident, host).await;
            } else {
                let act = ACTS[draw_index(world, ACTS.len())];
                world.note(format!("{act:?} at {host} of {hosts:?}"));
                self.operate(act, host, backup).await?;
            }

            // Some faults overlap.
            if world.draw(0..3) > 0 {
                self.pause(6_000).await;
                self.repair();
            }
        }
        self.repair();
        Ok(())
    }

    async fn suffer(&self, accident: Accident, host: u32) {
        let world = self.world;
        let leader = async || world.leader().await.unwrap_or(host);
        let blow = |node| *lock(&world.supply(node).fuse) = u32::try_from(world.draw(0..40)).ok();

        match accident {
            Accident::AllLosePower => world.hosts().into_iter().for_each(|host| world.crash(host)),
            Accident::HostLosesPower => blow(host),
            Accident::LeaderLosesPower => blow(leader().await),
            Accident::LeaderKilled => world.kill(leader().await),
            Accident::LeaderIsolated => world.isolate(leader().await),
            Accident::Partition => {
                (0..NODES).for_each(|_| world.cut(draw_node(world), draw_node(world)));
            }
            Accident::FullDisk => *lock(&world.supply(host).is_full) = true,
            Accident::SlowDisk => *lock(&world.supply(host).delay_ms) = world.draw(50..1_500),
            Accident::ClockJump => {
                *lock(&world.supply(host).slept) += Duration::from_secs(world.draw(1..7_200));
            }
        }
    }

    async fn operate(
        &mut self,
        act: Act,
        host: u32,
        backup: Option<CopyFiles>,
    ) -> Result<(), String> {
        let world = self.world;
        match act {
            Act::Move => world.move_to(&draw_hosts(world)),
            Act::Expel => {
                world.isolate(host);
                let others = (0..NODES).filter(|&node| node != host);
                world.move_to(&others.take(3).collect::<Vec<_>>());
            }
            Act::Export => drop(self.export(host).await),
            Act::CopyOne => world.copy_file(host),
            Act::CopyAll => world
                .hosts()
                .into_iter()
                .for_each(|host| world.copy_file(host)),
            // No spec follows, so it must not touch the store.
            Act::AbandonRestore => {
                if let Ok(table) = world.begin_restore(Vec::new()).await {
                    let patience = Duration::from_millis(world.draw(0..3_000));
                    world.hand_over(&table, patience).await.ok();
                }
            }
            Act::Restore => {
                if let Some(entries) = self.export(host).await {
                    self.restore(entries, Duration::from_secs(5)).await.ok();
                }
            }
            // A store survives the loss of a disk only while all others are intact.
            _ if !world.settle(Duration::ZERO).await => world.note("left out"),
            Act::Wipe => world.replace_file(host, None),
            Act::RollBack => world.restore_file(host, backup),
            Act::RollBackInPartition => {
                if backup.is_some() {
                    world.isolate(self.draw_host());
                    self.pause(2_000).await;
                    world.restore_file(host, backup);
                    world.heal();
                    world.isolate(self.draw_host());
                    world.start(host);
                }
            }
            Act::RollBackUnseen => {
                self.rolled_back.push(world.group_at(0));
                world.replace_file(host, backup);
            }
            Act::LoseMajority => self.lose_all_but(host).await?,
        }
        Ok(())
    }

    async fn lose_all_but(&self, last: u32) -> Result<(), String> {
        let world = self.world;
        for host in world.hosts().into_iter().filter(|&host| host != last) {
            world.replace_file(host, None);
        }
        self.repair();
        sleep(Duration::from_secs(5)).await;

        let read = world.get(last, KEYS[0]).await;
        if !read
            .as_ref()
            .is_err_and(|fault| fault.msg.contains("no majority"))
        {
            return Err(format!("the last host answers {read:?}"));
        }
        let entries = world.export_from(last, Some(last)).await;
        let entries = entries.map_err(|fault| format!("the last copy is lost: {fault}"))?;
        self.restore(entries, RECOVERY_TIME).await
    }

    /// An export counts as a read of all keys.
    async fn export(&self, node: u32) -> Option<Vec<StateEntry>> {
        let (begun_at, group) = (self.history.now(), self.world.group_at(node));
        let entries = self.world.export(node).await.ok()?;
        for key in KEYS {
            let seen = number_in(&entries, key);
            (self.history).record((group, key), begun_at, RecordedCall::Get { seen });
        }
        Some(entries)
    }

    /// Begins a new history with `entries`.
    async fn restore(&self, entries: Vec<StateEntry>, patience: Duration) -> Result<(), String> {
        let failed = |fault| format!("the restore fails: {fault}");
        let table = self
            .world
            .begin_restore(entries.clone())
            .await
            .map_err(failed)?;
        self.world
            .hand_over(&table, patience)
            .await
            .map_err(failed)?;

        for key in KEYS {
            self.history
                .restore(table.group, key, number_in(&entries, key));
        }
        self.world.note("restored");
        self.world.deploy(table);
        Ok(())
    }

    fn repair(&self) {
        self.world.note("repair");
        self.world.heal();
        for node in 0..NODES {
            let supply = self.world.supply(node);
            (*lock(&supply.is_full), *lock(&supply.fuse)) = (false, None);
            *lock(&supply.delay_ms) = 0;
            self.world.start(node);
        }
    }

    async fn pause(&self, longest_ms: u64) {
        sleep(Duration::from_millis(self.world.draw(0..longest_ms))).await;
    }

    fn draw_host(&self) -> u32 {
        let hosts = self.world.hosts();
        hosts[draw_index(self.world, hosts.len())]
    }
}

/// Three to five nodes.
pub(super) fn draw_hosts(world: &StoreWorld) -> Vec<u32> {
    let mut hosts: Vec<u32> = (0..NODES).collect();
    for _ in 0..[3, 3, 3, 2, 1][draw_index(world, 5)] {
        hosts.remove(draw_index(world, hosts.len()));
    }
    hosts
}

fn draw_node(world: &StoreWorld) -> u32 {
    u32::try_from(world.draw(0..NODES.into())).expect("it is below a u32")
}

fn number_in(entries: &[StateEntry], key: &str) -> i64 {
    let entry = entries.iter().find(|entry| entry.key == key);
    entry.map_or(0, |entry| number_of(&entry.value))
}
