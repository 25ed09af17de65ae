//! libFuzzer entry point for `opus_fuzz_targets::relay::core`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| opus_fuzz_targets::relay::core(data));
