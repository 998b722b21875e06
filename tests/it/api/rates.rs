//! The rate limit on a real node. The server's unit tests check its numbers, with a frozen clock.

use reqwest::Method;

use crate::support::{SOON, Testbed, ensure, eventually};

#[tokio::test]
async fn each_address_has_a_limit_and_health_has_none() {
    let testbed = Testbed::alone().set("http.trusted_proxies", vec!["127.0.0.1"]);
    let node = testbed.set("limits.requests_per_second", 1).node("n1", &[]).await;
    let from = async |address: &str, path: &str| {
        node.client.send(Method::GET, path, &[("x-forwarded-for", address)], "").await
    };
    let repeat_until = async |status: u16, path: &str| {
        eventually(SOON, &format!("{path} gets {status}"), async || {
            let answer = from("192.0.2.1", path).await;
            ensure(answer.status == status, || answer.text()).map(|()| answer)
        })
        .await
    };
    let refused = repeat_until(429, "/cluster").await.refused(429, "rate_limited");
    assert!(refused.text().contains("limits.requests_per_second"), "{}", refused.text());
    assert_eq!(refused.header("retry-after"), Some("1"));
    assert_eq!(repeat_until(429, "/v1/kv/a").await.header("retry-after"), Some("1"));
    from("192.0.2.2", "/cluster").await.expect(200);
    for _ in 0..20 {
        from("192.0.2.1", "/health/ready").await.expect(200);
        // The proxy itself is exempt.
        node.client.get("/cluster").await.expect(200);
    }
    repeat_until(200, "/cluster").await;
}
