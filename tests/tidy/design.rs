//! Every function, planted bug and switch of a model that `src/DESIGN.md` names must exist.

use super::*;

/// Checks the names in the quoted lines that follow the rules. A switch belongs to the model that
/// the page has linked to last.
fn stale_names(page: &str) -> Vec<String> {
    let bugs = read("tests/mutants/bugs.toml");
    let mut model = String::new();
    let mut findings = Vec::new();
    for (number, line) in (1..).zip(page.lines()) {
        if let Some((_, rest)) = line.split_once("The model is ") {
            model = linked_code(rest);
        }
        let Some(line) = line.strip_prefix("> ") else { continue };
        let mut parts = line.split('`').skip(1);
        while let (Some(name), Some(rest)) = (parts.next(), parts.next()) {
            let exists = if let Some(switch) = name.strip_prefix("Rule::") {
                places(&model, switch).next().is_some()
            } else if rest.starts_with("](") {
                places(&linked_code(rest), &format!("fn {name}")).next().is_some()
            } else {
                bugs.contains(&format!("\n[{name}]\n"))
            };
            if !exists {
                findings.push(format!("src/DESIGN.md:{number}: `{name}` has moved or is gone"));
            }
        }
    }
    findings
}

/// Returns the code in the file that the first link in `text` points to.
fn linked_code(text: &str) -> String {
    let path = text.split(['(', ')']).nth(1).unwrap_or_default();
    blank(&read(&format!("src/{path}")))
}

#[test]
fn the_design_names_only_what_exists() {
    let stale = "> Code: [`main`](lib.rs). Bug: `no-such-bug`. Model: `Rule::Missing`.";
    assert_eq!(stale_names(stale).len(), 3, "the rule overlooks a name");
    let page = read("src/DESIGN.md");
    assert!(page.contains("\n> Code: "), "the page no longer has the form that this test reads");
    report(stale_names(&page));
}
