// Follows its configuration, waits for a lock and counts its runs, for test_clients.py.

import { setTimeout as sleep } from 'node:timers/promises';
import { Client } from 'kvs-client';

// A stall of the machine must not fail a call or lose the lock. A frozen node must still time out.
const db = new Client({ retryFor: 90 });
const config = await db.mirror('config');
const work = async ({ token, held }) => {
  while (held() && config.get('config/stage') !== 'done') {
    const runs = await db.update('strong/runs', (n = 0) => Number(n) + 1);
    console.log(token, runs, config.get('config/stage'));
    await sleep(100);
  }
};
await db.lock('strong/leader', work, { ttl: 60 });
config.close();
