//! The `kvs` binary. It sets the global allocator and leaves the rest to `kvs_cli`.

use std::process::ExitCode;

use tikv_jemallocator::Jemalloc;

/// Also replaces `malloc`, so RocksDB uses it too.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

fn main() -> ExitCode {
    kvs_cli::main()
}
