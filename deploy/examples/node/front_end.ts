// Runs an operation at a device's IoT hub, even while the device moves. See docs/grpc.md.
//
//     npm install
//     npx proto-loader-gen-types --keepCase --longs=String --enums=String --oneofs --defaults \
//         --grpcLib=@grpc/grpc-js --includeDirs=../../../proto --outDir=generated berth/v1/follow_service.proto
//     npx tsc
//     BERTH_ENDPOINTS=127.0.0.1:7400 BERTH_PROTO=../../../proto node build/front_end.js meter-000001 meter-000002
//
// For TLS, set BERTH_TLS to a folder with ca.crt. To authenticate, add tls.crt and tls.key to the folder, or set
// BERTH_TOKEN_FILE or BERTH_TOKEN.

import { lookup } from 'node:dns/promises';
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import * as grpc from '@grpc/grpc-js';
import * as protoLoader from '@grpc/proto-loader';
import type { FollowRequest } from './generated/berth/v1/FollowRequest';
import type { FollowResponse__Output } from './generated/berth/v1/FollowResponse';
import type { LookupResult__Output } from './generated/berth/v1/LookupResult';
import type { ProtoGrpcType } from './generated/follow_service';

// Any node serves any call. The retries skip an unavailable node and wait for an election.
const SERVICE_CONFIG = {
  loadBalancingConfig: [{ round_robin: {} }],
  methodConfig: [
    {
      name: [{ service: 'berth.v1.FollowService' }],
      retryPolicy: {
        maxAttempts: 5,
        initialBackoff: '0.05s',
        maxBackoff: '1s',
        backoffMultiplier: 2,
        retryableStatusCodes: ['UNAVAILABLE'],
      },
    },
  ],
};
const CHANNEL_OPTIONS = {
  'grpc.service_config': JSON.stringify(SERVICE_CONFIG),
  // The default authority would be the whole address list, which is not a valid host.
  'grpc.default_authority': 'berth',
  // Only pings take a frozen node out of the rotation.
  'grpc.keepalive_time_ms': 2000,
  'grpc.keepalive_timeout_ms': 2000,
  'grpc.keepalive_permit_without_calls': 1,
  'grpc.max_reconnect_backoff_ms': 2000,
};
const DEADLINE_MS = 30_000;
// A node waits up to four seconds for Azure.
const ATTEMPT_MS = 6000;
const TEMPORARY_CODES = [grpc.status.UNAVAILABLE, grpc.status.DEADLINE_EXCEEDED, grpc.status.RESOURCE_EXHAUSTED];

/** An operation throws this for error 404001: the hub does not have the device, and the call did not run. */
export class DeviceNotFound extends Error {
  readonly observation = 'HUB_OBSERVATION_NOT_FOUND';
}

/** An operation throws this for error 404103: the device is not connected, and the call did not run. */
export class DeviceOffline extends Error {
  readonly observation = 'HUB_OBSERVATION_OFFLINE';
}

/** The operation has not run, and the device may still exist. */
export class TryLater extends Error {}

/** Sleeps, or throws TryLater if no time would be left. */
async function wait(ms: number, deadline: number, cause: string): Promise<void> {
  if (performance.now() + ms >= deadline) throw new TryLater(`${cause}; try again later`);
  await sleep(ms);
}

/**
 * Builds a gRPC target from HOST:PORT endpoints. A host is a name, an IPv4 address or an IPv6 address in brackets.
 * gRPC resolves a single name again when it reconnects. Names in a list are resolved once, here.
 */
async function channelTarget(endpoints: string[]): Promise<string> {
  if (endpoints.length === 1) return `dns:${endpoints[0].trim()}`;
  const addresses = [];
  for (const endpoint of endpoints) {
    const [, host, port] = /^\[?(.+?)\]?:(\d+)$/.exec(endpoint.trim()) ?? [];
    if (!host) throw new Error(`endpoint ${endpoint} is not HOST:PORT`);
    try {
      for (const found of await lookup(host, { all: true })) addresses.push({ ...found, port });
    } catch (error) {
      // A node that is down may have no DNS record.
      console.error(`cannot resolve ${endpoint}: ${error}`);
    }
  }
  if (addresses.length === 0) throw new Error('no endpoint has an address; check the host names');
  if (addresses.every((a) => a.family === 4)) return `ipv4:${addresses.map((a) => `${a.address}:${a.port}`).join(',')}`;
  // A target has one address family, so IPv4 addresses are mapped to IPv6.
  return `ipv6:${addresses.map((a) => `[${a.family === 4 ? '::ffff:' : ''}${a.address}]:${a.port}`).join(',')}`;
}

/** Returns the bearer token, or an empty string if none is configured. */
function readToken(): string {
  const path = process.env.BERTH_TOKEN_FILE;
  const token = (path ? readFileSync(path, 'utf8') : (process.env.BERTH_TOKEN ?? '')).trim();
  if (path && !token) throw new Error(`the token file ${path} is empty`);
  if (/[^!-~]/.test(token)) throw new Error('the token must be one line of ASCII text without spaces');
  return token;
}

