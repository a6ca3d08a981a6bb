// Calls a device at its current hub. Needs a running `berth agent`.
//
//   npm install ./berth-client-*.tgz azure-iothub typescript@7 @types/node@26
//   npx tsc service.mts --strict --skipLibCheck --module nodenext --types node
//   node service.mjs DEVICE read|update|method|send
//
// IOTHUB_CONNECTION_STRINGS has one connection string for each hub, separated by spaces.

import iothub from 'azure-iothub';
import { Berth } from 'berth-client';

function connection(hub: string): string {
  const found = process.env.IOTHUB_CONNECTION_STRINGS?.split(/\s+/).find((text) => text.split(';').includes(`HostName=${hub}`));
  if (!found) throw new Error(`add ${hub} to IOTHUB_CONNECTION_STRINGS`);
  return found;
}

const registry = (hub: string) => iothub.Registry.fromConnectionString(connection(hub));
const clients = new Map<string, iothub.Client>();

function client(hub: string): iothub.Client {
  const found = clients.get(hub) ?? iothub.Client.fromConnectionString(connection(hub));
  // The SDK would repeat a call that may have run.
  found.setRetryPolicy({ shouldRetry: () => false, nextRetryTimeout: () => -1 });
  clients.set(hub, found);
  return found;
}

const berth = new Berth({ logger: console });
const [device, action] = process.argv.slice(2);
if (action === 'read') {
  const twin = await berth.withDevice(device, (at) => registry(at.hub).getTwin(device), { kind: 'read' });
  console.log('ETag', twin.responseBody.etag);
} else if (action === 'update') {
  const twin = await berth.withDevice(device, (at) => registry(at.hub).updateTwin(device, { tags: { checked: true } }, '*'));
  console.log('ETag', twin.responseBody.etag);
} else if (action === 'method') {
  const ping = { methodName: 'ping', responseTimeoutInSeconds: 10 };
  const { result } = await berth.withDevice(device, (at) => client(at.hub).invokeDeviceMethod(device, ping), { kind: 'method' });
  console.log('status', result.status);
} else if (action === 'send') {
  await berth.withDevice(device, (at) => client(at.hub).send(device, 'hello'), { kind: 'message' });
  console.log('sent');
} else {
  console.error('usage: service.mjs DEVICE read|update|method|send');
  process.exitCode = 1;
}
await Promise.all([...clients.values()].map((open) => open.close()));
