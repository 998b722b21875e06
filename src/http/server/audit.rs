//! Supplies the audit log with the author of each write and with denied requests.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::header::AUTHORIZATION;
use axum::response::Response;

use super::counts::{method_name, template};
use crate::http::access::address::ClientAddress;
use crate::http::access::{Claims, Grant};
use crate::http::answer::error::Error;
use crate::http::resources;
use crate::http::state::App;
use crate::store::Store;
use crate::store::audit::{Author, RejectedAccess};

/// Longer paths are truncated in the log.
const PATH_CHARS_MAX: usize = 256;

impl App {
    /// Returns a store handle whose writes are attributed to the sender of `request`.
    pub(crate) fn store_for(&self, request: &Request) -> Store {
        let store = &self.state.store;
        if !store.is_audited() {
            return store.clone();
        }
        let author = Author::of(request);
        store.by(Arc::new(author.with(Grant::of(request.extensions()).claims())))
    }

    /// Returns a callback that writes `request` to the audit log if the response denies access, or
    /// `None` if auditing is off.
    pub(crate) fn audit_denial<'a, B>(
        &'a self,
        request: &Request<B>,
    ) -> Option<impl FnOnce(&Response) + use<'a, B>> {
        if !self.state.store.is_audited() {
            return None;
        }
        let author = Author::of(request);
        let authorization = request.headers().get(AUTHORIZATION).cloned();
        let path = request.uri().path().chars().take(PATH_CHARS_MAX).collect();
        Some(move |response: &Response| {
            let denial = Error::behind(response).filter(|error| error.code().is_denial());
            let Some(error) = denial else { return };
            self.state.store.note_rejection(author.address, || {
                let claims = authorization.and_then(|value| self.access.claims(&value));
                let (code, missing_scope) = (error.code().info().name, error.missing_scope());
                let (status, author) = (response.status().as_u16(), author.with(claims.as_ref()));
                RejectedAccess { status, code, missing_scope, author, path }
            });
        })
    }
}

impl Author {
    fn of<B>(request: &axum::http::Request<B>) -> Self {
        let address = ClientAddress::of(request.extensions()).map(|client| client.0);
        let method = Some(method_name(request.method()));
        let route = Some(template(resources::find(request.uri().path())));
        Self { address, method, route, ..Self::default() }
    }

    fn with(self, claims: Option<&Claims>) -> Self {
        let (sub, jti) = claims.map(|claims| (claims.sub.clone(), claims.jti.clone())).unzip();
        Self { sub, jti, ..self }
    }
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse as _;
    use serde_json::{Value, json};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::http::answer::error::Error;
    use crate::http::tests::rig;
    use crate::store::memory::Memory;

    #[tokio::test(flavor = "multi_thread")]
    async fn denied_requests_are_logged_with_a_reason() {
        let app = rig::app(Arc::new(Memory::default()), |config| config.audit.enabled = true);
        for error in [
            Error::Misdirected("rebound.example".to_owned()),
            Error::MissingToken,
            Error::LacksScope("read:a".to_owned()),
            Error::OnlySwaps("write:b".to_owned()).at("success[0]"),
            Error::bad("no access was refused"),
        ] {
            let audit = app.audit_denial(&rig::request("GET", "/kv/a", "")).unwrap();
            audit(&error.into_response());
        }
        let (dir, stopped) = (tempfile::tempdir().unwrap(), CancellationToken::new());
        stopped.cancel();
        app.state.store.clone().keep_audited(dir.path().to_owned(), stopped).await;
        let file = dir.path().join("refusals-000000000001.ndjson");
        let text = std::fs::read_to_string(file).unwrap();
        let said = text.lines().map(|line| {
            let line: Value = serde_json::from_str(line).unwrap();
            json!([line["status"], line["code"], line["missing_scope"]])
        });
        let expected = json!([
            [421, "misdirected", null],
            [401, "unauthenticated", null],
            [403, "forbidden", "read:a"],
            [403, "forbidden", "write:b"],
        ]);
        assert_eq!(said.collect::<Value>(), expected);
    }
}
