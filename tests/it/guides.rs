//! Runs the commands in every README against the current binary.
//!
//! `tests/e2e/readme.sh` does the work. This file assigns ports and checks that no README or command is
//! missed. These tests need bash and curl, and only the one that needs nginx can be skipped.

mod recipes;

use std::fmt::Write as _;
use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Command, Stdio};

/// The pages whose commands run here. When you add one, list it here and add a test below.
const READMES: [&str; 17] = [
    "README.md",
    "deploy/README.md",
    "deploy/docs/TUTORIAL.md",
    "deploy/docs/SITES.md",
    "deploy/docs/OPERATE.md",
    "deploy/docs/RUNBOOKS-DATA.md",
    "deploy/docs/RUNBOOKS-SECURITY.md",
    "deploy/docs/RUNBOOKS-VOTERS.md",
    "deploy/docs/USE.md",
    "deploy/docs/SWAP.md",
    "deploy/docs/FLEET.md",
    "deploy/docs/LOG.md",
    "deploy/docs/UNDO.md",
    "deploy/docs/CATALOGUE.md",
    "certs/README.md",
    "tests/README.md",
    "tests/bench/README.md",
];

/// Info strings of fenced blocks. `tests/e2e/readme.sh --help` says what it does with each.
const RUN: &str = "sh";
const NOT_RUN_HERE: [&str; 5] = ["sh ci", "sh long", "sh programs", "sh hosts", "sh kubernetes"];
/// A file name may follow.
const NO_COMMANDS: [&str; 10] =
    ["text", "nginx", "json", "toml", "yaml", "hcl", "python", "js", "go", "rust"];

/// Below the ephemeral port range.
const FIRST_PORT: u16 = 20_000;
/// With up to 17 READMES, these groups end below port 27000.
const GROUPS: u16 = 51;
/// Each README needs 4 TCP ports and, 1,000 higher, 8 UDP ports.
const TCP_PORTS: u16 = 4;
const UDP_PORTS: u16 = 8;

/// Finds free ports. The pid separates concurrent runs, and `lane` separates the READMEs in a run.
fn free_base(lane: u16) -> u16 {
    let lanes = u16::try_from(READMES.len()).unwrap();
    let start = u16::try_from(std::process::id() % u32::from(GROUPS)).unwrap();
    let base = |at| FIRST_PORT + ((start + at) % GROUPS * lanes + lane) * UDP_PORTS;
    let tcp_free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let udp_free = |port| UdpSocket::bind(("127.0.0.1", port)).is_ok();
    let free = |base: &u16| {
        (*base..base + TCP_PORTS).all(tcp_free)
            && (base + 1000..base + 1000 + UDP_PORTS).all(udp_free)
    };
    (0..GROUPS).map(base).find(free).expect("no free ports from 20000 to 27000")
}

fn run(readme: &str) {
    let lane = READMES.iter().position(|listed| *listed == readme).unwrap();
    let base = free_base(u16::try_from(lane).unwrap()).to_string();
    // Use relative paths, since the package may have moved after it was compiled.
    let output = Command::new("bash")
        .args([
            "tests/e2e/readme.sh",
            "--bin",
            env!("CARGO_BIN_EXE_kvs"),
            "--http-base",
            &base,
            readme,
        ])
        .stdin(Stdio::null())
        .output()
        .expect("bash runs");
    let (printed, noted) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{readme}: {}\n{printed}\n{noted}", output.status);
    let lines = text(readme).blocks.iter().filter(|b| b.info == RUN).map(|b| b.lines.len()).sum();
    let said = printed.lines().last().and_then(|line| line.split(' ').next()?.parse().ok());
    assert_eq!(said, Some::<usize>(lines), "lines of commands run in {readme}\n{printed}");
}

#[test]
#[ignore = "slow"]
fn the_commands_on_the_front_page_work() {
    run("README.md");
}

#[test]
fn the_front_page_deploys_with_the_commands_that_run_on_real_hosts() {
    let on_hosts = |page| {
        let blocks = text(page).blocks.into_iter();
        blocks.filter(|block| block.info == "sh hosts").map(|block| block.lines).collect::<Vec<_>>()
    };
    assert_eq!(on_hosts("README.md"), on_hosts("deploy/README.md")[..1]);
}

#[test]
#[ignore = "slow"]
fn the_commands_for_installing_work() {
    run("deploy/README.md");
}

#[test]
#[ignore = "slow"]
fn the_commands_for_operating_work() {
    run("deploy/docs/OPERATE.md");
}

#[test]
#[ignore = "slow"]
fn the_commands_in_the_runbooks_for_data_work() {
    run("deploy/docs/RUNBOOKS-DATA.md");
}

#[test]
#[ignore = "slow"]
fn the_commands_in_the_runbooks_for_security_work() {
    run("deploy/docs/RUNBOOKS-SECURITY.md");
}

