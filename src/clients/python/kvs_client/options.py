"""A client's settings: its nodes and its token.

Errors never quote a setting, because any of them may be a secret in the wrong place.
"""

from __future__ import annotations

import os
import ssl
from contextlib import suppress
from typing import Union
from urllib.parse import SplitResult, urlsplit

File = Union[str, "os.PathLike[str]"]

TOKEN_FILE_BYTES_MAX = 64 << 10  # a node accepts no more for all the headers of a request


def parse_urls(text: str | None) -> list[SplitResult]:
    text = text or os.environ.get("KVS_URL") or "http://127.0.0.1:8080"
    if any(mark in text for mark in "@?#"):
        raise ValueError("a node's URL cannot have a user name, a query or a fragment")
    urls = [urlsplit(one.strip().rstrip("/")) for one in text.split(",")]
    if any(url.scheme not in ("http", "https") for url in urls):
        raise ValueError("each URL must start with http:// or https://")
    return urls


def tls_context(urls: list[SplitResult], ca: File | None) -> ssl.SSLContext | None:
    ca = ca or os.environ.get("KVS_CA") or None
    needs_tls = ca or any(url.scheme == "https" for url in urls)
    return ssl.create_default_context(cafile=ca) if needs_tls else None


class Token:
    def __init__(self, text: str | None, file: File | None) -> None:
        if text and file:
            raise ValueError("pass either token or token_file, not both")
        if not file:
            text = text or os.environ.get("KVS_TOKEN")
        self.file = None if text else file or os.environ.get("KVS_TOKEN_FILE")
        self._text = _checked(_read(self.file) if self.file else text or "")

    def header(self) -> dict[str, str]:
        if self.file:
            # The file may be missing, empty or malformed for a moment while it is replaced.
            with suppress(OSError, ValueError):
                self._text = _checked(_read(self.file)) or self._text
        return {"Authorization": f"Bearer {self._text}"} if self._text else {}


def _read(file: File) -> str:
    try:
        with open(file, "rb") as opened:
            content = opened.read(TOKEN_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise OSError(error.errno, f"cannot read the token file: {error.strerror}") from None
    if len(content) > TOKEN_FILE_BYTES_MAX:
        raise ValueError("cannot read the token file: it is larger than 64 KiB")
    return content.decode(errors="replace")


def _checked(token: str) -> str:
    """The HTTP library would quote a header that it refuses."""
    token = token.strip()
    if not (token.isascii() and token.isprintable()):
        raise ValueError("the token contains invalid characters, such as a line break")
    return token
