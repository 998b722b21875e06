"""A client for kvs. Start with `Client`.

A `str` is stored as text, `bytes` as they are, and anything else as JSON. All times are in seconds.
"""

from .client import Client
from .error import Error
from .lock import Lock
from .mirror import Mirror
from .value import Entry, Revision, Swap, Version
from .watch import Change, Watch

__all__ = [
    "Change",
    "Client",
    "Entry",
    "Error",
    "Lock",
    "Mirror",
    "Revision",
    "Swap",
    "Version",
    "Watch",
]
