"""Follows its configuration, waits for a lock and counts its runs, for test_clients.py."""

import time
import kvs_client

# A stall of the machine must not fail a call or lose the lock. A frozen node must still time out.
db = kvs_client.Client(retry_for=90)
config = db.mirror("config")
with db.lock("strong/leader", ttl=60) as lock:
    while lock.held and (stage := config.get("config/stage")) != "done":
        runs = db.update("strong/runs", lambda n: int(n) + 1, default=0)
        print(lock.token, runs, stage, flush=True)
        time.sleep(0.1)
