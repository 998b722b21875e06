//! Checks the metrics against the dashboard and alerts in `deploy/examples/grafana`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::support::command::finish;
use crate::support::{Testbed, skip};

/// Finds `promtool`, which CI installs in its tools directory.
fn promtool() -> Option<PathBuf> {
    let own = std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache/kvs/tools/bin"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = own.into_iter().chain(std::env::split_paths(&path)).map(|dir| dir.join("promtool"));
    let is_recent = |tool: &PathBuf| {
        let help = Command::new(tool).args(["check", "config", "--help"]).output();
        let help = help.map(|help| [help.stdout, help.stderr].concat()).unwrap_or_default();
        String::from_utf8_lossy(&help).contains("syntax-only")
    };
    let found = found.into_iter().find(is_recent);
    if found.is_none() {
        skip("checking the samples in deploy/examples/grafana needs promtool 2.33 or newer");
    }
    found
}

fn check(tool: &Path, what: &[&str], input: &[u8]) {
    let mut command = Command::new(tool);
    command.arg("check").args(what);
    let ended = finish(command, input);
    assert!(ended.code == 0 && ended.err.is_empty(), "{what:?}: {}{}", ended.text(), ended.err);
}

#[test]
#[ignore = "needs promtool"]
fn an_alert_fires_if_no_site_is_connected_for_longer_than_a_night() {
    let Some(tool) = promtool() else { return };
    let case = |sites: u8, connected: u8, after: &str, alerts: u8| {
        let series = |name, value| json!({ "series": name, "values": format!("{value}+0x400") });
        json!({
            "interval": "4m",
            "input_series": [
                series("kvs_sites{instance='a'}", sites),
                series("kvs_sites_connected{instance='a'}", 0),
                series("kvs_sites_connected{instance='b'}", connected),
            ],
            "promql_expr_test": [{
                "expr": "count(ALERTS{alertstate='firing'}) or vector(0)",
                "eval_time": after,
                "exp_samples": [{ "labels": "{}", "value": alerts }],
            }],
        })
    };
    let tests =
        [case(9, 0, "16h", 0), case(9, 0, "24h", 1), case(9, 1, "24h", 0), case(0, 0, "24h", 0)];
    let rules = fs::canonicalize("deploy/examples/grafana/alerts.yml").unwrap();
    let suite = json!({ "rule_files": [rules], "evaluation_interval": "1h", "tests": tests });
    let mut command = Command::new(tool);
    command.args(["test", "rules", "/dev/stdin"]);
    finish(command, suite.to_string().as_bytes()).expect(0);
}

#[test]
#[ignore = "needs promtool"]
fn an_alert_names_a_site_that_is_a_day_behind_on_every_member() {
    let Some(tool) = promtool() else { return };
    let series = [("a", "off", 30), ("b", "off", 30), ("a", "night", 14), ("b", "night", 30)];
    let series = series.map(|(member, site, hours)| {
        json!({
            "series": format!("kvs_site_behind_seconds{{instance='{member}',site='{site}'}}"),
            "values": format!("{}+60x30", hours * 3600),
        })
    });
    let test = json!({
        "interval": "1m",
        "input_series": series,
        "promql_expr_test": [{
            "expr": "count by (site) (ALERTS{alertname='KvsSiteBehind',alertstate='firing'})",
            "eval_time": "20m",
            "exp_samples": [{ "labels": "{site='off'}", "value": 1 }],
        }],
    });
    let rules = fs::canonicalize("deploy/examples/grafana/alerts.yml").unwrap();
    let mut command = Command::new(tool);
    command.args(["test", "rules", "/dev/stdin"]);
    finish(command, json!({ "rule_files": [rules], "tests": [test] }).to_string().as_bytes())
        .expect(0);
}

/// Extracts the metric names from `text`.
fn named(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
    let is_ours = |word: &&str| word.starts_with("kvs_") || word.starts_with("process_");
    words.filter(is_ours).map(str::to_owned).collect()
}

