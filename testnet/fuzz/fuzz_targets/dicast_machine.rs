//! libFuzzer entry point for `opus_fuzz_targets::dicast::machine`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| opus_fuzz_targets::dicast::machine(data));
