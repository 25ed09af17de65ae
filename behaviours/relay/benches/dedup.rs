//! Benchmarks the dedup window, and checks it on a hundred million frames.
//!
//! `cargo bench -p opus-relay --bench dedup`

use divan::{Bencher, black_box, counter::ItemsCount};
use opus_relay::{Dedup, DedupResult};
use rand::{RngExt, SeedableRng, rngs::ChaCha12Rng};

/// Frames that the source sends between two restarts.
const FRAMES_A_BOOT: u64 = 12_500_000;
const BOOTS: u64 = 8;

/// Size of the shuffled blocks, and so the maximum reordering distance.
const REORDERED: usize = 512;

const BATCH: usize = 1 << 20;

fn main() {
    divan::main();
}

/// Interleaves flows at random. Sequence numbers ascend by one; every fifth copy is a duplicate.
#[divan::bench(args = [1, 1_000, 65_536], sample_count = 20)]
fn copy(bencher: Bencher<'_, '_>, flows: usize) {
    let mut rng = ChaCha12Rng::seed_from_u64(1);
    let copies: Vec<(u32, bool)> = (0..BATCH)
        .map(|_| {
            let flow =
                u32::try_from(rng.random_range(0..flows)).expect("the flow count fits in u32");
            (flow, rng.random_bool(0.2))
        })
        .collect();
    let mut windows = vec![Dedup::new(1_024); flows];
    let mut next = vec![1 << 40 | 1; flows];
    bencher.counter(ItemsCount::new(BATCH)).bench_local(|| {
        let mut first = 0;
        for &(flow, is_again) in &copies {
            let flow = flow as usize;
            next[flow] += u64::from(!is_again);
            first += u32::from(windows[flow].mark(next[flow]) == DedupResult::First);
        }
        black_box(first)
    });
}

/// Reordering by up to 512, 2 % duplicates and seven restarts. Panics unless each frame is new
/// exactly once.
#[divan::bench(sample_count = 1, sample_size = 1)]
fn a_hundred_million_frames(bencher: Bencher<'_, '_>) {
    let frames = FRAMES_A_BOOT * BOOTS;
    bencher.counter(ItemsCount::new(frames)).bench_local(|| {
        let mut rng = ChaCha12Rng::seed_from_u64(2);
        let mut window = Dedup::new(1_024);
        let mut twice: Vec<u64> = Vec::new();
        for boot in 1..=BOOTS {
            let mut sent = boot << 40 | 1;
            let end = sent + FRAMES_A_BOOT;
            while sent < end {
                let until = end.min(sent + REORDERED as u64);
                let mut arriving: Vec<u64> = (sent..until).collect();
                for at in (1..arriving.len()).rev() {
                    arriving.swap(at, rng.random_range(0..=at));
                }
                for &frame in &arriving {
                    assert_eq!(window.mark(frame), DedupResult::First, "frame {frame:x}");
                }
                // Duplicates arrive with the next block, even across a restart.
                for frame in twice.drain(..) {
                    assert_ne!(window.mark(frame), DedupResult::First, "frame {frame:x}");
                }
                twice.extend(arriving.iter().step_by(50));
                sent = until;
            }
        }
        window.top()
    });
}
