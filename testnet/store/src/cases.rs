//! The promises of a store, one fault at a time, and the drawn faults.

use std::time::Duration;

use futures::future::join_all;
use opus_ipc::message::{
    Code,
    state::{StateCommit, StateGet, StateList, StateOp},
};
use tokio::time::sleep;

use crate::{
    StoreWorld,
    drawn::{SeedFailure, run_seed},
    run,
    world::peer,
};

mod files;
mod restores;

const HOSTS: [u32; 3] = [1, 2, 3];
const QUOTA: u64 = 64 << 20;
const MINUTE: Duration = Duration::from_secs(60);

fn check_seeds(seeds: impl Iterator<Item = u64>) {
    for seed in seeds {
        match run_seed(seed, 0) {
            Ok(calls) => assert!(calls >= 20, "seed {seed}: only {calls} calls"),
            Err(SeedFailure::NotLinearizable(events)) => {
                panic!("seed {seed}: wrong history\n{events}")
            }
            Err(SeedFailure::NoRecovery(events)) => panic!("seed {seed}: no recovery\n{events}"),
        }
    }
}

async fn follower(world: &StoreWorld) -> u32 {
    let leader = world.leader().await.unwrap();
    HOSTS.into_iter().find(|&host| host != leader).unwrap()
}

async fn set_many(world: &StoreWorld, keys: std::ops::Range<u32>, bytes: usize) {
    let set = |number| StateOp::Set {
        key: format!("{number:05}"),
        value: vec![b'x'; bytes].into(),
    };
    let params = StateCommit::new("", keys.map(set).collect());
    world
        .call(0, async |caller| caller.commit(params).await)
        .await
        .unwrap();
}

async fn local_value(world: &StoreWorld, node: u32, key: &str) -> Option<bytes::Bytes> {
    let mut params = StateGet::new("", vec![key.to_owned()]);
    params.local = true;
    let values = world
        .call(node, async |caller| caller.get(params).await)
        .await;
    Some(values.ok()?.values.pop()??.value)
}

#[test]
#[ignore = "slow: ten seeds of drawn faults"]
fn drawn_faults_leave_linearizable_histories() {
    check_seeds(0..10);
}

/// `OPUS_SEED` names the first.
#[test]
#[ignore = "long: 500 seeds of drawn faults"]
fn five_hundred_seeds_leave_linearizable_histories() {
    let first = std::env::var("OPUS_SEED").map_or(1_000, |seed| seed.parse().unwrap());
    check_seeds((first..first + 500).inspect(|seed| println!("seed {seed}")));
}

/// A read may be stale, but need not be, so some seeds have a correct history.
#[test]
fn checker_finds_planted_stale_reads() {
    let is_found = |seed| matches!(run_seed(seed, 2_000), Err(SeedFailure::NotLinearizable(_)));
    assert!((0..10).any(is_found));
}

#[test]
fn calls_take_the_fewest_round_trips() {
    run(1, 4, async |world| {
        world.set_links(Duration::from_millis(20), 0);
        world.create(&HOSTS, Some(0), QUOTA).await;
        let (leader, follower) = (world.leader().await.unwrap(), follower(&world).await);

        for (node, trips) in [(leader, 1), (follower, 2)] {
            let limit = 10 * trips * Duration::from_millis(44);
            let begun_at = world.elapsed();
            for _ in 0..10 {
                world.add(node, "n", 1).await.unwrap();
            }
            let written_at = world.elapsed();
            for _ in 0..10 {
                world.get(node, "n").await.unwrap();
            }

            let times = [
                written_at.saturating_sub(begun_at),
                world.elapsed().saturating_sub(written_at),
            ];
            assert!(
                times.iter().all(|time| *time < limit),
                "{times:?} for {trips} trips"
            );
        }
    });
}

#[test]
fn writes_resume_within_three_seconds_of_losing_the_leader() {
    let pause = |seed| {
        run(seed, 4, async |world| {
            world.set_links(Duration::from_millis(20), 0);
            world.create(&HOSTS, Some(0), QUOTA).await;
            let (leader, follower) = (world.leader().await.unwrap(), follower(&world).await);
            world.add(follower, "n", 1).await.unwrap();

            world.isolate(leader);
            let lost_at = world.elapsed();
            assert_eq!(world.add(follower, "n", 1).await, Ok(2), "seed {seed}");
            world.elapsed().saturating_sub(lost_at)
        })
    };

    let mut pauses: Vec<Duration> = (0..5).map(pause).collect();
    pauses.sort();
    assert!(pauses[2] < Duration::from_secs(3), "{pauses:?}");
}

