//! Renders the API reference for `kvs help api`.

use super::RESOURCES;
use super::openapi::ABOUT;
use super::operation::COMMON_ERRORS;
use crate::http::answer::code::Code;

/// The column at which descriptions begin.
const INDENT: usize = 26;
/// The minimum width of a description.
const TEXT_MIN: usize = 30;

const ERRORS: &str = "Errors are `application/problem+json` (RFC 9457), with a stable `code` and \
                      a `detail` that explains what to do. Any operation can return these:";

/// Describes every operation's parameters, headers, responses and errors, wrapped to `width`.
#[must_use]
pub fn reference(width: usize) -> String {
    let width = width.max(INDENT + TEXT_MIN);
    let row = |name: &str, text: &str| wrap(&format!("  {name}"), INDENT, text, width);
    let about = format!("The HTTP API of kvs {}. {ABOUT}", env!("CARGO_PKG_VERSION"));
    let mut lines = vec![wrap("", 0, &about, width)];
    for resource in RESOURCES {
        for (method, operation) in resource.operations {
            lines.push(format!("\n{method} {}", resource.template));
            lines.push(wrap("", 2, operation.summary, width));
            if let Some(scope) = operation.right.scope() {
                lines.push(row("needs", &format!("{scope}, if authentication is enabled")));
            }
            lines.extend(operation.query.iter().map(|p| row(&format!("?{}=", p.name()), p.doc())));
            lines.extend(operation.headers.iter().map(|h| row(&format!("{}:", h.name), h.doc)));
            lines.extend(operation.body.iter().map(|b| row("body", &b.media_types.join(" or "))));
            for reply in operation.answers {
                lines.push(row(&reply.status.to_string(), reply.when));
                lines.extend(reply.headers.iter().map(|h| row(&format!("  {}:", h.name), h.doc)));
            }
            let errors: Vec<_> = operation.errors.concat().iter().map(|c| c.info().name).collect();
            if !errors.is_empty() {
                lines.push(row("errors", &errors.join(", ")));
            }
        }
    }
    for (title, is_common) in [(ERRORS, true), ("Errors specific to some operations:", false)] {
        lines.extend([String::new(), wrap("", 0, title, width)]);
        let codes = Code::ALL.iter().filter(|code| COMMON_ERRORS.contains(code) == is_common);
        for info in codes.map(|code| code.info()) {
            lines.push(row(&format!("{} {}", info.status.as_u16(), info.name), info.when));
        }
    }
    lines.join("\n") + "\n"
}

/// Word-wraps `text` between columns `indent` and `width`, with `label` in the left margin.
fn wrap(label: &str, indent: usize, text: &str, width: usize) -> String {
    let (mut lines, mut line) = (Vec::new(), label.to_owned());
    if !label.is_empty() && label.len() >= indent {
        lines.push(std::mem::take(&mut line));
    }
    for word in text.split_whitespace() {
        if line.len() > indent && line.len() + 1 + word.len() > width {
            lines.push(std::mem::take(&mut line));
        }
        let space = if line.len() > indent { " " } else { "" };
        line = format!("{line:indent$}{space}{word}");
    }
    lines.push(line);
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_lists_every_operation_parameter_and_code() {
        let text = reference(80);
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        for resource in RESOURCES {
            for (method, operation) in resource.operations {
                let name = format!("\n{} {}\n", method, resource.template);
                let (_, rest) = text.split_once(&name).expect("each operation has a title");
                let own = rest.split("\n\n").next().unwrap();
                assert!(operation.query.iter().all(|at| own.contains(&format!("?{}=", at.name()))));
                assert!(operation.headers.iter().all(|at| own.contains(at.name)), "{own}");
            }
        }
        for code in Code::ALL {
            assert!(text.contains(&format!(
                "{} {}",
                code.info().status.as_u16(),
                code.info().name
            )));
        }
    }
}
