//! The context in memory.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::clocks::Stamps;
use crate::engine::{Engine, StorageError};
use crate::format::context::read_context;
use crate::format::{Totals, meta};
use kvs_core::proto::context::CausalContext;

/// The in-memory copy of the causal context and the totals, as of the last commit.
#[derive(Debug, Default)]
pub(crate) struct CausalState {
    pub context: Arc<CausalContext>,
    /// The actors this data directory has written under.
    pub actors: BTreeSet<u64>,
    pub stamps: Stamps,
    /// The totals on disk. They can lag, because raising the high-water mark from clocks alone is
    /// not worth a sync.
    pub stored: Totals,
}

impl CausalState {
    pub(crate) fn load(engine: &dyn Engine) -> Result<Self, StorageError> {
        let totals = meta::get(engine, meta::TOTALS)?.unwrap_or_default();
        let stamps = Stamps { totals, ..Stamps::default() };
        let (context, actors) = read_context(engine)?;
        Ok(Self { context: Arc::new(context), actors, stamps, stored: totals })
    }
}
