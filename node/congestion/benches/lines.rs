//! Compares the controller with CUBIC on modelled lines. Rates are percentages of the line.

#![expect(clippy::print_stdout, reason = "the table is the result")]

#[path = "../tests/lines/bottleneck.rs"]
mod bottleneck;

use std::time::Duration;

use crate::bottleneck::{Bottleneck, Transfers, Usage};

fn main() {
    println!("line                   alone                  at 2 % loss  CUBIC beside");
    println!("Mbit/s  rtt buffer ms  rate queue ms  loss %  Opus  CUBIC  one  twelve");

    for mbit_per_s in [1.0, 4.0, 20.0, 200.0] {
        for rtt_ms in [10, 40, 100, 200] {
            for queue_ms in [20, 100, 400] {
                print!("{mbit_per_s:6} {rtt_ms:4} {queue_ms:9}");
                print_figures(Bottleneck {
                    mbit_per_s,
                    rtt: Duration::from_millis(rtt_ms),
                    queue_max: Duration::from_millis(queue_ms),
                    loss: 0.0,
                    jitter_ms: 0,
                });
            }
        }
    }
}

fn print_figures(line: Bottleneck) {
    let lossy = Bottleneck { loss: 0.02, ..line };
    let alone = measure(line, 1, 0);

    println!(
        "{:6.0} {:8} {:7.1} {:5.0} {:6.0} {:4.0} {:7.0}",
        100.0 * alone.opus,
        alone.queue.as_millis(),
        100.0 * alone.overflow,
        100.0 * measure(lossy, 1, 0).opus,
        100.0 * measure(lossy, 0, 1).cubic,
        100.0 * measure(line, 1, 1).cubic,
        100.0 * measure(line, 12, 1).cubic,
    );
}

/// CUBIC starts second, which is harder for it.
fn measure(line: Bottleneck, opus_count: usize, cubic_count: usize) -> Usage {
    let mut transfers = Transfers::new(line, 1);
    transfers.start_opus(opus_count);
    transfers.run(5);

    for _ in 0..cubic_count {
        transfers.start_cubic();
    }
    transfers.run(5);

    transfers.run(20)
}
