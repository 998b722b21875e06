//! The handles to the store and the quorum that the rest of `ops` uses. They cannot write keys.
//!
//! Most methods only delegate, and are documented on the method that they call.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::futures::Notified;
use uuid::Uuid;

use crate::ops::Admin;
use kvs_cluster::quorum::{Pages, Quorum, QuorumError};
use kvs_core::model::site::below;
use kvs_core::model::status::QuorumStatus;
use kvs_core::model::{
    Dot, Header, Key, NodeId, Prefix, Record, SiteRecord, SiteScope, TextPrefix, Timestamp,
};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_store::audit::RejectedAccess;
use kvs_store::feed::{Feed, FeedPosition, Scope};
use kvs_store::{
    ChildEntry, ChildPlace, Counts, Disk, Entry, NotReady, OverQuota, Page, ReadyFor, Revision,
    SiteReport, SiteReports, StorageError, Store, StoredSystemSet, Superseded, SupersededPage,
    WriteAdmission, WriteError,
};

type Read<T> = Result<T, StorageError>;

/// A [`Store`] that cannot write keys.
#[derive(Clone, Debug)]
pub struct StoreReader(pub(super) Store);

impl From<Store> for StoreReader {
    fn from(store: Store) -> Self {
        Self(store)
    }
}

/// Keys.
impl StoreReader {
    pub(in crate::ops) async fn get(&self, key: &Key) -> Read<Option<Entry>> {
        self.0.get(key).await
    }

    pub(in crate::ops) async fn peek(&self, key: &Key) -> Read<Option<Entry>> {
        self.0.peek(key).await
    }

    pub(in crate::ops) async fn head(&self, key: &Key) -> Read<Option<Header>> {
        self.0.head(key).await
    }

    pub(in crate::ops) fn head_now(&self, key: &Key) -> Read<Option<Header>> {
        self.0.head_now(key)
    }

    pub(in crate::ops) async fn record(&self, key: &Key) -> Read<Option<Record>> {
        self.0.record(key).await
    }

    pub(in crate::ops) fn record_now(&self, key: &Key) -> Read<Option<Record>> {
        self.0.record_now(key)
    }

    pub(in crate::ops) fn dot_of(&self, key: &Key) -> Read<Option<Dot>> {
        self.0.dot_of(key)
    }

    pub(in crate::ops) async fn absent_since(&self, key: &Key) -> Read<Option<Timestamp>> {
        self.0.absent_since(key).await
    }

    pub(in crate::ops) async fn history(
        &self,
        key: &Key,
        limit: usize,
        value_bytes_max: u64,
    ) -> Read<Vec<Revision>> {
        self.0.history(key, limit, value_bytes_max).await
    }

    pub(in crate::ops) async fn revision(&self, key: &Key, uuid: Uuid) -> Read<Option<Revision>> {
        self.0.revision(key, uuid).await
    }

    pub(in crate::ops) async fn scan(
        &self,
        prefix: &Prefix,
        after: Option<&Key>,
        limit: usize,
        content_bytes_max: Option<usize>,
    ) -> Read<Page> {
        self.0.scan(prefix, after, limit, content_bytes_max).await
    }

    /// Lists the first keys below `folder`, including those that are deleted or expired.
    pub(in crate::ops) fn keys_now(&self, folder: &Prefix, limit: usize) -> Read<Vec<Key>> {
        self.0.shared_ranges().find(&below(folder.as_str()), limit, |key, _| Some(key))
    }

    pub(in crate::ops) async fn children(
        &self,
        prefix: &Prefix,
        after: Option<&ChildPlace>,
        limit: usize,
    ) -> Read<Page<ChildEntry, ChildPlace>> {
        self.0.children(prefix, after, limit).await
    }

