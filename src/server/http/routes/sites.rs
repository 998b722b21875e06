//! `/sites`: adding, changing and removing sites. `/admissions`: admitting them after a restore.

use std::borrow::Cow;

use axum::http::{StatusCode, Uri};
use axum::response::{Json, Response};
use uuid::Uuid;

use crate::http::extract::{NoParams, Params, RequestBody, WriteHeaders, unescape};
use crate::http::respond;
use crate::ops::{Admin, Error};
use kvs_client::api::Erased;
use kvs_client::api::sites::{Admissions, AdmitBody, SiteStatus, Sites};
use kvs_core::model::{Condition, Tags};

pub(in crate::http) async fn list(admin: Admin, _: Params<NoParams>) -> Result<Response, Error> {
    let sites = admin.sites().await?;
    respond::large_json(|| Sites { sites }).await
}

pub(in crate::http) async fn get(
    admin: Admin,
    _: Params<NoParams>,
    uri: Uri,
) -> Result<Json<SiteStatus>, Error> {
    admin.site_named(&name(&uri)).await.map(Json)
}

pub(in crate::http) async fn put(
    admin: Admin,
    _: Params<NoParams>,
    uri: Uri,
    headers: WriteHeaders,
    body: RequestBody,
) -> Result<(StatusCode, Json<SiteStatus>), Error> {
    let (is_new, versions) = match headers.conditions.as_slice() {
        [Condition::NoneMatch(Tags::Any)] => (Some(true), None),
        [] => (None, None),
        conditions => (Some(false), expected_versions(conditions)?),
    };
    let body = body.json(admin.caller()).await?;
    let (is_created, site) = admin.put_site(&name(&uri), is_new, versions, body).await?;
    Ok((if is_created { StatusCode::CREATED } else { StatusCode::OK }, Json(site)))
}

pub(in crate::http) async fn remove(
    admin: Admin,
    _: Params<NoParams>,
    uri: Uri,
    headers: WriteHeaders,
) -> Result<Json<Erased>, Error> {
    admin.remove_site(&name(&uri), expected_versions(&headers.conditions)?).await?;
    Ok(Json(Erased { deleted: 1 }))
}

pub(in crate::http) async fn admissions(
    admin: Admin,
    _: Params<NoParams>,
) -> Result<Json<Admissions>, Error> {
    admin.admissions().await.map(Json)
}

pub(in crate::http) async fn admit(
    admin: Admin,
    _: Params<NoParams>,
    body: RequestBody,
) -> Result<Json<Admissions>, Error> {
    let AdmitBody { sites } = body.json(admin.caller()).await?;
    admin.admit_sites(sites).await.map(Json)
}

/// The versions in `If-Match`, or `None` if any will do.
fn expected_versions(conditions: &[Condition]) -> Result<Option<Vec<Uuid>>, Error> {
    match conditions {
        [] | [Condition::Match(Tags::Any)] => Ok(None),
        [Condition::Match(Tags::These(versions))] => Ok(Some(versions.clone())),
        _ => Err(Error::bad(
            "send either `If-Match` with `*` or the site's `version`, or `If-None-Match: *` to add \
             a site",
        )),
    }
}

/// A broken escape gives an empty name, which is rejected like any other invalid one.
fn name(uri: &Uri) -> Cow<'_, str> {
    unescape(uri.path().rsplit('/').next().unwrap_or_default(), false).unwrap_or_default()
}
