//! Rate limits.

use reqwest::Method;

use crate::support::guarded::Guarded;
use crate::support::{Answer, Node, SOON, Testbed, ensure, eventually};

/// More sequential requests than any machine can serve in a second.
const MANY: usize = 10_000;

/// Creates a testbed whose nodes trust this machine as a proxy.
fn testbed() -> Testbed {
    Testbed::alone().set("http.trusted_proxies", vec!["127.0.0.1"])
}

/// Sends a GET as if the proxy had forwarded it from `address`.
async fn from(node: &Node, address: &str, path: &str, headers: &[(&str, &str)]) -> Answer {
    let headers = [headers, &[("x-forwarded-for", address)]].concat();
    node.client.send(Method::GET, path, &headers, "").await
}

#[tokio::test]
async fn each_address_has_a_limit_and_health_has_none() {
    let node = testbed().set("limits.requests_per_second", 1).node("n1", &[]).await;
    let mut refused = None;
    for _ in 0..MANY {
        let answer = from(&node, "192.0.2.1", "/cluster", &[]).await;
        if answer.status != 200 {
            refused = Some(answer);
            break;
        }
    }
    let refused = refused.expect("a flood is refused").refused(429, "rate_limited");
    assert!(refused.text().contains("limits.requests_per_second"), "{}", refused.text());
    assert_eq!(refused.header("retry-after"), Some("1"));
    from(&node, "192.0.2.2", "/cluster", &[]).await.expect(200);
    for _ in 0..20 {
        from(&node, "192.0.2.1", "/health/ready", &[]).await.expect(200);
        // The proxy itself is exempt.
        node.client.get("/cluster").await.expect(200);
    }
    eventually(SOON, "the client may go on", async || {
        let status = from(&node, "192.0.2.1", "/cluster", &[]).await.status;
        ensure(status == 200, || status.to_string())
    })
    .await;
}

#[tokio::test]
async fn a_flood_of_invalid_tokens_is_throttled_without_affecting_others() {
    let guarded = Guarded::at(testbed()).await;
    let (known, new) = (guarded.token(&["read:"], "1h"), guarded.token(&["read:"], "1h"));
    let ask = async |token: &str| {
        let shown = format!("Bearer {token}");
        from(&guarded.node, "192.0.2.1", "/cluster", &[("authorization", &shown)]).await
    };
    ask(&known).await.expect(200);
    let wrong = format!("{}x", known.trim_end_matches(char::is_alphanumeric));
    let mut refused = None;
    for _ in 0..MANY {
        let answer = ask(&wrong).await;
        if answer.status != 401 {
            refused = Some(answer.refused(429, "rate_limited"));
            break;
        }
    }
    assert!(refused.expect("a flood is refused").text().contains("invalid tokens"));
    ask(&known).await.expect(200);
    eventually(SOON, "a new token gets through beside the flood", async || {
        ask(&wrong).await;
        let status = ask(&new).await.status;
        ensure(status == 200, || status.to_string())
    })
    .await;
}