    pub(in crate::ops) async fn fold<T: Send + 'static>(
        &self,
        scope: Scope,
        with_values: bool,
        state: T,
        visit: impl Fn(&mut T, Key, Entry) -> ControlFlow<()> + Send + 'static,
    ) -> Read<T> {
        self.0.fold(scope, with_values, state, visit).await
    }

    pub(in crate::ops) async fn count(&self, scope: Scope) -> Read<usize> {
        self.0.count(scope).await
    }

    pub(in crate::ops) async fn range_tag(&self, prefix: &Prefix) -> Read<Option<Uuid>> {
        self.0.range_tag(prefix).await
    }

    pub(in crate::ops) fn is_small_range(&self, prefix: &Prefix, limit: usize) -> bool {
        self.0.is_small_range(prefix, limit)
    }

    pub(in crate::ops) fn tag_of<'a>(
        &self,
        values: impl Iterator<Item = (&'a Key, &'a Header)>,
    ) -> Uuid {
        self.0.tag_of(values)
    }

    pub(in crate::ops) fn feed(&self) -> Feed<'_> {
        self.0.feed()
    }

    pub(in crate::ops) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        self.0.blocking(|store| work(&Self(store.clone()))).await
    }

    pub(in crate::ops) async fn read<T: Send + 'static>(
        &self,
        work: impl Fn(&Self) -> T + Send + 'static,
    ) -> T {
        self.0.read(move |store| work(&Self(store.clone()))).await
    }
}

/// Lost writes.
impl StoreReader {
    pub(in crate::ops) async fn lost_writes(
        &self,
        prefix: &Prefix,
        since: Option<FeedPosition>,
        limit: usize,
        content_bytes_max: usize,
    ) -> Read<SupersededPage> {
        self.0.reports().page(prefix, since, limit, content_bytes_max).await
    }

    pub(in crate::ops) async fn count_lost_writes(&self) -> u64 {
        self.0.reports().count().await
    }

    pub(in crate::ops) async fn count_some_lost_writes(&self) -> Option<u32> {
        self.0.reports().count_capped().await.ok()
    }

    pub(in crate::ops) fn update_site_reports(&self, index: &mut SiteReports) -> Read<()> {
        index.update(&self.0)
    }

    pub(in crate::ops) fn site_report(&self, report: &SiteReport) -> Read<Option<Superseded>> {
        report.load(&self.0)
    }
}

/// Replication and sites.
impl StoreReader {
    pub(in crate::ops) fn context(&self) -> Arc<CausalContext> {
        self.0.sessions().context()
    }

    pub(in crate::ops) fn writes_so_far(&self) -> Option<Run> {
        self.0.sessions().writes_so_far()
    }

    pub(in crate::ops) fn unseen(&self, peer: NodeId) -> Option<u64> {
        self.0.sessions().unseen(peer)
    }

    pub(in crate::ops) fn writes_before_start(&self) -> Vec<Run> {
        self.0.sessions().writes_before_start().runs().collect()
    }

    pub(in crate::ops) fn is_confirmed_by(&self, peer: NodeId, writes: &[Run]) -> bool {
        self.0.sessions().is_confirmed_by(peer, writes)
    }

    pub(in crate::ops) fn next_progress(&self) -> Notified<'_> {
        self.0.next_progress()
    }

    pub(in crate::ops) fn unreplicated(
        &self,
        peers: impl IntoIterator<Item = NodeId>,
    ) -> Option<u64> {
        self.0.sessions().unreplicated(peers)
    }

    pub(in crate::ops) fn foreign_quorum(&self) -> Option<String> {
        self.0.votes().foreign_quorum()
    }

    pub(in crate::ops) fn is_quorum_founded(&self) -> bool {
        self.0.votes().view().config.is_founded()
    }

    pub(in crate::ops) fn has_other_voters(&self) -> bool {
        let me = self.0.identity().node;
        self.0.votes().view().config.voters.iter().any(|voter| voter.id != me)
    }

    pub(in crate::ops) async fn over_quota(
        &self,
        site: &SiteRecord,
        sizes: &[(&Key, u64)],
    ) -> Read<Option<OverQuota>> {
        self.0.hub().over_quota(site, sizes).await
    }

    pub(in crate::ops) fn served_scope(&self) -> Arc<SiteScope> {
        self.0.site().served_scope()
    }

    pub(in crate::ops) async fn narrowed(&self, scope: &SiteScope) {
        self.0.site().await_narrower_scope(scope).await;
    }

    pub(in crate::ops) fn is_unsent(&self, dot: Dot) -> bool {
        self.0.site().is_unsent(dot)
    }

    pub(in crate::ops) fn has_lost_data(&self) -> bool {
        self.0.site().has_lost_data()
    }

    pub(in crate::ops) async fn retire_forgotten(&self) -> Result<bool, WriteError> {
        self.0.retire_forgotten().await
    }

    pub(in crate::ops) fn unsent(&self) -> u64 {
        self.0.site().unsent()
    }
}

