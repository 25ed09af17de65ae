//! Stores whose files are copied, rolled back, lost or restored.

use std::{sync::Arc, time::Duration};

use opus_ipc::message::state::StateEntry;
use tokio::time::sleep;

use super::{HOSTS, MINUTE, QUOTA, follower, local_value, set_many};
use crate::{StoreWorld, run};

#[test]
fn host_whose_disk_is_rolled_back_is_caught_up() {
    run(1, 4, async |world| {
        world.create(&HOSTS, Some(0), QUOTA).await;
        let host = follower(&world).await;
        let earlier = world.file(host);
        for _ in 0..5 {
            world.add(0, "n", 1).await.unwrap();
        }

        world.replace_file(host, earlier);
        world.start(host);
        sleep(Duration::from_secs(5)).await;
        assert!(world.settle(MINUTE).await, "{world:?}");

        assert!(format!("{world:?}").contains("older than"), "{world:?}");
        assert_eq!(local_value(&world, host, "n").await.unwrap(), "5");
    });
}

#[test]
fn copied_hosts_wait_for_each_other_and_resume_from_the_newest() {
    for hosts in [&HOSTS[..], &HOSTS[..2], &HOSTS[..1]] {
        run(1, 4, async |world| {
            world.create(hosts, Some(0), QUOTA).await;
            let (&newest, others) = hosts.split_last().unwrap();
            let backups: Vec<_> = others.iter().map(|&host| world.file(host)).collect();
            for _ in 0..5 {
                world.add(0, "n", 1).await.unwrap();
            }
            sleep(Duration::from_secs(2)).await;

            world.copy_file(newest);
            for (&host, backup) in others.iter().zip(backups) {
                world.restore_file(host, backup);
                world.start(host);
            }
            sleep(MINUTE).await;
            assert!(world.add(0, "n", 1).await.is_err(), "{world:?}");

            world.start(newest);
            assert!(world.settle(MINUTE).await, "{world:?}");
            assert_eq!(world.add(0, "n", 1).await, Ok(6));
        });
    }
}

/// Rolls a follower back to before five writes that only the leader has too, and cuts that off.
async fn roll_back_beside_a_stale_host(world: &Arc<StoreWorld>, is_marked: bool) -> [u32; 2] {
    world.create(&HOSTS, Some(0), QUOTA).await;
    let (leader, rolled) = (world.leader().await.unwrap(), follower(world).await);
    let stale = HOSTS.iter().sum::<u32>() - leader - rolled;
    sleep(Duration::from_secs(1)).await;
    let snapshot = world.file(rolled);
    world.crash(stale);
    for _ in 0..5 {
        world.add(leader, "n", 1).await.unwrap();
    }

    world.isolate(leader);
    if is_marked {
        world.restore_file(rolled, snapshot);
    } else {
        world.replace_file(rolled, snapshot);
    }
    world.start(rolled);
    world.start(stale);
    sleep(Duration::from_secs(15)).await;
    [leader, stale]
}

#[test]
fn restored_host_elects_no_stale_one() {
    run(1, 4, async |world| {
        let [_, stale] = roll_back_beside_a_stale_host(&world, true).await;
        assert!(world.add(stale, "n", 100).await.is_err());

        world.heal();
        assert!(world.settle(MINUTE).await, "{world:?}");
        assert_eq!(world.add(stale, "n", 1).await, Ok(6));
    });
}

#[test]
fn copies_that_differ_all_stop_and_keep_their_data() {
    run(1, 4, async |world| {
        let [leader, stale] = roll_back_beside_a_stale_host(&world, false).await;
        assert_eq!(world.add(stale, "n", 100).await, Ok(100));
        world.heal();
        sleep(MINUTE).await;

        for host in HOSTS {
            world.crash(host);
            world.start(host);
        }
        sleep(Duration::from_secs(10)).await;
        for host in HOSTS {
            let fault = world.get(host, "n").await.unwrap_err();
            assert_eq!(
                fault.msg.matches("the copies differ").count(),
                3,
                "{fault:?}"
            );
        }
        assert_eq!(local_value(&world, leader, "n").await.unwrap(), "5");
        assert_eq!(local_value(&world, stale, "n").await.unwrap(), "100");
    });
}

