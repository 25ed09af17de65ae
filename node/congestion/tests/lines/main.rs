//! Properties of the controller on drawn lines. `OPUS_SEED` draws others.
//!
//! The benchmark `lines` covers a wider range, including the known misses.

mod bottleneck;

use std::time::Duration;

use opus_core::{Seed, seed::test_seed};
use rand::RngExt;

use crate::bottleneck::{Bottleneck, Transfers};

#[test]
fn fills_a_line_with_up_to_five_percent_loss() {
    for (percent, mut transfers) in (0..=5).cycle().zip(drawn_lines()) {
        transfers.line.loss = f64::from(percent) / 100.0;
        transfers.line.jitter_ms = 10;
        transfers.start_opus(1);
        transfers.run(3);

        let usage = transfers.run(15);
        assert!(usage.opus > 0.85, "{usage:?} {:?}", transfers.line);
    }
}

#[test]
fn one_or_twelve_transfers_keep_the_queue_short() {
    for (count, mut transfers) in [1, 12].into_iter().cycle().zip(drawn_lines()) {
        transfers.line.queue_max = Duration::from_secs(1);
        transfers.start_opus(count);
        transfers.run(20);

        let usage = transfers.run(10);
        let queue_max = transfers.line.rtt / 2 + Duration::from_millis(25);
        assert!(usage.queue < queue_max, "{usage:?} {:?}", transfers.line);
    }
}

#[test]
fn loses_little_on_a_line_with_almost_no_queue() {
    for mut transfers in drawn_lines() {
        transfers.line.queue_max = Duration::from_millis(5);
        transfers.start_opus(1);
        transfers.run(5);

        let usage = transfers.run(15);
        assert!(
            usage.overflow < 0.08 && usage.opus > 0.8,
            "{usage:?} {:?}",
            transfers.line
        );
    }
}

#[test]
fn transfer_and_tcp_upload_each_keep_a_quarter() {
    for mut transfers in drawn_lines() {
        transfers.start_opus(1);
        transfers.run(3);
        transfers.start_cubic();
        transfers.run(5);

        let usage = transfers.run(20);
        assert!(
            usage.opus.min(usage.cubic) > 0.25,
            "{usage:?} {:?}",
            transfers.line
        );
    }
}

#[test]
fn follows_a_line_that_shrinks_grows_and_gets_longer() {
    for mut transfers in drawn_lines() {
        transfers.start_opus(1);
        transfers.run(3);

        for (rate_factor, rtt_factor) in [(0.2, 1), (5.0, 1), (1.0, 2)] {
            transfers.line.mbit_per_s *= rate_factor;
            transfers.line.rtt *= rtt_factor;
            transfers.run(10);

            let usage = transfers.run(5);
            assert!(
                usage.opus > 0.85 && usage.overflow < 0.08,
                "{usage:?} {:?}",
                transfers.line
            );
        }
    }
}

fn drawn_lines() -> impl Iterator<Item = Transfers> {
    let mut rng = Seed::new(test_seed(1)).rng();
    (0..8).map(move |_| {
        let line = Bottleneck {
            mbit_per_s: rng.random_range(15..40_u64) as f64,
            rtt: Duration::from_millis(rng.random_range(20..120)),
            queue_max: Duration::from_millis(rng.random_range(50..250)),
            loss: 0.0,
            jitter_ms: 0,
        };
        Transfers::new(line, rng.random_range(0..u64::MAX))
    })
}
