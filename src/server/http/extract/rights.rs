//! Extractors that check the caller's right to the key or prefix in the path.
//!
//! A handler lists one of them first, so that a request without the right is rejected before its
//! query is parsed or its body is read. This only decides which error comes first: `ops` checks
//! every right again.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::Method;
use axum::http::request::Parts;

use super::caller::authenticate;
use super::{etag, path};
use crate::ops::{Admin, Caller, Error, Intent, Ops, Right};
use kvs_core::model::{Key, Prefix};

pub(in crate::http) struct ReadKey(pub(in crate::http) Caller, pub(in crate::http) Key);

impl FromRequestParts<Arc<Ops>> for ReadKey {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, ops: &Arc<Ops>) -> Result<Self, Error> {
        let caller = authenticate(ops, parts).await?;
        let key = path::key(parts.uri.path())?;
        caller.check(&key, Right::READ)?;
        Ok(Self(caller, key))
    }
}

pub(in crate::http) struct ReadPrefix(pub(in crate::http) Caller, pub(in crate::http) Prefix);

impl FromRequestParts<Arc<Ops>> for ReadPrefix {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, ops: &Arc<Ops>) -> Result<Self, Error> {
        let caller = authenticate(ops, parts).await?;
        let prefix = path::prefix(parts.uri.path())?;
        caller.check_read_prefix(&prefix)?;
        Ok(Self(caller, prefix))
    }
}

/// For a write whose conditions are in its headers.
pub(in crate::http) struct WriteKey(pub(in crate::http) Caller, pub(in crate::http) Key);

impl FromRequestParts<Arc<Ops>> for WriteKey {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, ops: &Arc<Ops>) -> Result<Self, Error> {
        let caller = authenticate(ops, parts).await?;
        let key = path::key(parts.uri.path())?;
        let conditions = etag::conditions(&parts.headers).unwrap_or_default();
        let intent = if parts.method == Method::PATCH { Intent::Patch } else { Intent::Write };
        ops.admit(&caller, intent(&key, &conditions))?;
        Ok(Self(caller, key))
    }
}

/// For a write whose condition is in its body.
pub(in crate::http) struct SwapKey(pub(in crate::http) Caller, pub(in crate::http) Key);

impl FromRequestParts<Arc<Ops>> for SwapKey {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, ops: &Arc<Ops>) -> Result<Self, Error> {
        let caller = authenticate(ops, parts).await?;
        let key = path::key(parts.uri.path())?;
        ops.admit(&caller, Intent::Swap(&key))?;
        Ok(Self(caller, key))
    }
}

pub(in crate::http) struct WritePrefix(pub(in crate::http) Caller, pub(in crate::http) Prefix);

impl FromRequestParts<Arc<Ops>> for WritePrefix {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, ops: &Arc<Ops>) -> Result<Self, Error> {
        let caller = authenticate(ops, parts).await?;
        let prefix = path::prefix(parts.uri.path())?;
        ops.admit(&caller, Intent::DeleteRange(&prefix))?;
        Ok(Self(caller, prefix))
    }
}

/// The folder of a log.
pub(in crate::http) struct AppendPrefix(pub(in crate::http) Caller, pub(in crate::http) Key);

impl FromRequestParts<Arc<Ops>> for AppendPrefix {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, ops: &Arc<Ops>) -> Result<Self, Error> {
        let caller = authenticate(ops, parts).await?;
        let folder = Key::parse(path::prefix(parts.uri.path())?.as_str())?;
        caller.check_append(&folder)?;
        ops.admit(&caller, Intent::Write(&folder, &[]))?;
        Ok(Self(caller, folder))
    }
}

/// For reading or dismissing reports. On a site, they also cover keys that have left its scope.
pub(in crate::http) struct ReportPrefix(pub(in crate::http) Caller, pub(in crate::http) Prefix);

impl FromRequestParts<Arc<Ops>> for ReportPrefix {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, ops: &Arc<Ops>) -> Result<Self, Error> {
        let caller = authenticate(ops, parts).await?.for_reports();
        let prefix = path::prefix(parts.uri.path())?;
        if parts.method.is_safe() {
            caller.check_read_prefix(&prefix)?;
        } else {
            // `Intent::Write` would also admit a `cas` token that sends a conditional header.
            ops.admit(&caller, Intent::DeleteRange(&prefix))?;
        }
        Ok(Self(caller, prefix))
    }
}

impl FromRequestParts<Arc<Ops>> for Admin {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, ops: &Arc<Ops>) -> Result<Self, Error> {
        let caller = authenticate(ops, parts).await?;
        Self::new(Arc::clone(ops), caller)
    }
}