#[test]
fn snapshot_of_another_history_replaces_no_copy() {
    run(1, 4, async |world| {
        let [leader, stale] = roll_back_beside_a_stale_host(&world, false).await;
        assert_eq!(world.add(stale, "n", 100).await, Ok(100));
        for _ in 0..50 {
            set_many(&world, 0..1, 250_000).await;
        }
        sleep(Duration::from_secs(5)).await;
        for host in HOSTS {
            world.crash(host);
            world.start(host);
        }
        world.heal();
        sleep(MINUTE).await;

        let fault = world.get(stale, "n").await.unwrap_err();
        assert!(fault.msg.contains("the copies differ"), "{fault:?}");
        assert_eq!(local_value(&world, leader, "n").await.unwrap(), "5");
    });
}

#[test]
fn wiped_voter_of_two_fetches_the_other_copy() {
    for wiped in [1, 2] {
        run(1, 3, async |world| {
            world.create(&[1, 2], Some(0), QUOTA).await;
            world.add(0, "n", 5).await.unwrap();

            world.replace_file(wiped, None);
            world.start(wiped);
            sleep(Duration::from_secs(5)).await;
            assert!(world.settle(MINUTE).await, "{world:?}");
            assert_eq!(world.add(wiped, "n", 1).await, Ok(6));
        });
    }
}

#[test]
fn restored_store_outlives_the_owners_node() {
    run(1, 4, async |world| {
        world.create(&HOSTS, Some(0), QUOTA).await;
        let table = world.begin_restore(seven()).await.unwrap();
        world.hand_over(&table, MINUTE).await.unwrap();
        assert_eq!(
            world.add(1, "n", 1).await,
            Ok(1),
            "the old generation serves"
        );

        // The hosts learn of the spec long after they have stopped waiting for it.
        world.crash(0);
        sleep(5 * MINUTE).await;
        world.deploy(table);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(world.add(1, "n", 1).await, Ok(8), "{world:?}");
    });
}

#[test]
fn restore_that_another_has_overtaken_ends_at_once() {
    run(1, 4, async |world| {
        world.create(&HOSTS, Some(0), QUOTA).await;
        let first = world.begin_restore(seven()).await.unwrap();
        let second = world.begin_restore(Vec::new()).await.unwrap();
        world.hand_over(&first, MINUTE).await.unwrap();
        world.deploy(first);
        sleep(Duration::from_secs(1)).await;

        let fault = world.hand_over(&second, Duration::ZERO).await.unwrap_err();
        assert_eq!(fault.code, opus_ipc::Code::Exists, "{fault}");
    });
}

#[test]
fn lone_host_from_an_old_backup_yields_to_the_hosts_that_followed() {
    run(1, 4, async |world| {
        world.create(&[1], Some(0), QUOTA).await;
        sleep(Duration::from_secs(1)).await;
        let backup = world.file(1);
        world.move_to(&HOSTS);
        assert!(world.settle(MINUTE).await);
        world.add(0, "n", 5).await.unwrap();

        world.replace_file(1, backup);
        sleep(Duration::from_secs(10)).await;
        world.start(1);
        sleep(Duration::from_secs(10)).await;
        assert!(world.settle(MINUTE).await, "{world:?}");
        assert_eq!(world.add(1, "n", 1).await, Ok(6));
    });
}

#[test]
fn abandoned_restore_leaves_no_file() {
    run(1, 4, async |world| {
        world.create(&HOSTS, Some(0), QUOTA).await;
        let files_before = world.file_count(0);

        world.begin_restore(seven()).await.unwrap();
        assert_eq!(world.file_count(0), files_before + 1);

        sleep(3 * MINUTE).await;
        assert_eq!(world.file_count(0), files_before);
        assert_eq!(world.add(0, "n", 1).await, Ok(1));
    });
}

#[test]
fn callers_follow_a_lone_host_whose_log_has_become_shorter() {
    for staleness_ms in [Some(0), None] {
        run(1, 2, async |world| {
            world.create(&[1], staleness_ms, QUOTA).await;
            world.add(0, "n", 1).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            let backup = world.file(1);
            for _ in 0..50 {
                world.add(0, "n", 1).await.unwrap();
            }

            world.restore_file(1, backup);
            world.start(1);
            sleep(Duration::from_secs(10)).await;
            assert_eq!(world.get(0, "n").await.unwrap().unwrap().value, "1");
            assert_eq!(world.add(0, "n", 1).await, Ok(2));
        });
    }
}

fn seven() -> Vec<StateEntry> {
    vec![StateEntry::new(
        Some(String::new()),
        "n".to_owned(),
        "7".into(),
    )]
}