#[test]
#[ignore = "needs promtool"]
fn too_few_voters_raise_an_alert_if_there_could_be_three() {
    let Some(tool) = promtool() else { return };
    let cases = [(1, 3, 1), (2, 4, 1), (1, 2, 0), (3, 3, 0), (0, 3, 0)];
    let tests = cases.map(|(voters, members, alerts)| {
        serde_json::json!({
            "interval": "1m",
            "input_series": [
                {"series": "kvs_quorum_voters", "values": format!("{voters}+0x30")},
                {"series": "kvs_members{state='alive'}", "values": format!("{members}+0x30")},
            ],
            "promql_expr_test": [{
                "expr": "count(ALERTS{alertname='KvsTooFewVoters',alertstate='firing'}) or vector(0)",
                "eval_time": "20m",
                "exp_samples": [{"labels": "{}", "value": alerts}],
            }],
        })
    });
    let rules = fs::canonicalize("deploy/examples/grafana/alerts.yml").unwrap();
    let file = serde_json::json!({"rule_files": [rules], "tests": tests}).to_string();
    let mut command = Command::new(tool);
    command.args(["test", "rules", "/dev/stdin"]);
    finish(command, file.as_bytes()).expect(0);
}

#[tokio::test]
#[ignore = "needs promtool"]
async fn prometheus_and_the_dashboard_find_the_metrics_that_they_expect() {
    let cluster = Testbed::clustered().cluster(2).await;
    let client = &cluster.nodes[0].client;
    client.put("/kv/k", "x").await.expect(201);
    cluster.synced().await;
    let answer = client.get("/metrics").await.expect(200);
    assert!(answer.header("content-type").is_some_and(|t| t.starts_with("text/plain")));
    let text = answer.text();
    for line in ["kvs_ready 1.0", "kvs_build_info{version=", "process_open_fds "] {
        assert!(text.lines().any(|found| found.starts_with(line)), "{line} is missing: {text}");
    }
    let described = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let mut known: BTreeSet<String> = described.map(str::to_owned).collect();
    known.extend(text.lines().filter_map(|line| line.split(['{', ' ']).next().map(str::to_owned)));
    // Metrics without samples are not exported, so also accept the documented ones.
    known.extend(named(&fs::read_to_string("deploy/docs/MONITORING.md").unwrap()));

    let alerts = fs::read_to_string("deploy/examples/grafana/alerts.yml").unwrap();
    let dashboard = fs::read_to_string("deploy/examples/grafana/dashboard.json").unwrap();
    let dashboard: Value = serde_json::from_str(&dashboard).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.filter_map(|panel| panel["targets"].as_array()).flatten();
    let asked: Vec<&str> = targets.map(|target| target["expr"].as_str().unwrap()).collect();
    assert!(asked.len() > 20, "the dashboard has lost its panels");
    for name in asked.iter().chain([&&*alerts]).flat_map(|text| named(text)) {
        assert!(known.contains(&name), "{name} is no metric of a node");
    }

    let Some(tool) = promtool() else { return };
    check(&tool, &["metrics"], text.as_bytes());
    check(&tool, &["rules", "deploy/examples/grafana/alerts.yml"], b"");
    // Only check the syntax, since the referenced files do not exist here.
    check(&tool, &["config", "--syntax-only", "deploy/examples/grafana/prometheus.yml"], b"");
    // Wrap the queries in recording rules so that promtool parses them.
    let rule = |(at, expr): (usize, &&str)| {
        let expr = expr.replace("$__rate_interval", "5m").replace("$instance", ".*");
        format!("  - {{ record: \"panel:{at}\", expr: {} }}\n", Value::from(expr))
    };
    let rules: String = asked.iter().enumerate().map(rule).collect();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("panels.yml");
    fs::write(&file, format!("groups:\n- name: panels\n  rules:\n{rules}")).unwrap();
    check(&tool, &["rules", file.to_str().unwrap()], b"");
}
