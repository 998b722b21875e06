//! Merges the changes that members have made to one site while they were apart.
//!
//! Replication keeps only the later of two writes to a key. So a member that writes a site's record
//! also stores it under a key that no other member writes. Each of these *editions* says when each
//! setting was last changed, and the latest change of a setting wins. Every prefix is a setting of
//! its own.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use kvs_core::model::causality::Causality;
use kvs_core::model::site::PREFIXES_MAX;
use kvs_core::model::{
    Header, HubAddress, Prefix, Record, SiteKey, SiteRecord, SiteScope, Timestamp,
};

/// How many withdrawn grants a site's record remembers, besides those that an edition still has.
const WITHDRAWN_MAX: usize = 1024;
/// Granted with every prefix in either list. Moving a prefix between the lists leaves this as it
/// is, and so cannot bring back a prefix that another member has taken away.
const HOLD: &str = "hold:";
const READ: &str = "read:";
const WRITE: &str = "write:";

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Value {
    Key(SiteKey),
    Hubs(Vec<HubAddress>),
    Quota(u64),
    Granted,
}

/// A site's settings by their names, which are stored. A withdrawn grant is absent.
type Settings = BTreeMap<String, Value>;

fn settings_of(site: &SiteRecord) -> Settings {
    let mut settings = Settings::from([
        ("key".to_owned(), Value::Key(site.key)),
        ("hubs".to_owned(), Value::Hubs(site.hubs.clone())),
        ("quota".to_owned(), Value::Quota(site.quota_bytes)),
    ]);
    for (list, prefixes) in [(READ, site.scope.read()), (WRITE, site.scope.write())] {
        let names = prefixes.iter().flat_map(|it| [format!("{HOLD}{it}"), format!("{list}{it}")]);
        settings.extend(names.map(|name| (name, Value::Granted)));
    }
    settings
}

/// The field that an edition adds to the JSON of a [`SiteRecord`]. A member of 0.5.0 drops it.
///
/// Its format is frozen.
#[derive(Deserialize)]
struct SettingDates {
    changed_at: Option<BTreeMap<String, Timestamp>>,
}

/// A site's record, and when its settings were last changed.
#[derive(Clone)]
pub(super) struct DatedSite {
    pub site: SiteRecord,
    /// Lacks the settings that are as they were when the site was added, or last changed by 0.5.0.
    changed_at: BTreeMap<String, Timestamp>,
}

impl DatedSite {
    pub(super) fn new(site: SiteRecord) -> Self {
        Self { site, changed_at: BTreeMap::new() }
    }

    /// Replaces the record, and dates the settings that differ.
    pub(super) fn change(&mut self, site: SiteRecord, now: Timestamp) {
        // A change must beat those that it follows, whatever the clocks show.
        let at = self.changed_at.values().fold(now, |at, earlier| at.max(earlier.next()));
        let (old, new) = (settings_of(&self.site), settings_of(&site));
        let changed = old.keys().chain(new.keys()).filter(|name| old.get(*name) != new.get(*name));
        self.changed_at.extend(changed.map(|name| (name.clone(), at)));
        self.site = site;
    }

    /// When the site last lost the right to write a prefix for which `is_wanted` holds.
    pub(super) fn write_withdrawn_at(
        &self,
        is_wanted: impl Fn(&Prefix) -> bool,
    ) -> Option<Timestamp> {
        let withdrawn = self.changed_at.iter().filter(|(name, _)| {
            let prefix = name.strip_prefix(WRITE).and_then(|it| Prefix::parse(it).ok());
            prefix.is_some_and(|it| is_wanted(&it) && !self.site.scope.write().contains(&it))
        });
        withdrawn.map(|(_, at)| *at).max()
    }

    pub(super) fn encode(self) -> serde_json::Result<Vec<u8>> {
        #[derive(Serialize)]
        struct Stored {
            #[serde(flatten)]
            site: SiteRecord,
            changed_at: BTreeMap<String, Timestamp>,
        }

        serde_json::to_vec(&Stored { site: self.site, changed_at: self.changed_at })
    }

    /// The record with other `settings`. Of too many prefixes, it has those granted first.
    fn with(&self, settings: &Settings) -> SiteRecord {
        let mut site = self.site.clone();
        // The operator did not know of another join string, nor of the disk that was lost before it.
        site.loss_accepted_at.take_if(|_| settings.get("key") != Some(&Value::Key(site.key)));
        let mut grants = Vec::new();
        for (name, value) in settings {
            match value {
                Value::Key(key) => site.key = *key,
                Value::Hubs(hubs) => site.hubs.clone_from(hubs),
                Value::Quota(bytes) => site.quota_bytes = *bytes,
                Value::Granted => grants.push(name),
            }
        }
        grants.retain(|name| !name.starts_with(HOLD));
        grants.sort_by_key(|name| self.changed_at.get(*name));
        grants.truncate(PREFIXES_MAX);
        let list = |list: &str| {
            let listed = grants.iter().filter_map(|name| name.strip_prefix(list));
            let held = listed.filter(|it| settings.contains_key(&format!("{HOLD}{it}")));
            held.flat_map(Prefix::parse).collect()
        };
        site.scope = SiteScope::new(list(READ), list(WRITE)).unwrap_or_default();
        site
    }
}

