//! The libFuzzer entry point of every target. The name of the program selects the target.
#![no_main]

use opus_fuzz_targets::Target;

const TABLES: &[&[Target]] = &[
    opus_fuzz_targets::TARGETS,
    #[cfg(feature = "node")]
    opus_live::fuzz::TARGETS,
    #[cfg(feature = "node")]
    opus_daemon::fuzz::TARGETS,
    #[cfg(feature = "node")]
    opus_runtime::fuzz::TARGETS,
];

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let mut targets = TABLES.iter().copied().flatten();
    let target = targets.find(|(name, _)| *name == env!("CARGO_BIN_NAME"));
    let (_, run) = target.expect("each program has a target");
    run(data);
});
