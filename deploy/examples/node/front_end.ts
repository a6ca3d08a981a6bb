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
import type { Consistency } from './generated/berth/v1/Consistency';
import type { FollowRequest } from './generated/berth/v1/FollowRequest';
import type { FollowResponse__Output } from './generated/berth/v1/FollowResponse';
import type { LookupResponse__Output } from './generated/berth/v1/LookupResponse';
import type { LookupResult__Output } from './generated/berth/v1/LookupResult';
import type { ProtoGrpcType } from './generated/follow_service';

// Any node serves any call. The retries skip an unavailable node and wait for an election.
const SERVICE_CONFIG = {
  loadBalancingConfig: [{ round_robin: {} }],
  methodConfig: [
    {
      name: [{ service: 'berth.v1.FollowService' }, { service: 'berth.v1.LookupService' }],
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
  'grpc.enable_http_proxy': 0,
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
// These reasons come with UNAVAILABLE, but from a node that has a quorum.
const DEVICE_REASONS = ['DEVICE_ENROLLING', 'DEVICE_UNVERIFIED'];
// An election, or a retry at another node, takes less than this.
const OUTAGE_AFTER_MS = 3000;
// Failures that are further apart belong to different outages.
const OUTAGE_GAP_MS = 10_000;
const OUTAGE_ATTEMPT_MS = 1000;
const PROBE_EVERY_MS = 2000;

const KINDS = {
  read: 'OPERATION_KIND_READ',
  method: 'OPERATION_KIND_METHOD',
  message: 'OPERATION_KIND_MESSAGE',
  write: 'OPERATION_KIND_WRITE',
} as const;

export type Kind = keyof typeof KINDS;
/** A step from a local lookup has only `call`. */
type Step = Partial<FollowResponse__Output>;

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

/** Makes one attempt of a call. */
function attempt<T>(
  timeoutMs: number,
  send: (metadata: grpc.Metadata, options: grpc.CallOptions, callback: grpc.requestCallback<T>) => void,
): Promise<T> {
  const metadata = new grpc.Metadata({ waitForReady: true });
  const options = { deadline: Date.now() + Math.ceil(timeoutMs) };
  return new Promise((resolve, reject) => {
    send(metadata, options, (error, response) => (error ? reject(error) : resolve(response!)));
  });
}

function parseFirstStep(text: string): Consistency {
  if (text === 'local') return { local: {} };
  const match = /^bounded:(\d+)s$/.exec(text);
  if (match) return { bounded: { seconds: match[1] } };
  throw new Error(`firstStep is '${text}'; use local, or an age in seconds such as bounded:5s`);
}

/** Returns true if the error may mean that the cluster has no quorum. */
function isUnanswered(error: grpc.ServiceError): boolean {
  if (error.code !== grpc.status.UNAVAILABLE && error.code !== grpc.status.DEADLINE_EXCEEDED) return false;
  const details = error.metadata.get('grpc-status-details-bin').join();
  return !DEVICE_REASONS.some((reason) => details.includes(reason));
}

/** Tracks how long every Follow has failed. One failure proves nothing, because its node may be isolated. */
class Outage {
  private firstFailure = 0;
  private lastFailure = -Infinity;
  private lastProbe = -Infinity;

  record(hasFailed: boolean): void {
    const now = performance.now();
    if (now - this.lastFailure > OUTAGE_GAP_MS) this.firstFailure = now;
    this.lastFailure = hasFailed ? now : -Infinity;
  }

  isActive(): boolean {
    const isRecent = performance.now() - this.lastFailure <= OUTAGE_GAP_MS;
    return isRecent && this.lastFailure - this.firstFailure >= OUTAGE_AFTER_MS;
  }

  /** Returns true if this caller should test whether the outage has ended. */
  takeProbe(): boolean {
    if (performance.now() - this.lastProbe < PROBE_EVERY_MS) return false;
    this.lastProbe = performance.now();
    return true;
  }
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

/** Asks Berth before each call to a hub. It caches nothing, because devices move. Share one in a process. */
export class Devices {
  private readonly stubs;
  private readonly outage = new Outage();

  constructor(endpoints: string[], protoFolder: string) {
    const options = { keepCase: true, longs: String, enums: String, oneofs: true, defaults: true };
    const read = protoLoader.loadSync('berth/v1/follow_service.proto', { ...options, includeDirs: [protoFolder] });
    const { berth } = grpc.loadPackageDefinition(read) as unknown as ProtoGrpcType;
    const [credentials, tlsOptions] = channelSecurity();
    const channelOptions = { ...CHANNEL_OPTIONS, ...tlsOptions };
    this.stubs = channelTarget(endpoints).then((target) => ({
      steps: new berth.v1.FollowService(target, credentials, channelOptions),
      lookups: new berth.v1.LookupService(target, credentials, channelOptions),
    }));
  }

  /** Returns the device's hub and epoch. Rejects with a grpc.ServiceError if it has no hub. */
  async hubOf(deviceId: string): Promise<LookupResult__Output> {
    const step = await this.ask({ device_id: deviceId, kind: KINDS.read }, performance.now() + DEADLINE_MS);
    return step.call!;
  }

  /**
   * Runs an operation at the device's hub, and follows the device if it moves.
   * DeviceNotFound and DeviceOffline are final. Any other error of the operation passes through.
   * Unless `acceptLoss` is set, a write or a message waits while its hub could lose it.
   * `allowStale` keeps reads and methods working without a quorum.
   * With `firstStep`, such as 'bounded:5s' or 'local', a replica may name the first hub. See docs/regions.md.
   * Omit it when you repeat a call that has failed, because the replica may name a dead hub.
   */
  async withDevice<T>(
    deviceId: string,
    operation: (hub: string) => Promise<T>,
    timeoutMs = DEADLINE_MS,
    { kind = 'write' as Kind, acceptLoss = false, allowStale = false, firstStep = '' } = {},
  ): Promise<T> {
    if (allowStale && kind !== 'read' && kind !== 'method') {
      throw new TypeError(`allowStale could lose a ${kind}; use it only with the kind read or method`);
    }
    const deadline = performance.now() + timeoutMs;
    let request: FollowRequest = { device_id: deviceId, kind: KINDS[kind], accept_loss: acceptLoss };
    if (firstStep) request.first_step = parseFirstStep(firstStep);
    let failure: Error | undefined;
    for (;;) {
      const step = await this.ask(request, deadline, allowStale);
      request = { device_id: deviceId, token: step.token };
      if (step.call) {
        try {
          return await operation(step.call.hub);
        } catch (error) {
          if (!(error instanceof DeviceNotFound || error instanceof DeviceOffline)) throw error;
          if (!step.token) throw new TryLater(`${deviceId}: Berth cannot confirm the hub; try again later`);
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
    for (const stub of Object.values(await this.stubs)) stub.close();
  }

  /** Repeats a request until Berth gives an answer or a final error. */
  private async ask(request: FollowRequest, deadline: number, allowStale = false): Promise<Step> {
    for (;;) {
      const timeoutMs = Math.min(ATTEMPT_MS, deadline - performance.now());
      try {
        if (allowStale && this.outage.isActive()) {
          return await this.askInOutage(request, Math.min(OUTAGE_ATTEMPT_MS, timeoutMs / 2));
        }
        return await this.follow(request, timeoutMs);
      } catch (error) {
        const { code, message } = error as grpc.ServiceError;
        if (!TEMPORARY_CODES.includes(code)) throw error;
        await wait(1000, deadline, message);
      }
    }
  }

  private async follow(request: FollowRequest, timeoutMs: number): Promise<Step> {
    const { steps } = await this.stubs;
    try {
      const step = await attempt<Step>(timeoutMs, (...rest) => steps.Follow(request, ...rest));
      // A weak first step can succeed without a quorum.
      if (!request.first_step) this.outage.record(false);
      return step;
    } catch (error) {
      this.outage.record(isUnanswered(error as grpc.ServiceError));
      throw error;
    }
  }

  /** Returns the hub that one node has stored, unless a probe ends the outage. */
  private async askInOutage(request: FollowRequest, timeoutMs: number): Promise<Step> {
    if (this.outage.takeProbe()) {
      delete request.first_step;
      try {
        return await this.follow(request, timeoutMs);
      } catch (error) {
        if (!this.outage.isActive()) throw error;
      }
    }
    const { lookups } = await this.stubs;
    const local = { device_id: request.device_id, consistency: { local: {} } };
    const { found } = await attempt<LookupResponse__Output>(timeoutMs, (...rest) => lookups.Lookup(local, ...rest));
    if (!found) throw new TryLater(`${request.device_id}: Berth has no quorum and knows no hub; try again later`);
    return { call: found };
  }
}

async function main() {
  const endpoints = (process.env.BERTH_ENDPOINTS ?? '127.0.0.1:7400').split(',');
  const devices = new Devices(endpoints, process.env.BERTH_PROTO ?? '../../../proto');
  for (const device of process.argv.slice(2)) {
    // A real operation would call the hub, for example to invoke a direct method.
    console.log(device, await devices.withDevice(device, async (hub) => hub, DEADLINE_MS, { kind: 'method' }));
  }
  await devices.close();
}

if (require.main === module) {
  main().catch((error) => {
    console.error(error.message);
    process.exit(1);
  });
}
