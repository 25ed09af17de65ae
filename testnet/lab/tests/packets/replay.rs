//! Runs a case so that its seed decides everything.
//!
//! Libraries draw the order of hash maps and of `select!` from the system, and count connections
//! and runtimes in globals. So each run gets a process of its own, with fixed entropy.

use std::{cell::Cell, env, fmt, process::Command, thread};

use anyhow::Result;
use opus_core::seed::test_seed;
use opus_lab::run_paused;
use tokio::time::Instant;
use tracing_subscriber::{
    EnvFilter,
    fmt::{format::Writer, time::FormatTime},
};

/// Makes a test run this seed in its own process.
const CHILD_SEED: &str = "OPUS_CHILD_SEED";

thread_local! {
    /// The state of [`getrandom`].
    static STATE: Cell<u64> = const { Cell::new(1) };
}

/// Prints the figures that `case` returns for each seed. Panics if it fails for any.
pub(crate) fn on_seeds(case: impl AsyncFn(u64) -> Result<String>) {
    let runs = env::var("OPUS_RUNS").map_or(3, |runs| runs.parse().unwrap());
    let seeds: Vec<_> = (test_seed(1)..).take(runs).collect();

    let mut failed = Vec::new();
    for (seed, result) in seeds.iter().zip(replay(&seeds, case)) {
        match result {
            Ok(figures) => println!("seed {seed}: {figures}"),
            Err(failure) => failed.push(format!("seed {seed}: {failure}")),
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n"));
}

/// The figures or the failure of each seed. A test may call it only once.
pub(crate) fn replay(
    seeds: &[u64],
    case: impl AsyncFn(u64) -> Result<String>,
) -> Vec<Result<String, String>> {
    if let Ok(seed) = env::var(CHILD_SEED) {
        let seed = seed.parse().unwrap();
        STATE.set(seed);
        run_and_exit(case(seed));
    }

    let run = |seed: &u64| {
        let output = Command::new(env::current_exe().unwrap())
            .args([
                thread::current().name().unwrap(),
                "--exact",
                "--ignored",
                "--nocapture",
            ])
            .env(CHILD_SEED, seed.to_string())
            .stderr(std::process::Stdio::inherit())
            .output()
            .unwrap();

        let printed = String::from_utf8_lossy(&output.stdout);
        let result = printed.lines().last().unwrap_or_default().to_owned();
        if output.status.success() {
            Ok(result)
        } else {
            Err(result)
        }
    };
    seeds.iter().map(run).collect()
}

fn run_and_exit(case: impl Future<Output = Result<String>>) -> ! {
    let result = run_paused(async {
        tracing_subscriber::fmt()
            .with_env_filter(EnvFilter::try_from_default_env().unwrap_or_else(|_| "off".into()))
            .with_timer(VirtualTime(Instant::now()))
            .with_writer(std::io::stderr)
            .init();
        case.await
    });

    match &result {
        Ok(figures) => println!("\n{figures}"),
        Err(error) => println!("\n{error:#}"),
    }
    std::process::exit(result.is_err().into())
}

struct VirtualTime(Instant);

impl FormatTime for VirtualTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> fmt::Result {
        write!(writer, "{:.3}", self.0.elapsed().as_secs_f64())
    }
}

/// Replaces the C library's function, which the standard library and `rand` call, by a linear
/// congruential generator (Knuth's MMIX). `ring` asks the kernel itself, so keys stay random.
#[expect(
    unsafe_code,
    reason = "only the linker can replace a library's entropy"
)]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    for index in 0..length {
        let state = STATE.get().wrapping_mul(6_364_136_223_846_793_005);
        STATE.set(state.wrapping_add(1_442_695_040_888_963_407));
        // SAFETY: the caller passes a buffer of `length` bytes.
        unsafe { buffer.add(index).write(STATE.get().to_be_bytes()[0]) };
    }
    length.cast_signed()
}
