//! Text as people save it. Every file and pipe that kvs parses is decoded here.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io::{self, BufRead, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_8};

use super::Invalid;

const NOT_TEXT: Invalid = Invalid("it is not text in UTF-8 or UTF-16; save it as UTF-8");

/// Decodes UTF-8, or UTF-16 that begins with a byte-order mark, and removes the mark.
///
/// # Errors
/// Fails on any other encoding. UTF-16 without a mark shows by its NULs.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, Invalid> {
    let (text, _, has_errors) = UTF_8.decode(bytes);
    if has_errors || text.contains('\0') {
        return Err(NOT_TEXT);
    }
    Ok(text)
}

/// Skips a UTF-8 byte-order mark. An HTTP body gets no more decoding than this (RFC 8259, 8.1).
pub fn without_mark(body: &[u8]) -> &[u8] {
    body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body)
}

/// The streaming form of [`decode`]. It yields the text before a fault, and then `InvalidData`, so
/// that a reader of lines can tell which line is wrong.
///
/// The `encoding_rs_io` crate would replace the faulty bytes without saying so.
pub struct Decoded<R> {
    from: R,
    decoder: Decoder,
    text: VecDeque<u8>,
    /// What follows `text`, once that is known.
    end: Option<Result<(), Invalid>>,
}

impl<R: BufRead> Decoded<R> {
    /// Decodes the bytes that `from` yields.
    pub fn new(from: R) -> Self {
        Self { from, decoder: UTF_8.new_decoder(), text: VecDeque::new(), end: None }
    }

    fn decode_more(&mut self) -> io::Result<()> {
        let bytes = self.from.fill_buf()?;
        let is_last = bytes.is_empty();
        let room = self.decoder.max_utf8_buffer_length_without_replacement(bytes.len());
        let mut text = String::with_capacity(room.ok_or(io::ErrorKind::OutOfMemory)?);
        let (result, read) =
            self.decoder.decode_to_string_without_replacement(bytes, &mut text, is_last);
        self.from.consume(read);
        let nul = text.find('\0');
        text.truncate(nul.unwrap_or(text.len()));
        self.text = text.into_bytes().into();
        let is_faulty = nul.is_some() || matches!(result, DecoderResult::Malformed(..));
        self.end = if is_faulty { Some(Err(NOT_TEXT)) } else { is_last.then_some(Ok(())) };
        Ok(())
    }
}

impl<R: BufRead> Read for Decoded<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        while self.text.is_empty() {
            match self.end {
                None => self.decode_more()?,
                Some(Ok(())) => break,
                Some(Err(why)) => return Err(io::Error::new(io::ErrorKind::InvalidData, why)),
            }
        }
        self.text.read(to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_is_decoded_like_a_file_wherever_it_is_split() {
        for (bytes, text, is_sound) in [
            (&b""[..], "", true),
            (b"K\xc3\xb6ln", "Köln", true),
            (b"\xef\xbb\xbfK\xc3\xb6", "Kö", true),
            (b"\xff\xfeK\0\xf6\0\x3d\xd8\x00\xde", "Kö😀", true),
            (b"\xfe\xff\0K\0\xf6", "Kö", true),
            (b"a\nK\xf6ln", "a\nK", false),
            (b"K\0l\0", "K", false),
            (b"K\xc3", "K", false),
            (b"\xef\xbb", "", false),
            (b"\xff\xfeK\0l", "K", false),
            (b"\xff\xfe\0\0K\0\0\0", "", false),
        ] {
            assert_eq!(decode(bytes).ok().as_deref(), is_sound.then_some(text));
            for piece in 1..12 {
                let mut read = Vec::new();
                let mut stream = Decoded::new(io::BufReader::with_capacity(piece, bytes));
                let ended = stream.read_to_end(&mut read);
                assert_eq!((&*read, ended.is_ok()), (text.as_bytes(), is_sound), "{bytes:?}");
            }
        }
    }
}
