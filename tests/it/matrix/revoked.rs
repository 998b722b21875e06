//! The matrix in time: the token becomes invalid while a request sends its body, waits or streams.
//!
//! Expiry depends on a clock, so the server's unit tests cover that.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::Stdio;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::forms::{ALL, NODE_FORMS, WAITING_FORMS};
use super::rig::{Entrance, Rig};
use super::{Caller, Cell, Scopes, ZONES, is_refusal};
use crate::support::command::{binary, clean, on};
use crate::support::guarded::{make_key, token};
use crate::support::{Node, SOON, ensure, eventually, raw};

const CALLERS: [Caller; 2] =
    [Caller(Entrance::Voter, Scopes::Admin), Caller(Entrance::Site, Scopes::Admin)];
/// More than the sockets between a node and a paused client can hold.
const STREAM_MIB: usize = 40;

#[derive(Clone, Copy, Debug)]
enum Invalidation {
    Revocation,
    KeyRemoval,
}

/// An administrator's token with a signing key of its own.
struct Stolen<'a> {
    rig: &'a Rig,
    node: &'a Node,
    key: String,
    token: String,
}

impl<'a> Stolen<'a> {
    async fn new(rig: &'a Rig, caller: Caller) -> Self {
        let key = rand::random::<u64>().to_string();
        make_key(&rig.keys, &key);
        let token = token(&rig.keys, &key, &["admin"], "1h");
        let stolen = Self { rig, node: &rig.node(caller).0, key, token };
        stolen.gets(200).await;
        stolen
    }

    async fn gets(&self, status: u16) {
        let client = self.node.new_client().with_token(&self.token);
        eventually(SOON, &format!("a new request gets {status}"), async || {
            let answer = client.get("/cluster/mode").await;
            ensure(answer.status == status, || answer.text())
        })
        .await;
    }

    async fn invalidate(&self, how: Invalidation) {
        match how {
            Invalidation::Revocation => {
                let admin = token(&self.rig.keys, "ops", &["admin"], "1h");
                let member = &self.rig.node(CALLERS[0]).0;
                on(member, &["--token", &admin, "token", "revoke", &self.token]).expect(0);
            }
            Invalidation::KeyRemoval => {
                let public = self.rig.keys.path().join(format!("{}.pub.pem", self.key));
                std::fs::remove_file(public).unwrap();
            }
        }
        self.gets(401).await;
    }

    /// Sends the head of a request. If it has a body, this returns once the node asks for that.
    async fn begin(&self, request: &str, body: &str) -> TcpStream {
        let mut parts = request.split(" | ");
        let (method, path) = parts.next().unwrap().split_once(' ').unwrap();
        let authorization = format!("authorization: Bearer {}", self.token);
        let mut headers: Vec<_> = parts.chain([authorization.as_str()]).collect();
        if !body.is_empty() {
            headers.extend(["transfer-encoding: chunked", "expect: 100-continue"]);
        }
        let mut stream = TcpStream::connect(self.node.http).await.unwrap();
        stream.write_all(raw::head(method, path, &headers).as_bytes()).await.unwrap();
        if !body.is_empty() {
            let mut line = [0; 25];
            stream.read_exact(&mut line).await.unwrap();
            assert_eq!(
                String::from_utf8_lossy(&line),
                "HTTP/1.1 100 Continue\r\n\r\n",
                "{request}"
            );
            stream.write_all(format!("{:x}\r\n{body}\r\n", body.len()).as_bytes()).await.unwrap();
        }
        stream
    }
}

async fn end_body(stream: &mut TcpStream) {
    // The node may have responded and closed the connection already.
    let _ = stream.write_all(b"0\r\n\r\n").await;
}

async fn round(rig: &Rig, caller: Caller, how: Invalidation) {
    let before = rig.reset().await;
    let session = rig.sender(caller).await.session;
    let stolen = Stolen::new(rig, caller).await;
    let works = |cell: &Cell| cell.zone.on_sites == ALL && cell.form.1 & cell.zone.kind != 0;
    let fill = |cell: Cell| {
        [cell.form.3, cell.form.4].map(|it| cell.fill(it, &before).replace("$SESSION", &session))
    };

    let of_node = NODE_FORMS.iter().map(|form| [form.1, form.2].map(str::to_owned));
    let mut sending = Vec::new();
    for [request, body] in Cell::all().filter(works).map(fill).chain(of_node) {
        if !body.is_empty() {
            sending.push((stolen.begin(&request, &body).await, request));
        }
    }
    let cells = |zone| WAITING_FORMS.iter().map(move |form| Cell { zone, number: 0, form });
    let mut waiting = Vec::new();
    for [request, body] in ZONES.iter().flat_map(cells).filter(works).map(fill) {
        let mut stream = stolen.begin(&request, &body).await;
        if !body.is_empty() {
            end_body(&mut stream).await;
        }
        waiting.push((stream, request));
    }
    eventually(SOON, "all of them wait", async || {
        let mut found = 0;
        for caller in CALLERS {
            found += rig.node(caller).1.metric("kvs_http_waiting", &[]).await;
        }
        ensure(found == waiting.len() as u64, || format!("{found} of {}", waiting.len()))
    })
    .await;

    stolen.invalidate(how).await;
    for (stream, _) in &mut sending {
        end_body(stream).await;
    }
    let mut faults = Vec::new();
    for (mut stream, request) in sending.into_iter().chain(waiting) {
        let answer = raw::read_one(&mut stream).await;
        if !is_refusal(&answer) {
            faults.push(format!("{request}: {} {:.100}", answer.status, answer.text()));
        }
    }
    assert!(faults.is_empty(), "{caller:?} has {} faults after {how:?}: {faults:#?}", faults.len());
    rig.settled().await;
    for (name, is_site, after) in rig.views().await {
        assert!(is_site || after == before, "{caller:?} has changed a key on {name}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn no_request_outlives_its_token() {
    let rig = Rig::start(&CALLERS).await;
    for caller in CALLERS {
        for how in [Invalidation::Revocation, Invalidation::KeyRemoval] {
            round(&rig, caller, how).await;
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_paused_stream_delivers_nothing_newer_than_its_token() {
    let rig = Rig::start(&CALLERS).await;
    for number in 0..STREAM_MIB {
        rig.voter().put(&format!("/kv/rw/{number}"), vec![0; 1 << 20]).await.expect(201);
    }
    for (caller, how) in
        CALLERS.into_iter().zip([Invalidation::KeyRemoval, Invalidation::Revocation])
    {
        let (node, admin) = rig.node(caller);
        admin.sync().await;
        let stolen = Stolen::new(&rig, caller).await;
        let mut watch = stolen.begin("GET /watch/rw?mirror=true", "").await;
        watch.read_u8().await.unwrap();
        let mut export = clean(binary());
        export.args(["--url", node.url(), "--token", &stolen.token, "export", "rw"]);
        let mut export = export.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(export.stdout.take().unwrap());
        output.fill_buf().unwrap();

        stolen.invalidate(how).await;
        let newer = format!("rw/newer-than-{how:?}");
        admin.put(&format!("/kv/{newer}"), "1").await.expect(201);
        let watched = String::from_utf8(raw::read_all(&mut watch).await).unwrap();
        assert!(!watched.contains(&newer), "{caller:?} has watched it");
        let mut exported = String::new();
        output.read_to_string(&mut exported).unwrap();
        assert!(!exported.contains(&newer), "{caller:?} has exported it");
        let ended = export.wait_with_output().unwrap();
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(said.contains("the export is incomplete") && said.contains("the token"), "{said}");
        assert_eq!(ended.status.code(), Some(3));
    }
}
