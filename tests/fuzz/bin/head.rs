//! The libFuzzer entry point for the `head` target.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: kvs_fuzz::write_seeds_if_asked("head"),
    |data: &[u8]| (kvs_fuzz::target("head").run)(data)
);
