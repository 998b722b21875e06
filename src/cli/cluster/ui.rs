//! The `ui` command, which opens a node's page in the browser.

use std::process::{Command, Stdio};

use serde_json::json;

use crate::client::Client;
use crate::error::Result;
use crate::notice;
use crate::output::Output;

pub(crate) async fn ui(client: &Client, out: &mut Output<'_>) -> Result {
    // This also moves on to a node that responds.
    client.get_from_this_node("/health/live").await?;
    let url = format!("{}/ui/", client.url());
    out.json_or_text(json!({ "url": url }).to_string(), &url)?;
    out.flush()?;
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    // Without a display, xdg-open would start a text browser, which cannot show the page.
    let has_display = variable("DISPLAY").or_else(|| variable("WAYLAND_DISPLAY")).is_some();
    let browser = match variable("BROWSER") {
        None if has_display => Some("xdg-open".into()),
        chosen => chosen,
    };
    let start = |program| {
        let mut command = Command::new(program);
        command.arg(&url).env_remove("KVS_TOKEN");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()
    };
    if browser.and_then(start).is_none() {
        notice("cannot start a browser here; open this address in one, or set BROWSER");
    }
    Ok(())
}
