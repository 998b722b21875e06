//! A node that requires tokens, and the keys that sign them.

use bytes::Bytes;
use reqwest::Method;
use serde_json::Value;
use tempfile::TempDir;

use super::command::kvs;
use super::{Answer, Node, Testbed};

/// A node that accepts tokens from one signing key.
pub struct Guarded {
    pub node: Node,
    pub dir: TempDir,
    _testbed: Testbed,
}

impl Guarded {
    pub async fn new() -> Self {
        Self::at(Testbed::alone()).await
    }

    pub async fn at(testbed: Testbed) -> Self {
        let dir = tempfile::tempdir().unwrap();
        make_key(&dir, "ops");
        let testbed = testbed.set("auth.keys_dir", dir.path().display().to_string());
        Self { node: testbed.node("n1", &[]).await, dir, _testbed: testbed }
    }

    pub fn token(&self, scopes: &[&str], life: &str) -> String {
        token(&self.dir, "ops", scopes, life)
    }

    pub async fn ask(&self, token: &str, method: Method, path: &str, body: &Value) -> Answer {
        self.ask_with(token, method, path, &[], body.to_string()).await
    }

    pub async fn ask_with(
        &self,
        token: &str,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Answer {
        let shown = format!("Bearer {token}");
        let shown = [("authorization", shown.as_str())];
        let headers = [headers, if token.is_empty() { &[] } else { &shown[..] }].concat();
        self.node.client.send(method, path, &headers, body).await
    }
}

pub fn make_key(dir: &TempDir, name: &str) {
    let file = dir.path().join(format!("{name}.key"));
    kvs(["token", "key", "--file", file.to_str().unwrap()]).expect(0);
}

pub fn token(dir: &TempDir, key: &str, scopes: &[&str], life: &str) -> String {
    let file = dir.path().join(format!("{key}.key")).display().to_string();
    let mut arguments = vec!["token", "new", "--key", &file, "--expires", life];
    arguments.extend(scopes.iter().flat_map(|scope| ["--scope", scope]));
    kvs(arguments).expect(0).text().trim().to_owned()
}
