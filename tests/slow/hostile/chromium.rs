//! Cross-origin tests in headless Chromium, skipped if it is not installed.
//!
//! The test serves a page from a separate origin. The page tries to read from and write to a node,
//! then posts its results back to the test.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::support::guarded::Guarded;
use crate::support::{Site, command, ensure, eventually, skip};

/// Starting a browser on a busy machine takes a while.
const BROWSER_WAIT: Duration = Duration::from_secs(120);

/// Requests that reach the node: a read, a preflight, two forms, a beacon and one from a sandboxed
/// frame.
const TRIES: u64 = 6;

/// A page that tries each kind of request and reports the results by name.
const PAGE: &str = r#"<!doctype html><meta charset="utf-8"><title>page</title><body><script>
const node = "NODE", seen = {};
async function attempt(name, work) {
  try { seen[name] = await work(); } catch (error) { seen[name] = "failed"; }
}
const shown = async (answer) => {
  const got = await answer;
  return { status: got.status, etag: got.headers.get("etag"), text: await got.text() };
};
const txn = '{"success":[{"delete":{"key":"kept"}}]}';
function form(place, target) {
  const made = document.createElement("form");
  made.method = "POST"; made.enctype = "text/plain"; made.action = place; made.target = target;
  const field = document.createElement("input");
  field.name = '{"success":[{"put":{"key":"form';
  field.value = '","data":1}}]}';
  made.append(field); document.body.append(made); made.submit();
}
function frame(attributes) {
  const made = document.createElement("iframe");
  Object.assign(made, attributes);
  const loaded = new Promise((done) => { made.onload = () => done("loaded"); });
  document.body.append(made);
  return loaded;
}
(async () => {
  await attempt("read", () => shown(fetch(node + "/scan/?values=true")));
  await attempt("write", () => shown(fetch(node + "/kv/WRITTEN", {
    method: "PUT", headers: { "if-none-match": "*" }, body: "from a page" })));
  await attempt("blind", async () => (await fetch(node + "/txn", {
    method: "POST", mode: "no-cors", headers: { "content-type": "text/plain" }, body: txn })).type);
  await attempt("beacon", async () => navigator.sendBeacon(node + "/txn",
    new Blob([txn], { type: "text/plain" })));
  await attempt("form", async () => {
    const loaded = frame({ name: "target" });
    form(node + "/txn", "target");
    return loaded;
  });
  await attempt("null_origin", () => frame({ sandbox: "allow-scripts",
    srcdoc: `<script>fetch("${node}/txn", { method: "POST", mode: "no-cors",
      body: ${JSON.stringify(txn)} })<\/script>` }));
  await fetch("/report", { method: "POST", body: JSON.stringify(seen) });
})();
</script>"#;

/// Finds the Chromium executable, or reports the test as skipped.
fn chromium() -> Option<&'static str> {
    let names = ["chromium", "chromium-browser", "google-chrome"];
    let runs = |name: &&str| {
        let run = Command::new(name).arg("--version").stderr(Stdio::null()).output();
        run.is_ok_and(|run| run.status.success())
    };
    let found = names.into_iter().find(runs);
    if found.is_none() {
        skip("Chromium is not installed");
    }
    found
}

/// A browser that shows one page until it is dropped.
struct Browser {
    child: Child,
    _profile: TempDir,
}