#[test]
#[ignore = "slow"]
fn the_commands_in_the_runbooks_for_voters_work() {
    run("deploy/docs/RUNBOOKS-VOTERS.md");
}

/// The product's messages name a runbook by its title, and send the reader to the index.
#[test]
fn the_index_of_runbooks_lists_every_runbook_by_its_title() {
    let index = fs::read_to_string("deploy/docs/RUNBOOKS.md").unwrap();
    for page in ["RUNBOOKS-DATA.md", "RUNBOOKS-SECURITY.md", "RUNBOOKS-VOTERS.md"] {
        let prose = text(&format!("deploy/docs/{page}")).prose;
        for title in prose.iter().filter_map(|line| line.strip_prefix("## ")) {
            let link = format!("[{title}]({page}#{})", anchor(title));
            assert!(index.contains(&link), "{link}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn the_commands_in_the_tutorial_work() {
    run("deploy/docs/TUTORIAL.md");
}

#[test]
#[ignore = "slow"]
fn the_commands_for_sites_work() {
    run("deploy/docs/SITES.md");
}

#[test]
#[ignore = "slow"]
fn the_commands_for_the_api_work() {
    run("deploy/docs/USE.md");
}

#[test]
#[ignore = "slow"]
fn the_commands_for_undoing_work() {
    run("deploy/docs/UNDO.md");
}

#[test]
#[ignore = "slow"]
fn the_commands_for_swaps_work() {
    run("deploy/docs/SWAP.md");
}

#[test]
fn the_code_for_swaps_comes_from_programs_that_are_tested() {
    for Block { info, lines } in text("deploy/docs/SWAP.md").blocks {
        let program = match info.as_str() {
            RUN => continue,
            "rust" => "src/clients/rust/swap.rs",
            "python" => "deploy/examples/swap/swap.py",
            "js" => "deploy/examples/swap/swap.mjs",
            _ => "deploy/examples/swap/swap.go",
        };
        let program = fs::read_to_string(program).unwrap();
        assert!(lines.iter().all(|line| program.contains(line)), "{lines:?}");
    }
}

#[test]
#[ignore = "slow"]
fn the_commands_for_a_fleet_work() {
    // `-e` is new in nginx 1.19.5.
    let probe =
        Command::new("sh").args(["-c", "nginx -e stderr -v && git --version && pgrep -V"]).output();
    if !probe.is_ok_and(|ended| ended.status.success()) {
        return crate::support::skip("nginx, git or pgrep is missing or too old");
    }
    run("deploy/docs/FLEET.md");
}

#[test]
#[ignore = "slow"]
fn the_commands_about_security_work() {
    run("certs/README.md");
}

#[test]
#[ignore = "slow"]
fn the_commands_about_tests_work() {
    run("tests/README.md");
}

#[test]
#[ignore = "slow"]
fn the_commands_about_benchmarks_work() {
    run("tests/bench/README.md");
}

/// A fenced block.
struct Block {
    info: String,
    lines: Vec<String>,
}

/// A README split into code blocks and prose.
struct Text {
    blocks: Vec<Block>,
    prose: Vec<String>,
}

fn text(readme: &str) -> Text {
    take_apart(&fs::read_to_string(readme).unwrap()).unwrap_or_else(|e| panic!("{readme}: {e}"))
}

fn take_apart(readme: &str) -> Result<Text, String> {
    let (mut blocks, mut prose) = (Vec::new(), Vec::new());
    let mut lines = readme.lines();
    while let Some(line) = lines.next() {
        let Some(info) = line.strip_prefix("```") else {
            prose.push(line.to_owned());
            continue;
        };
        let mut block = Block { info: info.to_owned(), lines: Vec::new() };
        loop {
            match lines.next() {
                Some("```") => break,
                Some(line) => block.lines.push(line.to_owned()),
                None => return Err(format!("a block is not closed: ```{info}")),
            }
        }
        blocks.push(block);
    }
    Ok(Text { blocks, prose })
}

fn is_command(line: &str) -> bool {
    const WORDS: [&str; 8] = ["$ ", "kvs ", "curl ", "cargo ", "deploy/", "tests/", "./", "KVS_"];
    let is_go_import = line.starts_with("\tkvs \"");
    !is_go_import && WORDS.iter().any(|word| line.trim_start().starts_with(word))
}

/// Reports commands that `tests/e2e/readme.sh` would miss.
fn unrun(readme: &str) -> Result<(), String> {
    let text = take_apart(readme)?;
    let mut found = String::new();
    for Block { info, lines } in &text.blocks {
        let info = info.as_str();
        let known = info == RUN || NOT_RUN_HERE.contains(&info);
        if NO_COMMANDS.contains(&info.split(' ').next().unwrap()) {
            for line in lines.iter().filter(|line| is_command(line)) {
                let _ = writeln!(found, "a command in a block of ```{info}: {line}");
            }
        } else if !known {
            let _ = writeln!(found, "nothing runs blocks of ```{info}: {lines:?}");
        }
    }
    for line in text.prose.iter().filter(|line| line.starts_with("    ") && is_command(line)) {
        let _ = writeln!(found, "a command in an indented block: {line}");
    }
    for line in text.prose.iter().filter(|line| line.trim_start().starts_with("~~~")) {
        let _ = writeln!(found, "a block fenced with something else: {line}");
    }
    for line in
        text.prose.iter().filter(|line| line.starts_with([' ', '>']) && line.contains("```"))
    {
        let _ = writeln!(found, "a block inside a list or a quotation: {line}");
    }
    if found.is_empty() { Ok(()) } else { Err(found) }
}

#[test]
fn no_readme_holds_a_command_that_nothing_runs() {
    for bad in [
        "```\nkvs get a\n```\n",
        "```bash\nkvs get a\n```\n",
        "```sh later\nkvs get a\n```\n",
        "```text\n$ kvs get a\n```\n",
        "```toml a.toml\nkvs serve --dev\n```\n",
        "```sh\nkvs get a\n",
        "Do this:\n\n    kvs get a\n",
        "~~~sh\nkvs get a\n~~~\n",
        "- so:\n  ```sh\n  kvs get a\n  ```\n",
    ] {
        assert!(unrun(bad).is_err(), "not noticed:\n{bad}");
    }
    assert_eq!(unrun("```sh\nkvs get a\n```\n\n```text\nkvs: no\n```\n"), Ok(()));
    for readme in &pages() {
        let found = unrun(&fs::read_to_string(readme).unwrap());
        assert_eq!(found, Ok(()), "{readme}");
    }
}

/// Lists every README and guide.
fn pages() -> Vec<String> {
    fn walk(dir: &Path, found: &mut Vec<String>) {
        for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
            let (path, name) = (entry.path(), entry.file_name());
            if entry.file_type().unwrap().is_dir() {
                if name != "target" && name != ".git" {
                    walk(&path, found);
                }
            } else if name.eq_ignore_ascii_case("readme.md")
                || (dir == Path::new("./deploy/docs") && path.extension() == Some("md".as_ref()))
            {
                found.push(path.strip_prefix(".").unwrap().display().to_string());
            }
        }
    }
    let mut found = Vec::new();
    walk(Path::new("."), &mut found);
    found
}

#[test]
fn every_page_with_commands_has_a_test() {
    let found = pages();
    for readme in &found {
        let has_commands = text(readme).blocks.iter().any(|block| block.info == RUN);
        assert!(!has_commands || READMES.contains(&readme.as_str()), "{readme} has no test here");
    }
    for readme in &READMES {
        assert!(found.iter().any(|found| found == readme), "{readme} is gone");
    }
}

#[test]
fn the_index_lists_every_guide() {
    let index = fs::read_to_string("deploy/docs/README.md").unwrap();
    for name in pages().iter().filter_map(|page| page.strip_prefix("deploy/docs/")) {
        assert!(name == "README.md" || index.contains(&format!("]({name})")), "{name}");
    }
}

/// Returns a heading's link anchor.
fn anchor(heading: &str) -> String {
    let kept = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = kept.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

#[test]
fn links_within_the_repository_lead_somewhere() {
    for readme in &pages() {
        let prose = text(readme).prose.join("\n");
        let links = prose.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, part) = link.split_once('#').unwrap_or((link, ""));
            let path = match file {
                "" => readme.into(),
                _ => Path::new(readme).with_file_name(file),
            };
            let path = path.to_str().unwrap();
            assert!(Path::new(path).exists(), "{readme}: {link}");
            if !part.is_empty() {
                let prose = text(path).prose;
                let found = prose.iter().any(|line| line.starts_with('#') && anchor(line) == part);
                assert!(found, "{readme}: {link}");
            }
        }
    }
}

#[test]
fn commands_have_no_comments_because_zsh_would_run_them() {
    for readme in &pages() {
        let blocks = text(readme).blocks.into_iter().filter(|block| block.info.starts_with(RUN));
        for line in blocks.flat_map(|block| block.lines) {
            assert!(!line.starts_with('#') && !line.contains(" #"), "{readme}: {line}");
        }
    }
}

#[test]
fn the_front_page_begins_with_something_to_try() {
    let page = fs::read_to_string(READMES[0]).unwrap();
    let first: Vec<_> = page.lines().take(20).collect();
    for command in ["deploy/demo.sh", "tests/run.sh"] {
        assert!(first.iter().any(|line| line.starts_with(command)), "{command}: {first:?}");
    }
}
