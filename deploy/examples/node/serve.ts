// Serves front_end.ts to ../python/test_moves.py. docs/reference/testing.md describes the contract.
// Build it as front_end.ts says, and then run this in ../python:
//
//     SERVICE='node ../node/build/serve.js' CASES=3 pytest

import { createServer, type IncomingMessage } from 'node:http';
import { text } from 'node:stream/consumers';
import { DeviceNotFound, DeviceOffline, Devices, TryLater } from './front_end';

type Answer = [status: number, body: string];

const { BERTH_ENDPOINTS = '', BERTH_PROTO = '../../../proto', FIRST_STEP, HUBS_URL, PORT } = process.env;
const devices = new Devices(BERTH_ENDPOINTS.split(','), BERTH_PROTO);

async function answer(request: IncomingMessage): Promise<Answer> {
  const { method, url = '' } = request;
  const [, route, device] = url.split('/');
  if (route === 'epochs') {
    const { epoch } = await devices.hubOf(device);
    return [200, JSON.stringify({ epoch: Number(epoch) })];
  }
  const body = (await text(request)) || undefined;

  async function callHub(hub: string): Promise<Answer> {
    const response = await fetch(`${HUBS_URL}/${hub}${url}`, { method, body });
    const result = await response.text();
    const error = response.headers.get('iothub-errorcode');
    if (error === 'DeviceNotFound') throw new DeviceNotFound(result);
    if (error === 'DeviceNotOnline') throw new DeviceOffline(result);
    return [response.status, result];
  }

  const kind = method === 'GET' ? 'read' : method === 'POST' ? 'method' : 'write';
  return devices.withDevice(device, callHub, undefined, { kind, firstStep: FIRST_STEP });
}

function describe(error: unknown): Answer {
  if (error instanceof DeviceNotFound) return [404, JSON.stringify({ errorCode: 404001 })];
  if (error instanceof DeviceOffline) return [404, JSON.stringify({ errorCode: 404103 })];
  return [error instanceof TryLater ? 503 : 500, String(error)];
}

createServer(async (request, response) => {
  const [status, body] = await answer(request).catch(describe);
  response.writeHead(status).end(body);
}).listen(Number(PORT), '127.0.0.1');
