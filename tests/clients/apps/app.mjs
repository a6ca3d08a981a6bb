// Runs the requests of tests/clients/apps.py with the TypeScript client and Azure's SDK.

import { appendFileSync, existsSync, readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { Berth, BerthError } from 'berth-client';

// Only `require` searches NODE_PATH.
const load = createRequire(import.meta.url);
/** @type {typeof import('azure-iothub')} */
const { Client, Registry } = load('azure-iothub');
/** @type {typeof import('azure-iot-common')} */
const { NoRetry } = load('azure-iot-common');

const berth = new Berth();
/** @type {AsyncGenerator<import('berth-client').Change, void>} */
let changes;

/**
 * @param {any} request
 * @param {import('berth-client').Location} at
 */
async function callHub(request, at) {
  appendFileSync(request.trace, `${at.hub}\n`);
  const hold = `${request.trace}.hold${readFileSync(request.trace, 'utf8').trim().split('\n').length}`;
  while (existsSync(hold)) await sleep(50);
  const connection = `HostName=${at.hub};${request.credential}`;
  const registry = Registry.fromConnectionString(connection);
  if (request.action === 'read') return (await registry.getTwin(at.deviceId)).responseBody.deviceId;
  if (request.action === 'update') return (await registry.updateTwin(at.deviceId, { tags: { a: 1 } }, '*')).responseBody.deviceId;
  const client = Client.fromConnectionString(connection);
  client.setRetryPolicy(new NoRetry());
  if (request.action === 'send') {
    await client.send(at.deviceId, 'hello').finally(() => client.close());
    return at.deviceId;
  }
  const method = { methodName: 'echo', payload: at.deviceId, responseTimeoutInSeconds: 5 };
  return (await client.invokeDeviceMethod(at.deviceId, method)).result.payload;
}

/** @param {any} request */
async function run(request) {
  const client = request.agent ? new Berth({ agent: request.agent }) : berth;
  const { device, devices, labels, after, initial, timeout_ms: timeoutMs } = request;
  const { kind, accept_loss: acceptLoss, repeatable, only_reads: onlyReads } = request;
  switch (request.op) {
    case 'lookup':
      return client.lookup(device, { timeoutMs });
    case 'lookup_many':
      return client.lookupMany(devices, { timeoutMs });
    case 'with_device':
      return client.withDevice(device, (at) => callHub(request, at), { kind, acceptLoss, repeatable, onlyReads, timeoutMs });
    case 'watch':
      await changes?.return();
      changes = client.watch({ hub: request.hub, devices, labels, after, initial, timeoutMs });
  }
  return (await changes.next()).value;
}

/** @param {any} error */
function describe(error) {
  if (error instanceof BerthError) return { reason: error.reason, retryable: error.retryable, message: error.message };
  return { hub_status: error.response?.statusCode, is_final: !error.berthError, message: String(error) };
}

for await (const line of createInterface(process.stdin)) {
  const request = JSON.parse(line);
  run(request)
    .then(
      (result) => ({ result }),
      (error) => ({ error: describe(error) }),
    )
    .then((response) => console.log(JSON.stringify({ id: request.id, ...response })));
}
