//! The libFuzzer entry point for the `quorum` target.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: kvs_fuzz::write_seeds_if_asked("quorum"),
    |data: &[u8]| (kvs_fuzz::target("quorum").run)(data)
);
