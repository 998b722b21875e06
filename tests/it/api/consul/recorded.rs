//! Replays a conversation with a real Consul. The recording explains its own format.

use serde_json::{Value, json};

use super::pair;
use crate::support::client::text;
use crate::support::{Answer, Client, Testbed};

const RECORDING: &str = include_str!("../../../e2e/consul/recorded.txt");

/// The part of a response that is recorded.
#[derive(Debug, PartialEq)]
struct Summary {
    status: u16,
    has_index: bool,
    /// JSON, or else the text.
    body: Result<Value, String>,
}

impl Summary {
    fn new(status: u16, has_index: bool, body: &str) -> Self {
        let body = serde_json::from_str(body).map_err(|_| body.trim().to_owned());
        Self { status, has_index, body }
    }

    fn parse(line: &str) -> Self {
        let (status, rest) = line.split_at(3);
        let body = rest.strip_prefix(" +index");
        Self::new(status.parse().unwrap(), body.is_some(), body.unwrap_or(rest))
    }
}

/// Returns each request with the response that kvs must give.
fn exchanges() -> Vec<(&'static str, &'static str)> {
    let mut exchanges = Vec::new();
    for line in RECORDING.lines() {
        if line.starts_with(char::is_alphabetic) {
            exchanges.push((line, ""));
        } else if let Some(("  consul" | "  kvs", response)) = line.split_once(": ") {
            exchanges.last_mut().unwrap().1 = response;
        }
    }
    exchanges
}

struct Conversation {
    client: Client,
    /// The placeholder and the id of each session.
    sessions: Vec<(String, String)>,
    /// The index of the previous response.
    index: String,
}

impl Conversation {
    async fn send(&mut self, request: &str) -> Summary {
        let request = self.fill_in(request).await;
        let (method, rest) = request.split_once(' ').unwrap();
        let (path, body) = rest.split_once(' ').unwrap_or((rest, ""));
        let answer = self.client.send(method.parse().unwrap(), path, &[], body.to_owned()).await;
        if path.ends_with("/create") && answer.status == 200 {
            let placeholder = format!("<{}>", self.sessions.len() + 1);
            self.sessions.push((placeholder, text(&answer.json()["ID"])));
        }
        self.index = answer.header("x-consul-index").unwrap_or_default().into();
        let has_index = !self.index.is_empty();
        if has_index {
            assert_ne!(self.index, "0", "{request}");
            assert_eq!(answer.header("x-consul-knownleader"), Some("true"), "{request}");
            assert_eq!(answer.header("x-consul-lastcontact"), Some("0"), "{request}");
        }
        Summary::new(answer.status, has_index, &self.comparable_body(&answer))
    }

    async fn fill_in(&self, request: &str) -> String {
        let mut filled = request.replace("{#}", &self.index);
        for (key, _) in request.split('{').filter_map(|rest| rest.split_once('}')) {
            // Other braces belong to JSON.
            if key.starts_with(char::is_alphabetic) {
                let index = pair(&self.client, key).await["ModifyIndex"].to_string();
                filled = filled.replace(&format!("{{{key}}}"), &index);
            }
        }
        for (placeholder, id) in &self.sessions {
            filled = filled.replace(placeholder, id);
        }
        filled
    }

    fn comparable_body(&self, answer: &Answer) -> String {
        let mut body = match (answer.header("content-type"), answer.status) {
            (Some("application/json"), _) => comparable(answer.json()).to_string(),
            (_, 200) => answer.text(),
            (_, 404 | 500) => {
                answer.text().chars().take_while(|c| !":;,'\"".contains(*c)).collect()
            }
            _ => String::new(),
        };
        for lead in ["127.0.0.1:", "modify index "] {
            if let Some((before, after)) = body.split_once(lead) {
                body = format!("{before}{lead}N{}", after.trim_start_matches(char::is_numeric));
            }
        }
        for (placeholder, id) in &self.sessions {
            body = body.replace(id, placeholder);
        }
        body
    }
}

/// Leaves out what differs from one server to the next, as `compare.py` does when it records.
fn comparable(value: Value) -> Value {
    if let Some(config) = value.get("Config") {
        return json!([config["NodeName"], config["Datacenter"], value["Member"]["Addr"]]);
    }
    let is_strong = value["Key"].as_str().is_some_and(|key| key.starts_with("strong/"));
    match value {
        Value::Array(items) => items.into_iter().map(comparable).collect(),
        Value::Object(mut fields) => {
            let created = fields.remove("CreateIndex").and_then(|index| index.as_u64());
            let modified = fields.remove("ModifyIndex").and_then(|index| index.as_u64());
            if is_strong {
                let when = if created.unwrap() < modified.unwrap() { "earlier" } else { "now" };
                fields.insert("CreateIndex".into(), when.into());
            }
            fields.into_iter().map(|(name, field)| (name, comparable(field))).collect()
        }
        other => other,
    }
}

#[tokio::test]
async fn responses_match_those_of_consul() {
    let node = Testbed::alone().node("n1", &[]).await;
    let mut conversation =
        Conversation { client: node.client.clone(), sessions: Vec::new(), index: String::new() };
    let exchanges = exchanges();
    assert!(exchanges.len() > 100, "the recording was not understood");
    for (request, response) in exchanges {
        assert_eq!(conversation.send(request).await, Summary::parse(response), "{request}");
    }
}
