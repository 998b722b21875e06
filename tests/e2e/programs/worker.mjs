// Follows its configuration, waits for a lock and counts its runs, for test_clients.py.

import { setTimeout as sleep } from 'node:timers/promises';
import { Client } from 'kvs-client';

const db = new Client();
const config = await db.mirror('config');
await db.lock('strong/leader', async ({ token, held }) => {
  while (held() && config.get('config/stage') !== 'done') {
    const runs = await db.update('strong/runs', (n = 0) => Number(n) + 1);
    console.log(token, runs, config.get('config/stage'));
    await sleep(100);
  }
});
config.close();
