//! Reads and writes PEM (RFC 7468), however its lines are wrapped or indented.

use ::pem::{EncodeConfig, LineEnding, Pem};

use super::Invalid;

/// The parser's own message could quote a private key.
const DAMAGED: Invalid = Invalid("a PEM block is damaged or cut short");

/// The part of a file from `BEGIN` to `END`.
pub struct Block {
    /// What the block holds, such as `CERTIFICATE`.
    pub label: String,
    /// The decoded contents.
    pub der: Vec<u8>,
}

/// Returns all blocks, and ignores the text around them.
///
/// # Errors
/// Fails if any block is malformed.
pub fn blocks(text: &str) -> Result<Vec<Block>, Invalid> {
    // The parser would take a blank line for the end of headers, and look inside comments.
    let lines = text.lines().map(str::trim).filter(|it| !it.is_empty() && !it.starts_with('#'));
    let text = lines.collect::<Vec<_>>().join("\n");
    let found = ::pem::parse_many(&text).map_err(|_| DAMAGED)?;
    // It also skips a last block that has no end, which would shorten a half-written chain.
    if found.len() != text.matches("-----BEGIN ").count() {
        return Err(DAMAGED);
    }
    let block = |it: Pem| Block { label: it.tag().to_owned(), der: it.into_contents() };
    Ok(found.into_iter().map(block).collect())
}

/// Returns the contents of the blocks that have this label.
///
/// # Errors
/// See [`blocks`].
pub fn decode(text: &str, label: &str) -> Result<Vec<Vec<u8>>, Invalid> {
    Ok(blocks(text)?.into_iter().filter(|it| it.label == label).map(|it| it.der).collect())
}

/// Encodes one block.
pub fn encode(label: &str, der: Vec<u8>) -> String {
    ::pem::encode_config(&Pem::new(label, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_does_not_matter_but_every_block_must_be_whole() {
        let chain = encode("A", vec![1; 99]) + &encode("B", vec![2]) + &encode("A", vec![3]);
        for line_end in ["\n", "\r\n", "\r", " ", "\n\n", " \n    ", ""] {
            let found = decode(&chain.replace('\n', line_end), "A");
            assert_eq!(found, Ok(vec![vec![1; 99], vec![3]]), "{line_end:?}");
        }
        assert_eq!(decode(&format!("# {}", chain.replace('\n', "\n# ")), "A"), Ok(vec![]));
        assert_eq!(decode(&chain[..chain.len() - 8], "A"), Err(DAMAGED));
        assert_eq!(decode(&chain.replace("AQ", "?"), "A"), Err(DAMAGED));
    }
}
