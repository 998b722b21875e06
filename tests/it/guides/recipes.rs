//! Runs the guides whose commands start a Python program from `deploy/examples`.

use std::fs;
use std::process::Command;

use super::{run, text};

fn run_with_python(guide: &str) {
    let probe = "import sqlite3, sys; assert sys.version_info >= (3, 9)";
    if !Command::new("python3").args(["-c", probe]).output().is_ok_and(|it| it.status.success()) {
        return crate::support::skip("Python 3.9 with sqlite3 is missing");
    }
    run(guide);
}

#[test]
#[ignore = "slow"]
fn the_commands_for_collecting_sales_work() {
    run_with_python("deploy/docs/LOG.md");
}

#[test]
#[ignore = "slow"]
fn the_commands_for_a_catalogue_work() {
    run_with_python("deploy/docs/CATALOGUE.md");
}

#[test]
fn the_recipes_print_the_programs_that_they_run() {
    for (guide, program) in [("LOG.md", "sales/book.py"), ("CATALOGUE.md", "catalogue/build.py")] {
        let program = fs::read_to_string(format!("deploy/examples/{program}")).unwrap();
        let blocks = text(&format!("deploy/docs/{guide}")).blocks.into_iter();
        let printed: Vec<_> = blocks.filter(|it| it.info == "python").map(|it| it.lines).collect();
        assert_eq!(printed, [program.lines().collect::<Vec<_>>()], "{guide}");
    }
}
