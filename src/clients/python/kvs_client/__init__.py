"""A client for kvs. Start with `Client`, or with `AsyncClient` if you use asyncio.

A `str` is stored as text, `bytes` as they are, and anything else as JSON. All times are in seconds.
"""

from .aio import AsyncClient, AsyncWatch
from .client import Client
from .complete import Completeness, SiteBehind
from .consumer import AsyncConsumer, Consumer, Gap, LogEntry
from .error import Error
from .lock import Lock
from .mirror import Mirror
from .reports import ABSENT, UNKNOWN, Report
from .value import Entry, Revision, Swap, Version
from .watch import Change, Watch

__all__ = [
    "ABSENT",
    "UNKNOWN",
    "AsyncClient",
    "AsyncConsumer",
    "AsyncWatch",
    "Change",
    "Client",
    "Completeness",
    "Consumer",
    "Entry",
    "Error",
    "Gap",
    "Lock",
    "LogEntry",
    "Mirror",
    "Report",
    "Revision",
    "SiteBehind",
    "Swap",
    "Version",
    "Watch",
]
