//! Reads Server-Sent Events, as a browser does (HTML standard, section 9.2).

use std::net::SocketAddr;

use reqwest::Response;
use serde_json::Value;
use tokio::time::timeout;

use super::client::plain_client;
use super::wait::SOON;

/// An open watch. Dropping it closes the connection.
pub struct Events {
    response: Response,
    text: String,
    /// The position to resume from: the latest `id`, with or without an event.
    pub last_id: String,
}

#[derive(Clone, Debug)]
pub struct Event {
    pub name: String,
    pub data: Value,
}

impl Events {
    /// Opens a path such as `/watch/app`, optionally resuming after `last_id`, and consumes the
    /// initial empty block.
    pub async fn open(node: SocketAddr, path: &str, last_id: Option<&str>) -> Self {
        let mut request = plain_client().get(format!("http://{node}{path}"));
        if let Some(id) = last_id {
            request = request.header("last-event-id", id);
        }
        let response = request.send().await.expect("an answer");
        assert_eq!(response.status(), 200, "{path}");
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        let mut events = Self { response, text: String::new(), last_id: String::new() };
        assert!(events.block().await.expect("a first block").is_none(), "it is no event");
        assert!(!events.last_id.is_empty(), "it has an id");
        events
    }

    /// The next event; `None` when the stream has ended.
    pub async fn next(&mut self) -> Option<Event> {
        // The deadline is for all blocks together, since heartbeats never stop.
        let event = async {
            loop {
                if let Some(event) = self.block().await? {
                    return Some(event);
                }
            }
        };
        timeout(SOON, event).await.expect("an event")
    }

    /// The next event as `name key`, such as `put app/a`.
    pub async fn told(&mut self) -> String {
        let event = self.next().await.expect("the stream goes on");
        format!("{} {}", event.name, event.data["key"].as_str().unwrap_or("-"))
    }

    /// Reads a block, which may or may not contain an event. Returns `None` at the end of the
    /// stream.
    async fn block(&mut self) -> Option<Option<Event>> {
        let end = loop {
            if let Some(end) = self.text.find("\n\n") {
                break end;
            }
            let chunk = self.response.chunk().await.ok()??;
            self.text.push_str(std::str::from_utf8(&chunk).expect("UTF-8, whole events at a time"));
        };
        let block: String = self.text.drain(..end + 2).collect();
        let (mut name, mut data) = (None, None);
        for line in block.trim_end().lines() {
            match line.split_once(": ").expect("a field") {
                ("id", id) => id.clone_into(&mut self.last_id),
                ("event", text) => name = Some(text.to_owned()),
                ("data", text) => data = Some(serde_json::from_str(text).expect("JSON")),
                ("retry", text) => assert!(text.parse::<u32>().is_ok(), "{text}"),
                _ => panic!("an unknown field: {line}"),
            }
        }
        assert_eq!(name.is_some(), data.is_some(), "{block:?}");
        Some(name.zip(data).map(|(name, data)| Event { name, data }))
    }
}
