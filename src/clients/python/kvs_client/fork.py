"""A forked process has a copy of its parent's clients, but none of their threads."""

import os
import sys
import threading

# Guards all that threads share. A fork takes it too, so that no child inherits half a change.
GUARD = threading.RLock()

if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=GUARD.acquire, after_in_parent=GUARD.release, after_in_child=GUARD.release
    )


def check_uwsgi() -> None:
    """uWSGI forks without telling Python, and older versions stop all threads between requests."""
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi and not (uwsgi.has_threads and (uwsgi.worker_id() or uwsgi.mule_id())):
        raise RuntimeError(
            "a kvs mirror would never be updated here; "
            "start uWSGI with --enable-threads and --lazy-apps"
        )
