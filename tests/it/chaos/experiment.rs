//! The suite's faults, clients and judges, with a report for people. `tests/chaos.sh` runs it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::clients::{Crowd, Event, Sample};
use super::rig::{NODES, Rig, VOTERS};
use super::schedule::{self, Fault, HOLD, Hit};
use super::strong::{self, StrongCrowd};
use super::{audit, judge, plot, run_here};
use crate::support::client::text;
use crate::support::history::Call;

/// A cut lasts for longer than `quorum.timeout`, so that strong requests in a minority fail.
const FAULT_LENGTH: Duration = Duration::from_secs(6);
/// How much longer a busy machine may take to make enough writes for a verdict.
const OVERTIME: Duration = Duration::from_secs(300);

/// The faults by the names in `tests/chaos.sh --help`. The first [`USUAL`] are the default.
const FAULTS: [(&str, Fault); 14] = [
    ("halves", Fault::Halves),
    ("isolate", Fault::Isolation),
    ("one-way", Fault::OneWay),
    ("loss", Fault::Lossy),
    ("kill", Fault::Kill),
    ("kill-most", Fault::KillMost),
    ("pause", Fault::Pause),
    ("wipe", Fault::EmptyDisk),
    ("slow", Fault::Slow),
    ("rolling", Fault::Rolling),
    ("kill-alone", Fault::KillAlone),
    ("outage", Fault::Absence),
    ("rollback", Fault::SetBack),
    ("clock", Fault::Clock),
];
const USUAL: usize = 8;

fn option(name: &str) -> Option<String> {
    std::env::var(format!("KVS_CHAOS_{name}")).ok().filter(|value| !value.is_empty())
}

fn chosen_faults() -> Vec<(&'static str, Fault)> {
    let find =
        |name: &str| *FAULTS.iter().find(|(it, _)| *it == name).expect("a name from the help");
    option("FAULTS").map_or(FAULTS[..USUAL].to_vec(), |names| names.split(',').map(find).collect())
}

#[test]
fn the_help_names_every_fault() {
    let script = fs::read_to_string("tests/chaos.sh").expect("the script");
    let named = script.lines().filter_map(|line| line.strip_prefix("#     ")?.split_once("  "));
    let named: Vec<_> = named.map(|(name, _)| name).filter(|name| !name.is_empty()).collect();
    assert_eq!(named, FAULTS.map(|(name, _)| name));
}

#[test]
#[ignore = "slow"]
fn report() {
    let length =
        Duration::from_secs(option("SECONDS").map_or(1, |it| it.parse().expect("seconds")));
    let scratch = tempfile::tempdir().expect("a directory");
    let out = option("OUT").map_or(scratch.path().to_owned(), PathBuf::from);
    run_here(async |seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut rig = Rig::new(seed, false).await;
        rig.nodes[0].sees_all_vote().await;
        let mut crowd = rig.crowd(rng.random());
        crowd.pace = FAULT_LENGTH / u32::try_from(HOLD).expect("a few");
        let strong = StrongCrowd::start(&rig, &crowd, &mut rng);
        let mut table = Table::begin();
        crowd.goes_on(HOLD / 2).await;
        let calm = Hit { nodes: Vec::new(), during: Duration::ZERO..crowd.now() };
        table.add("none", &calm, &rig, &crowd).await;
        let (mut plan, mut hits) = (Vec::new(), Vec::new());
        let end = || if strong.has_written_enough() { length } else { length + OVERTIME };
        while hits.is_empty() || crowd.now() < end() {
            if plan.is_empty() {
                plan = schedule::plan(&chosen_faults(), 1, &mut rng);
            }
            let (name, fault) = plan.remove(0);
            // kvs does not promise to survive a voter that has forgotten its votes.
            let at = rng.random_range(if fault == Fault::SetBack { VOTERS } else { 0 }..NODES);
            let hit = fault.hit(at, &mut rig, &crowd, &mut rng).await;
            table.add(name, &hit, &rig, &crowd).await;
            hits.push((format!("{name} {}", names(&hit.nodes)), hit.during));
            // Losing a second disk before the first is replaced would end the quorum.
            rig.nodes[0].sees_all_vote().await;
            crowd.goes_on(HOLD / 3).await;
        }
        let histories = strong.end().await;
        let samples = crowd.clients.samples.lock().expect("not poisoned").clone();
        let events = crowd.end().await;
        // These matter most if the verdict is bad.
        fs::create_dir_all(&out).expect("a directory for the results");
        save_history(&out.join("history.ndjson"), &rig, &events, &histories);
        plot::draw(&out.join("latency.svg"), &samples, &hits).expect("the plot is written");
        eprintln!("\nSaved history.ndjson and latency.svg in {}\n", out.display());
        strong::judge(&histories);
        judge(rig, seed, &events).await;
    });
}

