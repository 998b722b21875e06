//! The calls of a [`Client`] that deal with lost writes.

use reqwest::Method;
use serde_json::value::RawValue;

use crate::api::Erased;
use crate::api::code::Code;
use crate::api::reports::{MergeBody, Resolved};
use crate::client::{Client, parse_prefix};
use crate::error::{Error, Result};
use crate::reports::{Report, ReportOptions, Reports, Side};
use crate::request::{Kind, Request};
use crate::value::{Expected, Value};
use kvs_core::model::duration;

impl Client {
    /// Returns the reports of lost writes under `prefix`.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the prefix is malformed. Other errors come from [`Reports::next`].
    pub fn reports(&self, prefix: &str, options: ReportOptions) -> Result<Reports> {
        Ok(Reports::new(self.nodes.clone(), parse_prefix(prefix)?, options))
    }

    /// Removes a report, and leaves its key as it is. Returns whether the report was there.
    ///
    /// # Errors
    /// Only the [common errors](Self#common-errors).
    pub async fn dismiss(&self, report: &Report) -> Result<bool> {
        // Like a read, this can be repeated on any member.
        let request = Request::new(Method::DELETE, report.path("superseded"), Kind::Read, false);
        Ok(self.nodes.send::<Erased>(request).await?.body?.deleted > 0)
    }

    /// Returns the JSON value `ours` with the changes that `theirs` has made to `base`. Pass
    /// [`Side::Absent`] as the base if each side created its value. Numbers keep all their digits.
    ///
    /// # Errors
    /// [`Code::MergeConflict`] if both have changed a field, and [`Error::fields`] names those.
    /// [`Error::NotMergeable`] if a side is unknown or not JSON, or if only one of `ours` and
    /// `theirs` is absent. Also the [common errors](Self#common-errors).
    pub async fn merge(&self, base: Side, ours: Side, theirs: Side) -> Result<Side> {
        let content_type = match (&ours, &theirs) {
            (Side::Absent, Side::Absent) => return Ok(Side::Absent),
            (Side::Value(ours), _) => ours.content_type.clone(),
            _ => String::new(),
        };
        let body = MergeBody {
            ours: document("ours", &ours)?,
            theirs: document("theirs", &theirs)?,
            base: (base != Side::Absent).then(|| document("base", &base)).transpose()?,
        };
        let request =
            Request::new(Method::POST, "/merge".to_owned(), Kind::Read, false).json(&body);
        let merged = self.nodes.send::<Box<RawValue>>(request).await?.body?;
        Ok(Value { bytes: merged.get().to_owned().into(), content_type }.into())
    }

    /// Calls [`Self::resolve_report`] for each of the [reports](Self::reports), and returns how many
    /// it has resolved.
    ///
    /// # Errors
    /// As those two calls.
    pub async fn resolve<F: Future<Output = Result<Side>>>(
        &self,
        prefix: &str,
        options: ReportOptions,
        mut decide: impl FnMut(Side, Side, Side) -> F,
    ) -> Result<u64> {
        let (mut reports, mut count) = (self.reports(prefix, options)?, 0);
        while let Some(report) = reports.next().await? {
            count += u64::from(self.resolve_report(&report, &mut decide).await?);
        }
        Ok(count)
    }

    /// Stores `decide(base, lost, current)` and dismisses the report, in one commit. `decide` runs
    /// again if another write comes first. Returns whether this call has resolved the report.
    ///
    /// Only `base` may be unknown. Return [`Side::Absent`] to delete the key, or [`Side::Unknown`] to
    /// leave the report alone. An existing key keeps its expiry. A missing key gets the lost write's
    /// TTL.
    ///
    /// The report stays, with a warning in the log, if `decide` returns an error of [`Self::merge`],
    /// or if a value is too large, or the lost one is unknown. Unverified and `let_go` reports are
    /// skipped.
    ///
    /// # Errors
    /// Any other error that `decide` returns, and those of [`Self::put`].
    pub async fn resolve_report<F: Future<Output = Result<Side>>>(
        &self,
        report: &Report,
        decide: impl FnMut(Side, Side, Side) -> F,
    ) -> Result<bool> {
        if report.unverified || report.causal == "let_go" {
            return Ok(false);
        }
        match self.try_resolve(report, decide).await {
            Err(error) if error.is(Code::ReportNotFound) => Ok(false),
            Err(error) if is_unresolvable(&error) => {
                let key = report.key.as_str();
                let why = match error.fields().as_slice() {
                    [] => error.to_string(),
                    fields => format!("both sides have changed {fields:?}"),
                };
                tracing::warn!("the conflict over {key:?} is not resolved: {why}");
                Ok(false)
            }
            result => result,
        }
    }

    async fn try_resolve<F: Future<Output = Result<Side>>>(
        &self,
        report: &Report,
        mut decide: impl FnMut(Side, Side, Side) -> F,
    ) -> Result<bool> {
        if report.lost == Side::Unknown {
            return Err(Error::NotMergeable("the lost value is not stored".to_owned()));
        }
        loop {
            let (current, expected, ttl) = match self.read(report.key.as_str()).await? {
                Some(old) => (old.value.into(), old.version.into(), Some("keep".to_owned())),
                None => (Side::Absent, Expected::Absent, report.lost_ttl.map(duration::format)),
            };
            let mut change = match decide(report.base.clone(), report.lost.clone(), current).await?
            {
                Side::Value(value) => value.fields(ttl),
                Side::Absent => [("delete", true.into())].into(),
                Side::Unknown => return Ok(false),
            };
            change.insert("expected", expected.json());
            let request =
                self.request(Method::POST, report.path("resolve"), Kind::Write, &report.key);
            match self.nodes.send::<Resolved>(request.json(&change)).await {
                Ok(reply) => {
                    self.nodes.seen.remember(&report.key, reply.seen.as_deref(), reply.node);
                    return Ok(true);
                }
                Err(error) if error.is(Code::PreconditionFailed) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// Whether `error` concerns one conflict, which must not keep a resolver from the others.
fn is_unresolvable(error: &Error) -> bool {
    matches!(error, Error::NotMergeable(_))
        || matches!(
            error.code(),
            Some(
                Code::MergeConflict
                    | Code::BadJson
                    | Code::ValueTooLarge
                    | Code::BodyTooLarge
                    | Code::NotSeenYet
            )
        )
}

fn document<'a>(name: &str, side: &'a Side) -> Result<&'a RawValue> {
    let found = match side {
        Side::Value(value) => serde_json::from_slice(&value.bytes).map_err(|_| "not JSON"),
        Side::Absent => Err("deleted"),
        Side::Unknown => Err("unknown"),
    };
    found.map_err(|what| Error::NotMergeable(format!("`{name}` is {what}")))
}