#[test]
fn writes_resume_within_a_second_and_a_half_of_closed_connections() {
    for seed in 0..5 {
        run(seed, 4, async |world| {
            world.create(&HOSTS, Some(0), QUOTA).await;
            let (leader, follower) = (world.leader().await.unwrap(), follower(&world).await);
            world.add(follower, "n", 1).await.unwrap();

            world.kill(leader);
            let lost_at = world.elapsed();
            assert_eq!(world.add(follower, "n", 1).await, Ok(2));
            let pause = world.elapsed().saturating_sub(lost_at);
            assert!(
                pause < Duration::from_millis(1_500),
                "seed {seed}: {pause:?}"
            );
        });
    }
}

#[test]
fn hosts_two_seconds_apart_elect_a_leader() {
    run(1, 4, async |world| {
        world.create(&HOSTS, Some(0), QUOTA).await;
        let (leader, follower) = (world.leader().await.unwrap(), follower(&world).await);
        world.set_links(Duration::from_secs(1), 0);
        world.crash(leader);

        sleep(MINUTE).await;
        assert_eq!(world.add(follower, "n", 1).await, Ok(1));
    });
}

#[test]
fn hosts_two_seconds_apart_answer_each_call_and_catch_up_a_copied_one() {
    for seed in 0..5 {
        run(seed, 4, async |world| {
            world.create(&HOSTS, Some(0), QUOTA).await;
            let (leader, copied) = (world.leader().await.unwrap(), follower(&world).await);
            world.set_links(Duration::from_secs(1), 0);
            world.copy_file(copied);
            world.start(copied);
            sleep(MINUTE).await;

            world.crash(HOSTS.iter().sum::<u32>() - leader - copied);
            for (sum, host) in (1..9).zip([leader, copied].into_iter().cycle()) {
                sleep(Duration::from_millis(world.draw(0..2_000))).await;
                assert_eq!(world.add(host, "n", 1).await, Ok(sum), "seed {seed}");
                world.get(host, "n").await.unwrap();
            }
        });
    }
}

#[test]
fn host_of_any_staleness_answers_whenever_it_is_cut_off() {
    for delay_ms in (0..200).step_by(10) {
        run(1, 4, async |world| {
            world.set_links(Duration::from_millis(20), 0);
            world.create(&HOSTS, None, QUOTA).await;
            let host = follower(&world).await;
            let cut = async {
                sleep(Duration::from_millis(delay_ms)).await;
                world.isolate(host);
            };

            let (written, ()) = tokio::join!(world.add(host, "n", 1), cut);
            let read = world.get(host, "n").await.unwrap();
            assert!(written.is_err() || read.is_some(), "after {delay_ms} ms");
        });
    }
}

#[test]
fn large_writes_pass_a_silent_host() {
    run(1, 4, async |world| {
        world.create(&HOSTS, Some(0), QUOTA).await;
        world.add(0, "n", 1).await.unwrap();

        for silent in HOSTS {
            world.cut(0, silent);
            join_all((0..8).map(|key| set_many(&world, key..key + 1, 250_000))).await;
            world.heal();
        }
    });
}

#[test]
fn lone_host_reads_until_the_staleness_and_writes_nothing() {
    run(1, 4, async |world| {
        world.create(&HOSTS, Some(10_000), QUOTA).await;
        world.add(1, "n", 1).await.unwrap();
        assert!(world.get(1, "n").await.unwrap().is_some());

        world.crash(2);
        world.crash(3);
        sleep(Duration::from_secs(4)).await;
        assert!(world.get(1, "n").await.unwrap().is_some());
        assert_eq!(
            world.add(1, "n", 1).await.unwrap_err().code,
            Code::Unavailable
        );

        sleep(Duration::from_secs(2)).await;
        assert_eq!(world.get(1, "n").await.unwrap_err().code, Code::Unavailable);
        assert_eq!(local_value(&world, 1, "n").await.unwrap(), "1");

        world.start(2);
        sleep(Duration::from_secs(8)).await;
        assert_eq!(world.add(1, "n", 1).await, Ok(2));
    });
}

#[test]
fn leader_outlasts_short_pauses_and_long_round_trips() {
    run(1, 4, async |world| {
        world.create(&HOSTS, Some(0), QUOTA).await;
        let leader = world.leader().await.unwrap();
        for phase in 0..7 {
            sleep(Duration::from_millis(3_000 + 100 * phase)).await;
            world.set_links(Duration::from_millis(650), 0);
            sleep(Duration::from_millis(700)).await;
            world.set_links(Duration::ZERO, 0);
            sleep(Duration::from_millis(700)).await;
            world.add(leader, "n", 1).await.unwrap();
        }

        world.set_links(Duration::from_millis(1_000), 0);
        for host in HOSTS {
            sleep(Duration::from_secs(10)).await;
            world.add(host, "n", 1).await.unwrap();
            world.get(host, "n").await.unwrap();
        }
        world.set_links(Duration::ZERO, 0);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(world.leader().await, Some(leader));
    });
}