fn names(nodes: &[usize]) -> String {
    match nodes.len() {
        0 => "-".to_owned(),
        NODES => "all".to_owned(),
        _ => nodes.iter().map(|node| format!("n{}", node + 1)).collect::<Vec<_>>().join(","),
    }
}

/// Prints a row for each fault.
struct Table {
    /// The lost writes in all rows so far. A node lists them again after some faults.
    lost: BTreeSet<String>,
    /// How far each node's reports have been read.
    cursors: [Option<String>; NODES],
}

impl Table {
    fn begin() -> Self {
        eprintln!(
            "{NODES} nodes, of which n1 to n{VOTERS} vote. Clients use all of them, and share a few \
             keys, so some local\nwrites conflict even without a fault. They rest while the nodes \
             converge.\n\n{:<29}answered on the nodes\n{:<29}that were hit   the others",
            "", ""
        );
        let header = ["time", "fault", "hit", "local", "strong", "local", "strong", "conflicts"];
        Self::print(header.map(str::to_owned), "converged in");
        Self { lost: BTreeSet::new(), cursors: Default::default() }
    }

    fn print([time, fault, hit, a, b, c, d, conflicts]: [String; 8], converged: &str) {
        eprintln!(
            "{time:>5}  {fault:<10} {hit:<9} {a:>6} {b:>7} {c:>7} {d:>7} {conflicts:>10} {converged:>13}"
        );
    }

    async fn add(&mut self, fault: &str, hit: &Hit, rig: &Rig, crowd: &Crowd) {
        // Fingerprints rarely match while clients are writing.
        crowd.clients.rest.send_replace(true);
        rig.converged().await;
        let converged = format!("{:.2} s", (crowd.now() - hit.during.end).as_secs_f64());
        let conflicts = self.count_new_reports(rig).await.to_string();
        crowd.clients.rest.send_replace(false);
        let samples = crowd.clients.samples.lock().expect("not poisoned");
        let sides = [(true, false), (true, true), (false, false), (false, true)];
        let [a, b, c, d] = sides.map(|(is_hit, is_strong)| {
            let is_within =
                |it: &&Sample| hit.during.contains(&it.from) && hit.during.contains(&it.to);
            let side = samples.iter().filter(is_within);
            let side = side
                .filter(|it| hit.nodes.contains(&it.node) == is_hit && it.is_strong == is_strong);
            let answered = side.clone().filter(|it| it.is_answered).count();
            (100 * answered)
                .checked_div(side.count())
                .map_or("-".to_owned(), |it| format!("{it} %"))
        });
        let time = format!("{} s", hit.during.start.as_secs());
        Self::print([time, fault.to_owned(), names(&hit.nodes), a, b, c, d, conflicts], &converged);
    }

    async fn count_new_reports(&mut self, rig: &Rig) -> usize {
        let before = self.lost.len();
        for (node, cursor) in rig.nodes.iter().zip(&mut self.cursors) {
            loop {
                let since = cursor.as_ref().map(|at| format!("&since={at}")).unwrap_or_default();
                let page = node.client.get(&format!("/superseded?limit=1000{since}")).await;
                let page = page.expect(200).json();
                let items = page["items"].as_array().expect("items");
                self.lost.extend(items.iter().map(|item| text(&item["lost"]["uuid"])));
                *cursor = Some(text(&page["next"]));
                if items.is_empty() {
                    break;
                }
            }
        }
        self.lost.len() - before
    }
}

/// Writes a line for each request, in the order in which they began. Times are in seconds.
fn save_history(file: &Path, rig: &Rig, events: &[Event], strong: &BTreeMap<String, Vec<Call>>) {
    let mut lines = Vec::new();
    for event in events {
        let node = event.answer.as_ref().map(|(id, _)| &rig.origins[id].name);
        let (began, ended) = (event.from.as_secs_f64(), event.to.as_secs_f64());
        let (key, what) = (&event.key, audit::told_of(event));
        let line = json!({"began": began, "ended": ended, "key": key, "node": node, "what": what});
        lines.push((event.from, line));
    }
    for (key, call) in strong.iter().flat_map(|(key, calls)| calls.iter().map(move |it| (key, it)))
    {
        let ended =
            Some(call.ended).filter(|end| *end < Duration::MAX).map(|end| end.as_secs_f64());
        let (began, what) = (call.began.as_secs_f64(), strong::told_of(call));
        lines.push((call.began, json!({"began": began, "ended": ended, "key": key, "what": what})));
    }
    lines.sort_by_key(|(began, _)| *began);
    let lines = lines.iter().map(|(_, line)| line.to_string() + "\n");
    fs::write(file, lines.collect::<String>()).expect("the history is written");
}
