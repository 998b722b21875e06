//! The libFuzzer entry point for the `consul` target.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: kvs_fuzz::write_seeds_if_asked("consul"),
    |data: &[u8]| (kvs_fuzz::target("consul").run)(data)
);
