//! Runs every target of this crate on the committed corpus and on random mutations of it.

use opus_fuzz_targets::{TARGETS, corpus};

#[test]
#[ignore = "slow"]
fn all_targets_pass_on_all_corpus_inputs() {
    for (name, _) in TARGETS {
        for (path, bytes) in corpus::inputs(name) {
            for &target in TARGETS {
                corpus::run(target, &bytes, &path.to_string_lossy());
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn all_targets_pass_on_mutated_inputs() {
    TARGETS.iter().copied().for_each(corpus::replay);
}
