//! Parses query strings, rejecting duplicate and unknown parameters.
//!
//! Each operation declares its parameters as [`Param`] constants. [`Query`] only reads declared
//! parameters, so a handler cannot accept one that is missing from the API documentation.

use std::borrow::Cow;

use schemars::{Schema, SchemaGenerator, json_schema};

use super::path::unescape;
use super::unknown::unknown_field;
use crate::api::schema::{SchemaOf, schema_of};
use crate::http::answer::envelope::ContentForm;
use crate::http::answer::error::Error;
use crate::model::KeyError;

pub(crate) const LIMIT_MAX: usize = 1000;

pub(crate) const LIMIT: Param<usize> = Param {
    name: "limit",
    doc: "Maximum number of items to return.",
    schema: |_| json_schema!({ "type": "integer", "minimum": 1, "maximum": LIMIT_MAX }),
    read: limit,
};

pub(crate) const EXACT: Param<ContentForm> = Param {
    name: "exact",
    doc: "If `true`, returns a value as `data_base64` unless `data` or `text` can be sent back \
          unchanged. Also applies to error responses.",
    schema: schema_of::<bool>,
    read: |text| Ok(if flag("exact", text)? { ContentForm::Exact } else { ContentForm::Readable }),
};

/// The definition of a query parameter that parses to a `T`.
pub(crate) struct Param<T> {
    pub(crate) name: &'static str,
    /// The description for the API documentation.
    pub(crate) doc: &'static str,
    pub(crate) schema: SchemaOf,
    /// Parses the percent-decoded value.
    pub(crate) read: fn(&str) -> Result<T, Error>,
}

/// A type-erased [`Param`].
pub(crate) trait Parameter: Sync {
    fn name(&self) -> &'static str;
    fn doc(&self) -> &'static str;
    fn schema(&self, document: &mut SchemaGenerator) -> Schema;
}

impl<T> Parameter for Param<T> {
    fn name(&self) -> &'static str {
        self.name
    }

    fn doc(&self) -> &'static str {
        self.doc
    }

    fn schema(&self, document: &mut SchemaGenerator) -> Schema {
        (self.schema)(document)
    }
}

/// The parameters that an operation declares.
pub(crate) type Parameters = &'static [&'static dyn Parameter];

/// A parsed query string. Call [`Self::take`] for each parameter, then [`Self::finish`].
pub(crate) struct Query<'a> {
    declared: Parameters,
    given: Vec<(Cow<'a, str>, Cow<'a, str>)>,
}

impl<'a> Query<'a> {
    /// Treats `name=` as absent, so that a loop can start with an empty cursor.
    ///
    /// Fails with `bad_request` on an invalid escape or a duplicate parameter.
    pub(crate) fn parse(declared: Parameters, query: Option<&'a str>) -> Result<Self, Error> {
        let mut given: Vec<(Cow<'a, str>, Cow<'a, str>)> = Vec::new();
        for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let (name, value) = (decode(name)?, decode(value)?);
            let is_empty = value.is_empty() && pair.ends_with('=');
            if is_empty && declared.iter().any(|param| param.name() == name) {
                continue;
            }
            if given.iter().any(|(other, _)| *other == name) {
                return Err(Error::bad(format!("the query has `{name}` twice")));
            }
            given.push((name, value));
        }
        Ok(Self { declared, given })
    }

    /// Removes and parses a parameter. Reading an undeclared one is an `internal` error.
    pub(crate) fn take<T>(&mut self, param: &Param<T>) -> Result<Option<T>, Error> {
        if !self.declared.iter().any(|known| known.name() == param.name) {
            let bug = format!("the operation does not declare the parameter `{}`", param.name);
            return Err(Error::internal(bug));
        }
        let Some(at) = self.given.iter().position(|(name, _)| name == param.name) else {
            return Ok(None);
        };
        let (_, text) = self.given.swap_remove(at);
        (param.read)(&text).map(Some)
    }

    /// Fails with `unknown_field` if any parameter was not taken.
    pub(crate) fn finish(self) -> Result<(), Error> {
        match self.given.first() {
            Some((name, _)) => {
                Err(unknown_field(name, self.declared.iter().map(|param| param.name())))
            }
            None => Ok(()),
        }
    }
}

/// Parses the boolean parameter `name`.
pub(crate) fn flag(name: &str, text: &str) -> Result<bool, Error> {
    text.parse().map_err(|_| Error::bad(format!("`{name}` must be true or false")))
}

fn limit(text: &str) -> Result<usize, Error> {
    let digits = text.bytes().all(|b| b.is_ascii_digit());
    text.parse()
        .ok()
        .filter(|limit| digits && (1..=LIMIT_MAX).contains(limit))
        .ok_or_else(|| Error::bad(format!("`limit` must be a whole number from 1 to {LIMIT_MAX}")))
}

fn decode(raw: &str) -> Result<Cow<'_, str>, Error> {
    unescape(raw, true).map_err(|e| {
        Error::bad(match e {
            KeyError::BadEscape => {
                "the query has a bad percent escape; write a literal `%` as `%25`"
            }
            _ => "the query is not UTF-8; correct its percent escapes",
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Param<String> = text("a");
    const B: Param<String> = text("b");
    const C: Param<String> = text("c");

    const fn text(name: &'static str) -> Param<String> {
        Param { name, doc: "", schema: |_| json_schema!({}), read: |text| Ok(text.to_owned()) }
    }

    #[test]
    fn parameters_are_decoded_and_taken_once() {
        let mut query = Query::parse(&[&A, &B, &C], Some("a=1+2%2B&b&&c=x=y")).unwrap();
        assert_eq!(query.take(&A).unwrap().as_deref(), Some("1 2+"));
        assert_eq!(query.take(&A).unwrap(), None);
        assert_eq!(query.take(&B).unwrap().as_deref(), Some(""));
        assert_eq!(query.take(&C).unwrap().as_deref(), Some("x=y"));
        assert!(query.finish().is_ok());
    }

    #[test]
    fn unknown_repeated_and_broken_parameters_are_refused() {
        let none = |query| Query::parse(&[], query)?.finish();
        assert!(none(None).is_ok() && none(Some("")).is_ok());
        let unknown = none(Some("ttl=1"));
        assert!(matches!(unknown, Err(Error::UnknownField { name, .. }) if name == "ttl"));
        for bad in ["a=1&a=2", "a=1&%61=2", "a=%", "%f=1", "a=%ff"] {
            assert!(matches!(none(Some(bad)), Err(Error::BadRequest(_))), "{bad}");
        }
    }

    #[test]
    fn a_parameter_that_the_operation_does_not_declare_cannot_be_read() {
        for given in ["b=1", ""] {
            let mut query = Query::parse(&[&A], Some(given)).unwrap();
            let Err(error) = query.take(&B) else { panic!("`b` was read") };
            assert_eq!(error.code().info().name, "internal");
        }
    }
}
