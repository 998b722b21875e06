//! Admitting the sites of a cluster that was restored from a backup.

use std::collections::BTreeMap;

use super::Admin;
use crate::ops::shared::commit::AdmitSites;
use crate::ops::shared::site_errors::explain;
use crate::ops::{Error, WriteOptions};
use kvs_client::api::sites::{Admissions, WaitingSite};
use kvs_cluster::site::SiteError;
use kvs_core::model::{Member, Prefix};

impl Admin {
    pub(crate) async fn admissions(&self) -> Result<Admissions, Error> {
        let closed = self.serving_hub()?.closed_sites().await.map_err(|why| explain(why, ""))?;
        let texts = |prefixes: &[Prefix]| prefixes.iter().map(ToString::to_string).collect();
        let waiting = closed.iter().map(|site| WaitingSite {
            name: site.name.clone(),
            read: texts(site.scope.read()),
            write: texts(site.scope.write()),
        });
        Ok(Admissions { waiting: waiting.collect() })
    }

    /// Admits all of these sites or, if one does not exist, none. Returns those that still wait.
    pub(crate) async fn admit_sites(&self, names: Vec<String>) -> Result<Admissions, Error> {
        let records = self.serving_hub()?.records().map_err(|error| explain(error, ""))?;
        let by_name: BTreeMap<_, _> = records.iter().map(|site| (&site.name, site)).collect();
        let mut sites = BTreeMap::new();
        for name in &names {
            Member::check_name(name).map_err(|why| Error::bad(why.to_string()).at("sites"))?;
            let site = *by_name.get(name).ok_or_else(|| explain(SiteError::NotFound, name))?;
            sites.insert(name, site.clone());
        }
        let admit = AdmitSites(sites.values().cloned().collect());
        self.ops.commit(&self.caller, admit, WriteOptions::default()).await??;
        for name in sites.keys() {
            tracing::info!("site {name} was admitted");
        }
        self.admissions().await
    }
}
