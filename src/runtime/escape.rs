//! Keeps stored text from steering a terminal, or from hiding other text.

use std::fmt::Write as _;

/// Returns whether `c` can hide or reorder text, or control a terminal, and yet is allowed
/// unescaped in JSON. Joiners are exempt, because emoji and several scripts need them.
pub fn is_invisible(c: char) -> bool {
    matches!(c, '\u{7f}'..='\u{9f}' | '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}')
        || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
}

/// Writes invisible characters as `\uXXXX`, which does not change the meaning of a line of JSON. A
/// carriage return counts as one unless it ends a line, because what follows would overwrite the line.
pub fn escape_invisible(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        if is_invisible(c) || (c == '\r' && chars.peek() != Some(&'\n')) {
            let _ = write!(safe, "\\u{:04x}", u32::from(c));
        } else {
            safe.push(c);
        }
    }
    safe
}
