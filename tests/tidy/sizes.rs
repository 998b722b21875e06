//! Limits on the length of functions and files.

use super::*;

/// Returns whether the line is a complete `match` arm.
fn is_short_arm(line: &str) -> bool {
    let line = line.trim();
    line.contains(" => ") && line.ends_with(',')
}

fn check_function_lines(source: &Source) -> Vec<String> {
    let lines: Vec<_> = source.code.lines().collect();
    let mut findings = Vec::new();
    for at in places(&source.code, "fn") {
        let named =
            source.code[at + 2..].trim_start().starts_with(|c: char| c.is_alphabetic() || c == '_');
        let Some(end) = block_end(&source.code, at).filter(|_| named && !source.is_test(at)) else {
            continue;
        };
        let body = &lines[source.line(at)..=source.line(end)];
        let counted = body.iter().filter(|line| !is_short_arm(line)).count();
        if counted > FUNCTION_LINES_MAX {
            let rule = format!("a function of {counted} lines; {FUNCTION_LINES_MAX} at most");
            findings.push(source.finding(source.line(at), rule));
        }
    }
    findings
}

#[test]
fn functions_are_short() {
    let long = |line: &str, n: usize| {
        format!("fn f(x: [u8; 4]) -> u8 {{\n{}}}\n", format!("    {line}\n").repeat(n))
    };
    let bad = [("src/node.rs", long("g();", 119))];
    let good = [
        ("src/node.rs", long("g();", 118)),
        ("src/node.rs", long("A => g(),", 300)),
        ("src/a_tests.rs", long("g();", 300)),
    ];
    enforce(check_function_lines, &borrowed(&bad), &borrowed(&good));
}

fn borrowed<'a>(samples: &'a [(&'a str, String)]) -> Vec<(&'a str, &'a str)> {
    samples.iter().map(|(path, text)| (*path, text.as_str())).collect()
}

fn lines_without_tests(source: &Source) -> usize {
    let lines = source.text.lines().count();
    lines - source.test_lines.iter().take(lines).filter(|test| **test).count()
}

fn check_file_lines(source: &Source) -> Vec<String> {
    let lines = lines_without_tests(source);
    let rule = format!("{lines} lines without tests; {} at most", FILE_LINES.1);
    if lines > FILE_LINES.1 { vec![source.finding(0, rule)] } else { Vec::new() }
}

#[test]
fn files_are_short() {
    let code = |n: usize| "const A: u8 = 0;\n".repeat(n);
    let tested = format!("{}#[cfg(test)]\nmod tests {{\n{}}}\n", code(1000), code(50));
    let bad = [("src/node.rs", code(1001))];
    for source in sources() {
        let lines = lines_without_tests(&source);
        if lines > FILE_LINES.0 {
            println!("{} has {lines} lines: does it tell more than one story?", source.path);
        }
    }
    enforce(check_file_lines, &borrowed(&bad), &borrowed(&[("src/node.rs", tested)]));
}
