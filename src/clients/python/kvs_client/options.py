"""A client's settings: its nodes and its token.

Errors never quote a setting, because any of them may be a secret in the wrong place. They do name a
file that exists.
"""

from __future__ import annotations

import codecs
import os
import ssl
from contextlib import suppress
from typing import Union
from urllib.parse import SplitResult, urlsplit

File = Union[str, "os.PathLike[str]"]

TOKEN_FILE_BYTES_MAX = 64 << 10  # a node accepts no more for all the headers of a request
CA_FILE_BYTES_MAX = 16 << 20  # many times the size of a system's trust store


def parse_urls(text: str | None) -> list[SplitResult]:
    text = text or os.environ.get("KVS_URL") or "http://127.0.0.1:8080"
    if any(mark in text for mark in "@?#"):
        raise ValueError("a node's URL cannot have a user name, a query or a fragment")
    urls = [urlsplit(one.strip().rstrip("/")) for one in text.split(",")]
    if not all(map(_is_address, urls)):
        raise ValueError("each URL must start with http:// or https://, and name a host")
    return urls


def _is_address(url: SplitResult) -> bool:
    try:
        return url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0
    except ValueError:  # the port is not a number
        return False


def tls_context(urls: list[SplitResult], ca: File | None) -> ssl.SSLContext | None:
    ca = ca or os.environ.get("KVS_CA") or None
    if not ca:
        return ssl.create_default_context() if any(it.scheme == "https" for it in urls) else None
    # `ssl` only takes ASCII. The rest is comments, or the marks of files that were joined.
    pem = _read("CA", ca, CA_FILE_BYTES_MAX).encode("ascii", "ignore").decode()
    try:
        # An empty string would stand for the system's CAs.
        return ssl.create_default_context(cadata=pem + "\n")
    except ssl.SSLError:
        problem = "contains no certificate in PEM, or has lost its line breaks"
        raise ValueError(f"{os.fspath(ca)} {problem}") from None


class Token:
    def __init__(self, text: str | None, file: File | None) -> None:
        if text and file:
            raise ValueError("pass either token or token_file, not both")
        if not file:
            text = text or os.environ.get("KVS_TOKEN")
        self.file = None if text else file or os.environ.get("KVS_TOKEN_FILE")
        self._text = _read_token(self.file) if self.file else _checked(text or "")

    def header(self) -> dict[str, str]:
        if self.file:
            # The file may be missing, empty or malformed for a moment while it is replaced.
            with suppress(OSError, ValueError):
                self._text = _read_token(self.file) or self._text
        return {"Authorization": f"Bearer {self._text}"} if self._text else {}


def _read_token(file: File) -> str:
    return _checked(_read("token", file, TOKEN_FILE_BYTES_MAX))


def _read(kind: str, file: File, bytes_max: int) -> str:
    """Decodes UTF-8, or UTF-16 that begins with a byte-order mark, and removes the mark."""
    lead = f"cannot read the {kind} file"
    if os.path.exists(file):
        lead += f": {os.fspath(file)}"
    try:
        with open(file, "rb") as opened:
            content = opened.read(bytes_max + 1)
    except OSError as error:
        raise OSError(error.errno, f"{lead}: {error.strerror}") from None
    if len(content) > bytes_max:
        raise ValueError(f"{lead}: it is larger than {bytes_max >> 10} KiB")
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    with suppress(UnicodeError):
        if "\0" not in (text := content.decode("utf-16" if is_utf16 else "utf-8-sig")):
            return text
    raise ValueError(f"{lead}: it is not text in UTF-8 or UTF-16; save it as UTF-8")


def _checked(token: str) -> str:
    """The HTTP library would quote a header that it refuses."""
    token = token.strip()
    if not (token.isascii() and token.isprintable()):
        raise ValueError("the token contains invalid characters, such as a line break")
    return token