#[test]
fn store_with_a_compacted_log_moves_to_other_hosts() {
    run(1, 6, async |world| {
        world.create(&HOSTS, Some(0), 2 << 20).await;
        for round in 0..12 {
            set_many(&world, round % 4 * 100..(round % 4 + 1) * 100, 2_000).await;
            sleep(Duration::from_millis(300)).await;
        }

        world.move_to(&[4, 5]);
        assert_eq!(world.add(0, "n", 1).await, Ok(1));
        assert!(world.settle(MINUTE).await, "{world:?}");

        for host in HOSTS {
            world.crash(host);
        }
        assert_eq!(world.add(4, "n", 1).await, Ok(2));
        assert_eq!(local_value(&world, 5, "00399").await.unwrap().len(), 2_000);
    });
}

#[test]
fn new_host_without_a_leader_lets_another_describe_the_group() {
    run(1, 5, async |world| {
        world.create(&HOSTS, Some(0), QUOTA).await;
        let leader = world.leader().await.unwrap();
        world.cut(leader, 4);
        world.move_to(&[1, 2, 3, 4]);
        sleep(Duration::from_secs(10)).await;

        let view = world.call(4, async |caller| Ok(caller.show().await)).await;
        let hosts = view.unwrap().hosts;
        let followers = hosts.iter().filter(|host| host.role == "follower");
        assert_eq!(followers.count(), 2, "{hosts:?}");
    });
}

#[test]
fn pages_of_a_list_and_of_an_export_are_complete() {
    run(1, 4, async |world| {
        world.create(&HOSTS, Some(0), QUOTA).await;
        for first in (0..1_100).step_by(100) {
            set_many(&world, first..first + 100, 1).await;
        }
        let secret = Some("swordfish".into());
        world
            .call(0, async |caller| {
                caller.set_secret("token".into(), secret).await
            })
            .await
            .unwrap();

        let mut params = StateList::new("");
        for expected in [(1_000, true), (100, false)] {
            let page = world.call(0, async |caller| caller.list(params.clone()).await);
            let page = page.await.unwrap();
            assert_eq!((page.keys.len(), page.more), expected);
            params.after = page.keys.last().cloned();
        }

        let (mut entries, mut cursor) = (Vec::new(), None);
        loop {
            let page = world.call(0, async |caller| {
                caller.export(Some(peer(1).0), cursor).await
            });
            let page = page.await.unwrap();
            entries.extend(page.entries);
            cursor = page.next;
            if cursor.is_none() {
                break;
            }
            // The export keeps its revision.
            world.add(0, "later", 1).await.unwrap();
        }
        assert_eq!(entries.len(), 1_101);
        assert_eq!(
            (&entries[0].bucket, &entries[0].value[..]),
            (&None, &b"swordfish"[..])
        );
    });
}

#[test]
fn distant_list_has_one_revision_and_takes_few_round_trips() {
    run(1, 4, async |world| {
        world.create(&HOSTS, Some(0), QUOTA).await;
        for first in (0..3_000).step_by(100) {
            set_many(&world, first..first + 100, 2_000).await;
        }
        world.set_links(Duration::from_millis(50), 0);

        let mut params = StateList::new("");
        (params.values, params.cursor) = (true, Some(bytes::Bytes::new()));
        let (mut keys, mut pages, mut waited) = (0, 0, Duration::ZERO);
        while params.cursor.is_some() {
            let begun_at = world.elapsed();
            let page = world.call(0, async |caller| caller.list(params.clone()).await);
            let page = page.await.unwrap();
            waited += world.elapsed().saturating_sub(begun_at);
            assert!(page.values.iter().all(|it| it.value.len() == 2_000));
            (keys, pages, params.cursor) = (keys + page.values.len(), pages + 1, page.next);

            if pages == 1 {
                let ops = vec![StateOp::DeletePrefix { key: "02".into() }];
                let deleted = world.call(0, async |it| it.commit(StateCommit::new("", ops)).await);
                deleted.await.unwrap();
            }
        }

        assert!(keys == 3_000 && pages > 20, "{keys} in {pages}");
        assert!(waited < Duration::from_millis(1_200), "{waited:?}");
        assert_eq!(world.export(0).await.unwrap().len(), 2_000);
        let view = world
            .call(0, async |caller| Ok(caller.show().await))
            .await
            .unwrap();
        assert_eq!((view.keys, view.bytes), (2_000, 2_000 * (5 + 2_000 + 64)));
    });
}
