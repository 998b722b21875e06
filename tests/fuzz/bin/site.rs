//! The libFuzzer entry point for the `site` target.
#![no_main]

libfuzzer_sys::fuzz_target!(
    init: kvs_fuzz::write_seeds_if_asked("site"),
    |data: &[u8]| (kvs_fuzz::target("site").run)(data)
);
