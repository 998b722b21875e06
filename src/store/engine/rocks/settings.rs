//! The settings that the caller chooses when it opens a database.

/// Settings for opening a database.
#[derive(Clone, Copy, Debug)]
pub struct RocksSettings {
    /// The size of the block cache.
    pub cache_bytes: usize,
    /// The total memtable size that triggers a flush.
    pub buffer_bytes: usize,
    /// How many data files may be open at once.
    pub data_files_max: u32,
    /// Whether each commit is synced to disk.
    pub sync: bool,
}

impl RocksSettings {
    /// For a database that is only read or filled once, and does not serve requests.
    pub const OFFLINE: Self =
        Self { cache_bytes: 8 << 20, buffer_bytes: 48 << 20, data_files_max: 64, sync: true };
}