/// A site's record as one member has written it.
pub(super) struct Edition {
    dated: DatedSite,
    /// Unset if a member of 0.5.0 wrote it.
    has_dates: bool,
    header: Header,
}

impl Edition {
    pub(super) fn decode(Record { header, body }: Record) -> Option<Self> {
        let site = serde_json::from_slice(&body).ok()?;
        let SettingDates { changed_at } = serde_json::from_slice(&body).ok()?;
        let has_dates = changed_at.is_some();
        let dated = DatedSite { site, changed_at: changed_at.unwrap_or_default() };
        Some(Self { dated, has_dates, header })
    }

    pub(super) fn site(&self) -> &SiteRecord {
        &self.dated.site
    }

    pub(super) fn written_at(&self) -> Timestamp {
        self.header.version.timestamp
    }

    /// Describes what this edition's own change has set, and the `current` record lacks.
    pub(super) fn undone_in(&self, current: &SiteRecord) -> Vec<String> {
        let DatedSite { site, changed_at } = &self.dated;
        if !self.has_dates || site.id != current.id {
            return site.changes_from(current);
        }
        let (mut own, mut wanted) = (settings_of(site), settings_of(current));
        // The acceptance of a loss may have changed no setting.
        let latest = changed_at.values().max().filter(|at| Some(**at) >= site.loss_accepted_at);
        for (name, _) in changed_at.iter().filter(|(_, at)| Some(*at) == latest) {
            wanted.remove(name);
            wanted.extend(own.remove_entry(name));
        }
        self.dated.with(&wanted).changes_from(current)
    }
}

/// Merges the editions of one site. Their order does not matter.
pub(super) fn merge(editions: &[&Edition]) -> Option<DatedSite> {
    let newest = editions.iter().max_by_key(|it| it.header.version)?;
    let dated: Vec<_> = editions.iter().copied().filter(|it| it.has_dates).collect();
    if dated.is_empty() {
        return Some(newest.dated.clone());
    }
    let mut merged = join(newest.site(), &dated);
    if !newest.has_dates {
        // A member of 0.5.0 does not say what it has changed, so its whole record counts. But it
        // can only give back a prefix if it knew that the prefix had been taken away.
        let is_known =
            |edition: &&Edition| newest.header.causality(&edition.header) == Causality::Descends;
        let known: Vec<_> = dated.into_iter().filter(is_known).collect();
        let current = settings_of(&merged.site);
        let mut settings = settings_of(newest.site());
        settings.retain(|name, _| {
            let known_at = known.iter().filter_map(|it| it.dated.changed_at.get(name)).max();
            current.contains_key(name) || known_at == merged.changed_at.get(name)
        });
        merged.change(merged.with(&settings), newest.written_at());
    }
    Some(merged)
}

/// Gives `site` the latest value of each setting. In a tie, a withdrawal beats a grant.
fn join(site: &SiteRecord, editions: &[&Edition]) -> DatedSite {
    let all: Vec<_> =
        editions.iter().map(|it| (settings_of(it.site()), &it.dated.changed_at)).collect();
    let names: BTreeSet<_> = all.iter().flat_map(|(own, at)| own.keys().chain(at.keys())).collect();
    let mut merged = DatedSite::new(site.clone());
    let mut settings = Settings::new();
    let mut withdrawn = Vec::new();
    for name in names {
        let versions = all.iter().map(|(own, at)| (at.get(name), Reverse(own.get(name))));
        let Some((at, Reverse(value))) = versions.max() else { continue };
        settings.extend(value.map(|value| (name.clone(), value.clone())));
        merged.changed_at.extend(at.map(|at| (name.clone(), *at)));
        if all.iter().all(|(own, _)| !own.contains_key(name)) {
            withdrawn.push((Reverse(at), name));
        }
    }
    withdrawn.sort();
    for (_, name) in withdrawn.into_iter().skip(WITHDRAWN_MAX) {
        merged.changed_at.remove(name);
    }
    merged.site = merged.with(&settings);
    merged
}

#[cfg(test)]
mod tests {
    use kvs_core::model::ancestry::Ancestry;
    use kvs_core::model::{Content, Dot, NodeId, Version};

    use super::*;

    fn site(read: &[impl AsRef<str>], write: &[&str]) -> SiteRecord {
        let read = read.iter().map(|it| Prefix::parse(it.as_ref()).unwrap()).collect();
        let write = write.iter().map(|it| Prefix::parse(it).unwrap()).collect();
        SiteRecord {
            name: "van".to_owned(),
            id: NodeId::from_u128(1),
            key: SiteKey([0; 32]),
            scope: SiteScope::new(read, write).unwrap(),
            hubs: Vec::new(),
            quota_bytes: 1,
            loss_accepted_at: None,
        }
    }

    #[test]
    fn the_schema_is_pinned() {
        let names = Vec::from_iter(settings_of(&site(&["a"], &["b"])).into_keys());
        kvs_schema::Schema::default()
            .json::<SettingDates>()
            .value("names of a site's settings", names)
            .check("editions");
    }