/** Reads the token for each call, so that another program can renew the file. */
function addToken(_call: unknown, callback: (error: Error | null, metadata: grpc.Metadata) => void): void {
  const metadata = new grpc.Metadata();
  metadata.set('authorization', `Bearer ${readToken()}`);
  callback(null, metadata);
}

/** Returns TLS credentials and their channel options if BERTH_TLS is set, and plain credentials otherwise. */
function channelSecurity(): [grpc.ChannelCredentials, grpc.ChannelOptions] {
  const folder = process.env.BERTH_TLS;
  if (!folder) {
    if (readToken()) throw new Error('a token requires TLS; set BERTH_TLS');
    return [grpc.credentials.createInsecure(), {}];
  }
  const identity = existsSync(join(folder, 'tls.crt')) ? ['tls.key', 'tls.crt'] : [];
  const [authority, key, certificate] = ['ca.crt', ...identity].map((file) => readFileSync(join(folder, file)));
  const tls = grpc.credentials.createSsl(authority, key, certificate);
  const credentials = readToken() ? tls.compose(grpc.credentials.createFromMetadataGenerator(addToken)) : tls;
  // Every node's certificate has this name, regardless of the node's address.
  const name = process.env.BERTH_TLS_NAME || 'node.berth.internal';
  return [credentials, { 'grpc.ssl_target_name_override': name, 'grpc.default_authority': name }];
}

/** Asks Berth before each call to a hub. It caches nothing, because devices move. */
export class Devices {
  private readonly stub;

  constructor(endpoints: string[], protoFolder: string) {
    const options = { keepCase: true, longs: String, enums: String, oneofs: true, defaults: true };
    const read = protoLoader.loadSync('berth/v1/follow_service.proto', { ...options, includeDirs: [protoFolder] });
    const { berth } = grpc.loadPackageDefinition(read) as unknown as ProtoGrpcType;
    const [credentials, tlsOptions] = channelSecurity();
    this.stub = channelTarget(endpoints).then(
      (target) => new berth.v1.FollowService(target, credentials, { ...CHANNEL_OPTIONS, ...tlsOptions }),
    );
  }

  /** Returns the device's hub and epoch. Rejects with a grpc.ServiceError if it has no hub. */
  async hubOf(deviceId: string): Promise<LookupResult__Output> {
    const step = await this.ask({ device_id: deviceId }, performance.now() + DEADLINE_MS);
    return step.call!;
  }

  /**
   * Runs an operation at the device's hub, and follows the device if it moves.
   * DeviceNotFound and DeviceOffline are final. Any other error of the operation passes through.
   */
  async withDevice<T>(deviceId: string, operation: (hub: string) => Promise<T>, timeoutMs = DEADLINE_MS): Promise<T> {
    const deadline = performance.now() + timeoutMs;
    let request: FollowRequest = { device_id: deviceId };
    let failure: Error | undefined;
    for (;;) {
      const step = await this.ask(request, deadline);
      request = { device_id: deviceId, token: step.token };
      if (step.call) {
        try {
          return await operation(step.call.hub);
        } catch (error) {
          if (!(error instanceof DeviceNotFound || error instanceof DeviceOffline)) throw error;
          failure = error;
          request.observation = error.observation;
        }
      } else if (step.wait_ms) {
        await wait(step.wait_ms, deadline, `${deviceId} is not reachable yet`);
      } else if (step.stop?.temporary) {
        throw new TryLater(`${deviceId}: ${step.stop.reason}; try again later`);
      } else {
        throw failure;
      }
    }
  }

  async close() {
    (await this.stub).close();
  }

  /** Repeats a request until Berth gives an answer or a final error. */
  private async ask(request: FollowRequest, deadline: number): Promise<FollowResponse__Output> {
    const stub = await this.stub;
    for (;;) {
      const metadata = new grpc.Metadata({ waitForReady: true });
      const options = { deadline: Date.now() + Math.ceil(Math.min(ATTEMPT_MS, deadline - performance.now())) };
      try {
        return await new Promise((resolve, reject) => {
          stub.Follow(request, metadata, options, (error, step) => (error ? reject(error) : resolve(step!)));
        });
      } catch (error) {
        const { code, message } = error as grpc.ServiceError;
        if (!TEMPORARY_CODES.includes(code)) throw error;
        await wait(1000, deadline, message);
      }
    }
  }
}

async function main() {
  const endpoints = (process.env.BERTH_ENDPOINTS ?? '127.0.0.1:7400').split(',');
  const devices = new Devices(endpoints, process.env.BERTH_PROTO ?? '../../../proto');
  for (const device of process.argv.slice(2)) {
    // A real operation would call the hub, for example to invoke a direct method.
    console.log(device, await devices.withDevice(device, async (hub) => hub));
  }
  await devices.close();
}

if (require.main === module) {
  main().catch((error) => {
    console.error(error.message);
    process.exit(1);
  });
}
