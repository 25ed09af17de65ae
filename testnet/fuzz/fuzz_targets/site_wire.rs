//! libFuzzer entry point for `opus_fuzz_targets::codec::site_wire`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| opus_fuzz_targets::codec::site_wire(data));
