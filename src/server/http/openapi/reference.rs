//! Renders the API reference for `kvs help api`.

use serde_json::Value;

use super::endpoint::COMMON_ERRORS;
use super::{ABOUT, ROUTES, document, query_parameters};
use kvs_client::api::code::Code;

/// The column at which descriptions begin.
const INDENT: usize = 26;
/// The minimum width of a description.
const TEXT_MIN: usize = 30;

const ERRORS: &str = "Errors are `application/problem+json` (RFC 9457), with a stable `code` and \
                      a `detail` that explains what to do. Any operation can return these:";

/// Describes every operation's parameters, headers, bodies and errors, wrapped to `width`.
pub fn reference(width: usize) -> String {
    let width = width.max(INDENT + TEXT_MIN);
    let row = |name: &str, text: &str| wrap(&format!("  {name}"), INDENT, text, width);
    let about = format!("The HTTP API of kvs {}. {ABOUT}", env!("CARGO_PKG_VERSION"));
    let mut lines = vec![wrap("", 0, &about, width)];
    let document = document();
    for route in ROUTES {
        for (method, operation) in route.endpoints {
            lines.push(format!("\n{method} {}", route.template));
            lines.push(wrap("", 2, operation.summary, width));
            if let Some(scope) = operation.right.scope() {
                lines.push(row("needs", &format!("{scope}, if authentication is enabled")));
            }
            for (name, doc, _) in query_parameters(operation) {
                lines.push(row(&format!("?{name}="), &doc));
            }
            lines.extend(operation.headers.iter().map(|h| row(&format!("{}:", h.name), h.doc)));
            let path = route.template.replace('/', "~1");
            let method = method.to_lowercase();
            let body = |part: &str| {
                let content = document.pointer(&format!("/paths/{path}/{method}/{part}/content"));
                let bodies = entries(content).map(|(media_type, body)| match body.get("schema") {
                    Some(schema) => format!("{media_type} ({})", type_name(schema)),
                    None => media_type.clone(),
                });
                Some(bodies.collect::<Vec<_>>().join(" or ")).filter(|text| !text.is_empty())
            };
            lines.extend(body("requestBody").map(|text| row("body", &text)));
            for reply in operation.replies {
                lines.push(row(&reply.status.to_string(), reply.when));
                lines.extend(
                    body(&format!("responses/{}", reply.status)).map(|text| row("  body", &text)),
                );
                lines.extend(reply.headers.iter().map(|h| row(&format!("  {}:", h.name), h.doc)));
            }
            let errors: Vec<_> = operation.errors.concat().iter().map(|c| c.info().name).collect();
            if !errors.is_empty() {
                lines.push(row("errors", &errors.join(", ")));
            }
        }
    }
    lines.push("\nJSON bodies. Fields marked with ? are optional.".to_owned());
    for (name, schema) in entries(document.pointer("/components/schemas")) {
        lines.push(format!("\n{name}"));
        let fields = fields(schema, "");
        if fields.is_empty() {
            lines.push(wrap("", 2, &type_name(schema), width));
        }
        lines.extend(fields.iter().map(|(name, text)| row(name, text)));
    }
    for (title, is_common) in [(ERRORS, true), ("Errors specific to some operations:", false)] {
        lines.extend([String::new(), wrap("", 0, title, width)]);
        let codes = Code::ALL.iter().filter(|code| COMMON_ERRORS.contains(code) == is_common);
        for info in codes.map(|code| code.info()) {
            lines.push(row(&format!("{} {}", info.status, info.name), info.when));
        }
    }
    lines.join("\n") + "\n"
}

fn entries(object: Option<&Value>) -> impl Iterator<Item = (&String, &Value)> {
    object.and_then(Value::as_object).into_iter().flatten()
}

/// Returns the items of those `keywords` that are arrays in `schema`.
fn items<'a>(schema: &'a Value, keywords: &[&str]) -> Vec<&'a Value> {
    keywords.iter().filter_map(|keyword| schema.get(keyword)?.as_array()).flatten().collect()
}

/// Lists the name and description of each field, including those of variants and unnamed objects.
fn fields(schema: &Value, prefix: &str) -> Vec<(String, String)> {
    let required = items(schema, &["required"]);
    let mut rows = Vec::new();
    for (name, field) in entries(schema.get("properties")) {
        let mark = if required.iter().any(|required| *required == name) { "" } else { "?" };
        let about = field.get("description").and_then(Value::as_str).unwrap_or_default();
        rows.push((format!("{prefix}{name}{mark}"), format!("({}) {about}", type_name(field))));
        rows.extend(fields(field, &format!("{prefix}{name}.")));
    }
    for variant in items(schema, &["oneOf", "anyOf"]) {
        rows.extend(fields(variant, prefix));
    }
    rows
}

/// Summarizes a schema, e.g. `array of Member` or `string or null`.
fn type_name(schema: &Value) -> String {
    let text = |keyword| schema.get(keyword).and_then(Value::as_str);
    if let Some(item) = schema.get("items") {
        return format!("array of {}", type_name(item));
    }
    let mut names: Vec<_> = items(schema, &["enum"])
        .into_iter()
        .chain(schema.get("const"))
        .map(Value::to_string)
        .collect();
    if names.is_empty() {
        let referenced = text("$ref").and_then(|path| path.rsplit('/').next());
        if let Some(name) = referenced.or(text("type")).or(schema.as_str()) {
            return name.to_owned();
        }
        names.extend(items(schema, &["type", "oneOf", "anyOf"]).into_iter().map(type_name));
    }
    if names.is_empty() { "any JSON".to_owned() } else { names.join(" or ") }
}

/// Word-wraps `text` between columns `indent` and `width`, with `label` in the left margin.
fn wrap(label: &str, indent: usize, text: &str, width: usize) -> String {
    let mut lines = Vec::new();
    let mut line = label.to_owned();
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
        for route in ROUTES {
            for (method, operation) in route.endpoints {
                let name = format!("\n{} {}\n", method, route.template);
                let (_, rest) = text.split_once(&name).expect("each operation has a title");
                let own = rest.split("\n\n").next().unwrap();
                assert!(
                    query_parameters(operation)
                        .iter()
                        .all(|(name, ..)| own.contains(&format!("?{name}=")))
                );
                assert!(operation.headers.iter().all(|at| own.contains(at.name)), "{own}");
            }
        }
        for code in Code::ALL {
            assert!(text.contains(&format!("{} {}", code.info().status, code.info().name)));
        }
    }
}
