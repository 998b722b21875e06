//! Explains why an operation on a site has failed.

use crate::ops::Error;
use kvs_client::api::code::Code;
use kvs_cluster::site::SiteError;

pub(in crate::ops) fn explain(error: SiteError, name: &str) -> Error {
    match error {
        SiteError::NotFound => Error::new(
            Code::SiteNotFound,
            format!("no such site: {name}; `kvs site list` shows the sites"),
        ),
        SiteError::Exists => {
            let detail = format!(
                "site {name} already exists; change it with `kvs site set`, or replace its join \
                 string with `kvs site rekey`"
            );
            Error::new(Code::SiteExists, detail)
        }
        SiteError::Invalid(why) => Error::bad(why),
        SiteError::Write(error) => error.into(),
    }
}
