//! Runs a target on its committed corpus and on random mutations of it.

use std::{
    any::Any,
    fs,
    panic::catch_unwind,
    path::{Path, PathBuf},
};

use opus_core::{Rng, Seed, testing::test_seed};
use rand::RngExt;

use crate::{INPUT_MAX, Target};

/// Maximum committed inputs per target, which keeps a run to a few seconds.
const INPUTS_MAX: usize = 30;

/// Mutations per target. `OPUS_MUTATIONS` multiplies this number.
const MUTATIONS: u64 = 2_000;

/// Runs a target on its corpus and on mutations of it.
///
/// # Panics
/// If the target panics, has no libFuzzer program, or finds no valid input in its corpus.
pub fn replay(target: Target) {
    let (name, _) = target;
    let programs = include_str!("../../Cargo.toml");
    assert!(
        programs.contains(&format!("name = \"{name}\"")),
        "{name} has no program"
    );
    let inputs = inputs(name);
    let valid = inputs
        .iter()
        .filter(|(path, bytes)| run(target, bytes, &path.to_string_lossy()));
    assert!(valid.count() > 0, "{name} has no valid input in its corpus");

    let seed = test_seed(1);
    let times = std::env::var("OPUS_MUTATIONS").map_or(Ok(1), |times| times.parse());
    let mut rng = Seed::new(seed).derive(name, 0).rng();
    for round in 0..MUTATIONS * times.expect("OPUS_MUTATIONS is a number") {
        let (_, one) = &inputs[rng.random_range(0..inputs.len())];
        let (_, other) = &inputs[rng.random_range(0..inputs.len())];
        let changed = mutate(&mut rng, one, other);
        run(
            target,
            &changed,
            &format!("OPUS_SEED={seed}, change {round}"),
        );
    }
}

/// Returns the committed inputs of a target, and checks that they are few and small.
pub fn inputs(name: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../corpus")
        .join(name);
    let files = fs::read_dir(&directory)
        .unwrap_or_else(|error| panic!("no corpus in {}: {error}", directory.display()));
    let mut inputs = Vec::new();
    for path in files.flatten().map(|file| file.path()) {
        let bytes = fs::read(&path).expect("the corpus is readable");
        assert!(bytes.len() <= INPUT_MAX, "{}", path.display());
        inputs.push((path, bytes));
    }
    assert!(inputs.len() <= INPUTS_MAX, "{name}");
    inputs.sort();
    inputs
}

/// Runs a target. On a panic, prints the input so that it can be added to the corpus.
pub fn run((name, function): Target, bytes: &[u8], what: &str) -> bool {
    catch_unwind(|| function(bytes)).unwrap_or_else(|panic| {
        let hex = opus_ipc::json::hex(bytes);
        panic!("{name}, {what}: {}\ninput: {hex}", text(&*panic));
    })
}

fn text(panic: &(dyn Any + Send)) -> &str {
    let owned = panic.downcast_ref::<String>().map(String::as_str);
    owned
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("panic without a message")
}

/// Mutates an input as a fuzzer would, but without coverage feedback.
fn mutate(rng: &mut Rng, bytes: &[u8], other: &[u8]) -> Vec<u8> {
    let mut changed = bytes.to_vec();
    for _ in 0..rng.random_range(1..6) {
        let len = changed.len();
        let at = rng.random_range(0..=len);
        match rng.random_range(0..6) {
            0 if at < len => changed[at] ^= 1 << rng.random_range(0..8),
            1 if at < len => changed[at] = [0, 1, 0x7f, 0x80, 0xff][rng.random_range(0..5)],
            2 => changed.insert(at, rng.random()),
            3 => drop(changed.drain(at..rng.random_range(at..=len))),
            4 => {
                let from = rng.random_range(0..=other.len());
                changed.splice(at..at, other[from..].iter().copied());
            }
            _ if at < len => changed[at] = rng.random(),
            _ => {}
        }
    }
    changed.truncate(INPUT_MAX);
    changed
}
