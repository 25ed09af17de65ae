//! Files of an earlier release, and files without room.

use std::{fs, time::Duration};

use opus_harness::Release;
use tokio::time::sleep;

use super::{HOSTS, MINUTE, QUOTA, follower, local_value, set_many};
use crate::{disk::CopyFiles, run, world::lock};

/// The store `api` at one of its three hosts, and the number of its keys and secrets.
const RELEASED_FILE: &str = "node-2/stores/58906b8419a590fc-001e16fbd61c42cd.redb";
const RELEASED_KEYS: usize = 107;

#[test]
#[ignore = "needs xz"]
fn released_file_survives_power_cuts_at_each_step_of_its_migration() {
    let dir = tempfile::tempdir().unwrap();
    Release::FOURTH.unpack_state(dir.path());
    let released = fs::read(dir.path().join(RELEASED_FILE)).unwrap();

    run(1, 2, async |world| {
        world.create(&[1], Some(0), QUOTA).await;
        // Returns whether the power has failed.
        let start_with_fuse = async |steps| {
            world.start(1);
            *lock(&world.supply(1).fuse) = steps;
            sleep(Duration::from_secs(2)).await;
            world.supply(1).is_off.is_cancelled()
        };
        let migrate = async |steps| {
            world.replace_file(1, Some(CopyFiles::without_journal(released.clone())));
            // The second cut hits the recovery from the first.
            let was_cut = start_with_fuse(steps).await;
            start_with_fuse(steps).await;
            world.crash(1);
            start_with_fuse(None).await;
            (was_cut, world.export_from(1, Some(1)).await.unwrap())
        };

        let (_, whole) = migrate(None).await;
        let keys = whole.iter().filter(|entry| entry.bucket.is_some());
        assert_eq!(keys.count(), RELEASED_KEYS);
        for steps in 0.. {
            let (was_cut, entries) = migrate(Some(steps)).await;
            assert!(entries == whole, "after {steps} steps: {world:?}");
            if !was_cut {
                assert!(steps > 10, "the migration has {steps} steps");
                break;
            }
        }
    });
}

#[test]
#[ignore = "slow: writes 8 MB"]
fn host_without_room_for_a_snapshot_completes_a_majority() {
    run(1, 4, async |world| {
        world.create(&HOSTS, Some(0), 5 << 20).await;
        let (leader, away) = (world.leader().await.unwrap(), follower(&world).await);
        let fill = async |bytes| {
            for first in (0..2_000).step_by(100) {
                set_many(&world, first..first + 100, bytes).await;
            }
            sleep(Duration::from_secs(1)).await;
        };
        fill(2_000).await;
        world.crash(away);
        sleep(Duration::from_secs(5)).await;
        fill(2_009).await;

        world.start(away);
        while !format!("{world:?}").contains("to make room") {
            assert!(world.elapsed() < MINUTE, "{world:?}");
            sleep(Duration::from_millis(10)).await;
        }

        // The snapshot takes longer than a leader lasts without a majority.
        *lock(&world.supply(away).delay_ms) = 4_000;
        sleep(Duration::from_secs(16)).await;
        world.crash(HOSTS.iter().sum::<u32>() - leader - away);
        sleep(Duration::from_secs(14)).await;
        assert!(world.get(leader, "00099").await.unwrap().is_some());
        assert_eq!(local_value(&world, away, "00099").await, None);
        *lock(&world.supply(away).delay_ms) = 0;
        sleep(MINUTE).await;

        assert_eq!(world.add(away, "n", 1).await, Ok(1), "{world:?}");
        assert_eq!(
            local_value(&world, away, "00099").await.unwrap().len(),
            2_009
        );
    });
}

#[test]
#[ignore = "slow: writes 50 MB"]
fn member_that_is_slower_than_the_writes_lets_no_log_grow() {
    run(1, 4, async |world| {
        world.create(&HOSTS, Some(0), 1 << 20).await;
        let (leader, slow) = (world.leader().await.unwrap(), follower(&world).await);
        *lock(&world.supply(slow).delay_ms) = 1_500;

        for _ in 0..200 {
            set_many(&world, 0..1, 250_000).await;
        }
        let bytes = world.file(leader).unwrap().bytes();
        assert!(bytes <= 24 << 20, "{bytes}");
    });
}
