//! The write that admits sites to a restored cluster.

use std::sync::Arc;

use super::{Commit, Context};
use crate::ops::{Caller, Error};
use kvs_cluster::site::Hub;
use kvs_core::model::SiteRecord;
use kvs_store::WriteError;

pub(in crate::ops) struct AdmitSites(pub(in crate::ops) Vec<Arc<SiteRecord>>);

impl Commit<Result<(), WriteError>> for AdmitSites {
    fn check(&self, caller: &Caller) -> Result<(), Error> {
        caller.check_admin()
    }

    fn apply(self, on: Context<'_>) -> impl Future<Output = Result<(), WriteError>> + use<> {
        let store = on.store;
        async move { Hub::admit_sites(&store, &self.0).await }
    }
}
