//! Hides credentials in messages.
//!
//! An error often quotes an argument, and a slip such as a missing option name can put a secret into
//! any argument. Errors end up in logs that many people can read.

use std::ops::Range;

const HIDDEN: &str = "[hidden]";
/// How tokens and join strings begin.
const STARTS: [&str; 2] = ["eyJ", "kvs1."];
/// Both consist of parts between dots. Unlike a host name, they have a part of at least this length.
const PART_CHARS_MIN: usize = 40;

/// Replaces tokens, join strings, private keys and the credentials in URLs.
pub(crate) fn hide(text: &str) -> String {
    let mut text = text.to_owned();
    for find in [private_key, encoded_secret, url_credentials] {
        let mut done = 0;
        while let Some(Range { start, end }) = text.get(done..).and_then(find) {
            text.replace_range(done + start..done + end, HIDDEN);
            done += start + HIDDEN.len();
        }
    }
    text
}

fn private_key(text: &str) -> Option<Range<usize>> {
    let (before, rest) = text.split_once("PRIVATE KEY-----")?;
    let start = text.len() - rest.len();
    if !before.rsplit('-').next()?.starts_with("BEGIN") {
        return private_key(rest).map(|it| start + it.start..start + it.end);
    }
    // Only an error about a key's format mentions the label by itself.
    let length = rest.find("-----END")?;
    Some(start..start + length)
}

fn encoded_secret(text: &str) -> Option<Range<usize>> {
    let is_encoded = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let word_at = |start: usize| {
        let word = text.get(start..)?.split(|c| !is_encoded(c)).next()?;
        let is_secret = word.contains('.') && word.split('.').any(|it| it.len() >= PART_CHARS_MIN);
        is_secret.then_some(start..start + word.len())
    };
    let first = |prefix| text.match_indices(prefix).find_map(|(start, _)| word_at(start));
    STARTS.into_iter().filter_map(first).min_by_key(|word| word.start)
}

fn url_credentials(text: &str) -> Option<Range<usize>> {
    text.match_indices("://").find_map(|(at, mark)| {
        let start = at + mark.len();
        let url = text.get(start..)?.split([' ', '"']).next()?;
        // An `@` at the start of a segment is the name of a group.
        let (credentials, _) = url.rsplit_once('@').filter(|(it, _)| !it.ends_with('/'))?;
        Some(start..start + credentials.len())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_secrets_in_a_message_are_hidden() {
        let long = "a-B_9".repeat(9);
        let key =
            |body| format!("-----BEGIN EC PRIVATE KEY-----{body}-----END EC PRIVATE KEY-----");
        for (text, shown) in [
            (format!("'eyJ{long}.eyJ0.c2ln' and ü/kvs1.{long}.c2Vj"), "'[hidden]' and ü/[hidden]"),
            (
                "`https://me:p@/ss@n1/x`, http://a@n2".into(),
                "`https://[hidden]@n1/x`, http://[hidden]@n2",
            ),
            (key("\nMIG\nabc\n").repeat(2), &key(HIDDEN).repeat(2)),
        ] {
            assert_eq!(hide(&text), shown);
        }
        for text in [
            "a join string starts with `kvs1.`",
            "cannot reach https://kvs1.production.eu-central-1.internal.example.org:8080",
            "GET http://n1:8080/kv/strong/@bank/a failed, ask me@example.org",
            "the file must start with -----BEGIN PRIVATE KEY-----",
        ] {
            assert_eq!(hide(text), text);
        }
    }
}