/// The node.
impl StoreReader {
    pub(in crate::ops) fn fingerprint(&self) -> [u8; 32] {
        self.0.fingerprint()
    }

    pub(in crate::ops) fn counts(&self) -> Counts {
        self.0.counts()
    }

    pub(in crate::ops) fn check_readiness(
        &self,
        purpose: ReadyFor,
        is_syncing: bool,
    ) -> Result<(), NotReady> {
        self.0.check_readiness(purpose, is_syncing)
    }

    pub(in crate::ops) fn clock_error(&self) -> Option<String> {
        self.0.clocks().error()
    }

    pub(in crate::ops) fn high_ahead(&self) -> Option<Duration> {
        self.0.clocks().high_water_lead()
    }

    pub(in crate::ops) fn admission(&self) -> WriteAdmission<'_> {
        self.0.admission()
    }

    pub(in crate::ops) fn disk(&self) -> Disk<'_> {
        self.0.disk()
    }

    pub(in crate::ops) fn system_set(&self) -> StoredSystemSet<'_> {
        self.0.system_set()
    }

    pub(in crate::ops) fn restored_at(&self) -> Option<Timestamp> {
        self.0.restored_at()
    }

    pub(in crate::ops) fn is_audited(&self) -> bool {
        self.0.is_audited()
    }

    pub(in crate::ops) fn note_rejection(
        &self,
        address: Option<IpAddr>,
        rejection: impl FnOnce() -> RejectedAccess,
    ) {
        self.0.note_rejection(address, rejection);
    }
}

#[cfg(test)]
impl StoreReader {
    pub(crate) fn whole(&self) -> &Store {
        &self.0
    }
}

/// A [`Quorum`] that cannot write keys.
pub struct QuorumReader(pub(super) Quorum);

impl From<Quorum> for QuorumReader {
    fn from(quorum: Quorum) -> Self {
        Self(quorum)
    }
}

impl QuorumReader {
    pub(in crate::ops) async fn read(&self, key: &Key) -> Result<Option<Entry>, QuorumError> {
        self.0.read(key).await
    }

    pub(in crate::ops) async fn pages(
        &self,
        prefix: TextPrefix,
        after: Option<Key>,
    ) -> Result<Pages<'_>, QuorumError> {
        self.0.pages(prefix, after).await
    }

    pub(in crate::ops) async fn status(&self) -> Result<QuorumStatus, QuorumError> {
        self.0.status().await
    }

    pub(in crate::ops) fn check_health(&self) -> Result<(), QuorumError> {
        self.0.check_health()
    }

    pub(in crate::ops) async fn await_route(&self) {
        self.0.await_route().await;
    }

    pub(in crate::ops) fn has_fit_peer(&self, syncing: &BTreeSet<NodeId>) -> bool {
        self.0.has_fit_peer(syncing)
    }

    pub(in crate::ops) fn divergence(&self) -> Option<String> {
        self.0.divergence()
    }

    pub(in crate::ops) fn update_metrics(&self) {
        self.0.update_metrics();
    }

    /// For changing the voters. A recovery rewrites every strong key, so only an admin gets this.
    pub(in crate::ops) fn voters(&self, _: &Admin) -> &Quorum {
        &self.0
    }
}