/// Builds a browser command that resolves `*.example` to this machine.
fn browser(program: &str, profile: &TempDir) -> Command {
    let mut command = command::clean(program);
    let dir = PathBuf::from(profile.path());
    command.env("HOME", &dir).arg(format!("--user-data-dir={}", dir.display()));
    command.args([
        "--headless=new",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-dev-shm-usage",
        "--no-first-run",
        "--no-proxy-server",
        "--host-resolver-rules=MAP *.example 127.0.0.1",
    ]);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

impl Browser {
    fn show(program: &str, url: &str) -> Self {
        let profile = TempDir::new().expect("a directory");
        let mut command = browser(program, &profile);
        command.args(["--remote-debugging-port=0", url]);
        let child = command.spawn().expect("the browser starts");
        Self { child, _profile: profile }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Its child processes exit with it.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Serves one request, and returns the body if it was a report.
async fn serve_one(mut stream: TcpStream, page: &str) -> Option<Value> {
    let mut bytes = Vec::new();
    let (head, length) = loop {
        if stream.read_buf(&mut bytes).await.ok()? == 0 {
            return None;
        }
        let text = String::from_utf8_lossy(&bytes).into_owned();
        if let Some((head, _)) = text.split_once("\r\n\r\n") {
            let field = head.lines().find_map(|line| {
                let (name, value) = line.split_once(':')?;
                name.eq_ignore_ascii_case("content-length").then(|| value.trim().parse().ok())?
            });
            break (head.to_owned(), field.unwrap_or(0_usize));
        }
    };
    while bytes.len() < head.len() + 4 + length {
        if stream.read_buf(&mut bytes).await.ok()? == 0 {
            return None;
        }
    }
    let answer = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: {}\r\nConnection: close\r\n\
         \r\n{page}",
        page.len()
    );
    stream.write_all(answer.as_bytes()).await.ok()?;
    let body = bytes.get(head.len() + 4..)?;
    head.starts_with("POST /report ").then(|| serde_json::from_slice(body).ok())?
}

/// Serves `page` until it reports.
async fn report(listener: &TcpListener, page: &str) -> Value {
    let serving = async {
        loop {
            let (stream, _) = listener.accept().await.expect("a connection");
            // Browsers open speculative connections that they never use.
            let served = timeout(Duration::from_secs(2), serve_one(stream, page)).await;
            if let Ok(Some(report)) = served {
                return report;
            }
        }
    };
    timeout(BROWSER_WAIT, serving).await.expect("the page reports")
}

#[tokio::test]
async fn a_page_in_a_browser_does_nothing_unless_its_origin_is_named() {
    let Some(program) = chromium() else { return };
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a socket");
    let port = listener.local_addr().expect("an address").port();
    let friend = format!("http://app.example:{port}");
    let site = Site::alone().set("http.origins", vec![friend.clone()]);
    let node = site.node("n1", &[]).await;
    node.client.put("/kv/kept", "secret").await.expect(201);
    let page = |key: &str| PAGE.replace("NODE", node.url()).replace("WRITTEN", key);

    // Attack from both a foreign domain and another port on this machine.
    for (number, stranger) in [(1, "evil.example"), (2, "127.0.0.1")] {
        let shown = Browser::show(program, &format!("http://{stranger}:{port}/"));
        let seen = report(&listener, &page("evil")).await;
        // Some requests may still be in flight.
        eventually(BROWSER_WAIT, "all that the page tries is refused", async || {
            let refused = node.client.metric("kvs_http_requests_total", &[("status", "403")]).await;
            ensure(refused >= number * TRIES, || refused.to_string())
        })
        .await;
        drop(shown);
        for tried in ["read", "write"] {
            assert_eq!(seen[tried], "failed", "{stranger}: {seen}");
        }
        assert!(!seen.to_string().contains("secret"), "{seen}");
    }
    // DNS rebinding: the attacker's domain now resolves to the node.
    let profile = TempDir::new().expect("a directory");
    let url = format!("http://rebound.evil.example:{}/scan/?values=true", node.http.port());
    let dumped = dump(browser(program, &profile).args(["--dump-dom", &url])).await;
    assert!(dumped.contains("misdirected") && !dumped.contains("secret"), "{dumped}");

    assert_eq!(node.client.get("/kv/kept").await.expect(200).text(), "secret");
    let keys = node.client.cluster().await["keys"].clone();
    assert_eq!(keys, json!(1), "nothing was written, by no form and no beacon");

    // The same page works from an allowed origin.
    let shown = Browser::show(program, &format!("{friend}/"));
    let seen = report(&listener, &page("friendly")).await;
    drop(shown);
    assert_eq!(seen["read"]["status"], 200, "{seen}");
    assert!(seen["read"]["text"].as_str().is_some_and(|text| text.contains("kept")), "{seen}");
    assert_eq!(seen["write"]["status"], 201, "{seen}");
    assert!(seen["write"]["etag"].as_str().is_some_and(|tag| tag.starts_with('"')), "{seen}");
    assert_eq!(node.client.get("/kv/friendly").await.expect(200).text(), "from a page");
}

/// Returns the page as rendered by the browser.
async fn dump(command: &mut Command) -> String {
    command.stdout(Stdio::piped());
    let child = command.spawn().expect("the browser starts");
    let waited = tokio::task::spawn_blocking(move || child.wait_with_output());
    let output = timeout(BROWSER_WAIT, waited).await.expect("it ends").expect("it ran");
    String::from_utf8_lossy(&output.expect("its output").stdout).into_owned()
}

/// A page that watches a prefix and reports the keys it saw once the last one arrives.
const WATCHER: &str = r#"<!doctype html><meta charset="utf-8"><title>page</title><script>
const seen = [], source = new EventSource("NODE/watch/app");
source.addEventListener("put", (event) => {
  const { key } = JSON.parse(event.data);
  seen.push(key);
  if (key === "app/last") {
    source.close();
    fetch("/report", { method: "POST", body: JSON.stringify(seen) });
  }
});
</script>"#;

/// A proxied connection from the browser to a node.
struct Passage {
    browser: TcpStream,
    node: TcpStream,
}

impl Passage {
    async fn to(node: SocketAddr, between: &TcpListener) -> Self {
        loop {
            let (browser, _) = between.accept().await.expect("the browser comes");
            // Browsers open speculative connections that they never use.
            if let Ok(Ok(1..)) = timeout(Duration::from_secs(2), browser.peek(&mut [0])).await {
                let node = TcpStream::connect(node).await.expect("the node listens");
                return Self { browser, node };
            }
        }
    }

    /// Forwards traffic until the node sends `last`.
    async fn until(&mut self, last: &str) {
        let (mut asking, mut asked) = self.browser.split();
        let (mut telling, mut told) = self.node.split();
        let answers = async {
            let mut said = Vec::new();
            while !String::from_utf8_lossy(&said).contains(last) {
                let before = said.len();
                assert!(telling.read_buf(&mut said).await.expect("the node goes on") > 0);
                asked.write_all(&said[before..]).await.expect("the browser goes on");
            }
        };
        tokio::select! {
            biased;
            _ = tokio::io::copy(&mut asking, &mut told) => panic!("the browser left"),
            () = answers => {}
        }
    }
}

#[tokio::test]
async fn an_event_source_whose_connection_is_cut_goes_on_where_it_was() {
    let Some(program) = chromium() else { return };
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a socket");
    let page = format!("http://127.0.0.1:{}", listener.local_addr().expect("an address").port());
    let node = Site::alone().set("http.origins", vec![page.clone()]).node("n1", &[]).await;
    // The browser connects to the node through this listener.
    let between = TcpListener::bind("127.0.0.1:0").await.expect("a socket");
    let url = format!("http://{}", between.local_addr().expect("an address"));
    let shown = Browser::show(program, &page);
    let writes = async {
        for keys in [["app/1", "app/2"], ["app/3", "app/4"], ["app/5", "app/last"]] {
            let mut pass = Passage::to(node.http, &between).await;
            for (key, said) in keys.iter().zip(["retry:", keys[0]]) {
                pass.until(said).await;
                node.client.put(&format!("/kv/{key}"), "x").await.expect(201);
            }
        }
        let mut pass = Passage::to(node.http, &between).await;
        // Forward until the page closes the connection and reports.
        let _ = tokio::io::copy_bidirectional(&mut pass.browser, &mut pass.node).await;
        std::future::pending::<()>().await;
    };
    let page = WATCHER.replace("NODE", &url);
    let seen = tokio::select! {
        biased;
        seen = report(&listener, &page) => seen,
        () = writes => unreachable!("it waits for the report"),
    };
    drop(shown);
    assert_eq!(seen, json!(["app/1", "app/2", "app/3", "app/4", "app/5", "app/last"]));
}

/// A page that sends a bearer token and reports the response.
const BEARER: &str = r#"<!doctype html><meta charset="utf-8"><title>page</title><script>
(async () => {
  const ask = (method, body) => fetch("NODE/kv/app/a", {
    method, body, headers: { authorization: "Bearer TOKEN" } });
  const seen = {};
  const tries = [["write", "PUT", "x"], ["read", "GET"], ["delete", "DELETE"]];
  for (const [name, method, body] of tries) {
    try {
      const answer = await ask(method, body);
      seen[name] = [answer.status, await answer.text()];
    } catch (error) { seen[name] = "failed"; }
  }
  await fetch("/report", { method: "POST", body: JSON.stringify(seen) });
})();
</script>"#;

#[tokio::test]
async fn a_page_with_a_token_needs_a_named_origin_and_the_right_scope() {
    let Some(program) = chromium() else { return };
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a socket");
    let port = listener.local_addr().expect("an address").port();
    let friend = format!("http://app.example:{port}");
    let door = Guarded::at(Site::alone().set("http.origins", vec![friend.clone()])).await;
    let token = door.token(&["read:app", "write:app/a"], "1h");
    let page = BEARER.replace("NODE", door.node.url()).replace("TOKEN", &token);
    let shown = Browser::show(program, &format!("http://evil.example:{port}/"));
    let seen = report(&listener, &page).await;
    drop(shown);
    assert_eq!(seen, json!({ "write": "failed", "read": "failed", "delete": "failed" }));

    let shown = Browser::show(program, &friend);
    let seen = report(&listener, &page).await;
    drop(shown);
    assert_eq!((&seen["write"][0], &seen["read"]), (&json!(201), &json!([200, "x"])), "{seen}");
    assert_eq!(seen["delete"][0], 200, "{seen}");

    let reader = door.token(&["read:apple"], "1h");
    let shown = Browser::show(program, &friend);
    let seen = report(&listener, &page.replace(&token, &reader)).await;
    drop(shown);
    assert_eq!((&seen["write"][0], &seen["read"][0]), (&json!(403), &json!(403)), "{seen}");
}