    /// What a member stores if it changes `base` to `site` at the time `at`.
    fn changed(mut base: DatedSite, site: SiteRecord, at: u64) -> Edition {
        let timestamp = Timestamp::saturating(at);
        base.change(site, timestamp);
        let header = Header {
            version: Version { timestamp, origin_joined_at: timestamp, uuid: uuid::Uuid::nil() },
            dot: Dot::new(at, 1),
            origin: NodeId::from_u128(at.into()),
            parent: None,
            ancestry: Ancestry::default(),
            expires_at: None,
            content: Content::Tombstone,
        };
        Edition::decode(Record { header, body: base.encode().unwrap().into() }).unwrap()
    }

    /// Merges two concurrent changes, and checks that writing the result back changes nothing.
    fn merged(base: &SiteRecord, earlier: SiteRecord, later: SiteRecord) -> SiteRecord {
        let earlier = changed(DatedSite::new(base.clone()), earlier, 10);
        let later = changed(DatedSite::new(base.clone()), later, 20);
        let merged = merge(&[&earlier, &later]).unwrap();
        let written = changed(merged.clone(), merged.site.clone(), 30);
        assert_eq!(merge(&[&written, &later, &earlier]).unwrap().site, merged.site);
        merged.site
    }

    #[test]
    fn an_undated_record_counts_whole_but_gives_a_prefix_back_only_on_purpose() {
        let wide = site(&["app", "secret"], &[]);
        let narrowed = changed(DatedSite::new(wide.clone()), site(&["app"], &[]), 10);
        let undated = |site: &SiteRecord, ancestors: Vec<Dot>| {
            let mut header = changed(DatedSite::new(site.clone()), site.clone(), 20).header;
            header.ancestry = Ancestry::from_dots(ancestors).unwrap();
            let body = serde_json::to_vec(site).unwrap().into();
            Edition::decode(Record { header, body }).unwrap()
        };
        let with_quota = |site| SiteRecord { quota_bytes: 2, ..site };
        let unaware = undated(&with_quota(wide.clone()), Vec::new());
        assert_eq!(merge(&[&narrowed, &unaware]).unwrap().site, with_quota(site(&["app"], &[])));
        let aware = undated(&wide, vec![narrowed.header.dot]);
        assert_eq!(merge(&[&narrowed, &aware]).unwrap().site, wide);
        let moved = undated(&site(&["other"], &[]), Vec::new());
        assert_eq!(merge(&[&narrowed, &moved]).unwrap().site, site(&["other"], &[]));
    }

    #[test]
    fn moving_a_prefix_between_the_lists_does_not_bring_it_back() {
        let [none, read, write] = [site(&["a"], &[]), site(&["a", "b"], &[]), site(&["a"], &["b"])];
        assert_eq!(merged(&read, none.clone(), write.clone()), none);
        assert_eq!(merged(&write, none.clone(), read), none);
    }

    #[test]
    fn accepting_a_loss_beside_a_rekey_neither_covers_the_lost_disk_nor_counts_as_undone() {
        let with_key = |key| SiteRecord { key: SiteKey([key; 32]), ..site(&[""; 0], &["a"]) };
        let base = changed(DatedSite::new(with_key(1)), with_key(2), 5).dated;
        let loss_accepted_at = Some(Timestamp::saturating(20));
        let accepted = changed(base.clone(), SiteRecord { loss_accepted_at, ..with_key(2) }, 20);
        assert_eq!(merge(&[&accepted]).unwrap().site.loss_accepted_at, loss_accepted_at);
        let rekeyed = changed(base, with_key(3), 10);
        assert_eq!(merge(&[&accepted, &rekeyed]).unwrap().site, with_key(3));
        assert_eq!(accepted.undone_in(&with_key(3)), [""; 0]);
    }

    #[test]
    fn a_merged_scope_stays_within_the_limit() {
        let many =
            |name: &str| (0..PREFIXES_MAX).map(|it| format!("{name}{it}")).collect::<Vec<_>>();
        let (earlier, later) = (site(&many("z"), &[]), site(&many("a"), &[]));
        assert_eq!(merged(&site(&["b"], &[]), earlier.clone(), later), earlier);
    }

    #[test]
    fn a_withdrawal_is_remembered_while_any_edition_has_the_prefix() {
        let first = changed(DatedSite::new(site(&["a"], &[])), site(&["secret"], &[]), 1);
        let mut latest = changed(first.dated.clone(), site(&["a"], &[]), 2);
        for round in 3..40 {
            let prefixes: Vec<_> = (0..PREFIXES_MAX).map(|it| format!("{round}/{it}")).collect();
            latest = changed(merge(&[&first, &latest]).unwrap(), site(&prefixes, &[]), round);
        }
        let merged = merge(&[&first, &latest]).unwrap();
        assert_eq!(&merged.site, latest.site());
        assert_eq!(merged.changed_at.len(), WITHDRAWN_MAX + 2 * (PREFIXES_MAX + 1));
    }
}
