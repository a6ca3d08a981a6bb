// Finds the IoT hub that a device is on now, as a front-end does before it calls the device.
//
//     npm install
//     npx proto-loader-gen-types --keepCase --longs=String --enums=String --oneofs --defaults \
//         --grpcLib=@grpc/grpc-js --includeDirs=../../../proto --outDir=generated berth/v1/lookup_service.proto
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
import type { LookupResponse__Output } from './generated/berth/v1/LookupResponse';
import type { LookupResult__Output } from './generated/berth/v1/LookupResult';
import type { ReportResponse__Output } from './generated/berth/v1/ReportResponse';
import type { ProtoGrpcType } from './generated/lookup_service';

// Any node serves any lookup. The retries skip an unavailable node and wait for an election.
const SERVICE_CONFIG = {
  loadBalancingConfig: [{ round_robin: {} }],
  methodConfig: [
    {
      name: [{ service: 'berth.v1.LookupService' }],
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
// A report waits up to four seconds for Azure.
const ATTEMPT_MS = 6000;
// A moving device connects within seconds. One that is switched off would only tie up its callers.
const OFFLINE_MS = 8000;
const TEMPORARY_CODES = [grpc.status.UNAVAILABLE, grpc.status.DEADLINE_EXCEEDED, grpc.status.RESOURCE_EXHAUSTED];

/** An operation throws this for error 404001: the hub does not have the device, and the call did not run. */
export class DeviceNotFound extends Error {}

/** An operation throws this for error 404103: the device is not connected, and the call did not run. */
export class DeviceOffline extends Error {}

/** The operation has not run, and the device may still exist. */
export class TimeoutError extends Error {}

/** Paces the retries of one call. */
class Deadline {
  private readonly started = performance.now();

  constructor(private readonly ms: number) {}

  elapsed(): number {
    return performance.now() - this.started;
  }

  remaining(): number {
    return this.ms - this.elapsed();
  }

  /** Throws TimeoutError if no time would be left. The pauses grow, so that a late device costs few hub calls. */
  async wait(cause: string, atLeastMs = 0): Promise<void> {
    const pause = Math.max(atLeastMs, 1000, Math.min(this.elapsed() / 5, this.remaining() / 2));
    if (pause >= this.remaining()) throw new TimeoutError(`${cause}; try again later`);
    await sleep(pause);
  }
}

type Send<T> = (metadata: grpc.Metadata, options: grpc.CallOptions, callback: grpc.requestCallback<T>) => void;

/** Calls Berth until it gives an answer or a final error. */
async function ask<T>(send: Send<T>, deadline: Deadline): Promise<T> {
  for (;;) {
    const metadata = new grpc.Metadata({ waitForReady: true });
    const options = { deadline: Date.now() + Math.ceil(Math.min(ATTEMPT_MS, deadline.remaining())) };
    try {
      return await new Promise<T>((resolve, reject) => {
        send(metadata, options, (error, answer) => (error ? reject(error) : resolve(answer!)));
      });
    } catch (error) {
      const { code, message } = error as grpc.ServiceError;
      if (!TEMPORARY_CODES.includes(code)) throw error;
      await deadline.wait(message);
    }
  }
}

/** Returns true if the hub's "not found" stands for a device that no migration is moving. */
function isFinal(report: ReportResponse__Output): boolean {
  if (report.finding === 'REPORT_FINDING_NOT_VERIFIED') return !report.retry_after;
  if (!report.negative) return false;
  return report.negative.kind !== 'NEGATIVE_KIND_ENROLLING' && report.drift !== 'DRIFT_CLASS_PENDING';
}

function isMoving(at?: LookupResult__Output | null): boolean {
  return !!at?.move && at.move.phase !== 'MEMBER_PHASE_STAGED';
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

/** Looks up the device for each call. It caches nothing, because devices move. */
export class Devices {
  private readonly lookups;

  constructor(endpoints: string[], protoFolder: string) {
    const options = { keepCase: true, longs: String, enums: String, oneofs: true, defaults: true };
    const read = protoLoader.loadSync('berth/v1/lookup_service.proto', { ...options, includeDirs: [protoFolder] });
    const { berth } = grpc.loadPackageDefinition(read) as unknown as ProtoGrpcType;
    const [credentials, tlsOptions] = channelSecurity();
    this.lookups = channelTarget(endpoints).then(
      (target) => new berth.v1.LookupService(target, credentials, { ...CHANNEL_OPTIONS, ...tlsOptions }),
    );
  }

  /** Returns the device's hub and epoch. Rejects with a grpc.ServiceError if it has no hub. */
  async hubOf(deviceId: string, deadline = new Deadline(DEADLINE_MS)): Promise<LookupResult__Output> {
    const lookups = await this.lookups;
    const answer = await ask<LookupResponse__Output>((...call) => lookups.Lookup({ device_id: deviceId }, ...call), deadline);
    return answer.found!;
  }

  /** Runs an operation at the device's hub, and follows the device if it moves. DeviceNotFound is final. */
  async withDevice<T>(deviceId: string, operation: (hub: string) => Promise<T>, timeoutMs = DEADLINE_MS): Promise<T> {
    const deadline = new Deadline(timeoutMs);
    let at = await this.hubOf(deviceId, deadline);
    let offlineUntil: number | undefined;
    for (;;) {
      try {
        return await operation(at.hub);
      } catch (error) {
        if (error instanceof DeviceNotFound) {
          offlineUntil = undefined;
          const next = await this.follow(deviceId, at, deadline);
          if (!next) throw error;
          at = next;
        } else if (error instanceof DeviceOffline) {
          offlineUntil ??= deadline.elapsed() + OFFLINE_MS;
          if (deadline.elapsed() > offlineUntil || !isMoving(await this.hubOf(deviceId, deadline))) throw error;
          await deadline.wait(`${deviceId} is moving, and has not connected yet`);
          at = await this.hubOf(deviceId, deadline);
        } else {
          throw error;
        }
      }
    }
  }

  async close() {
    (await this.lookups).close();
  }

  /** Reports that a hub lacks the device. Returns the mapping to call next, or null if the device is gone. */
  private async follow(deviceId: string, at: LookupResult__Output, deadline: Deadline): Promise<LookupResult__Output | null> {
    const seen = { device_id: deviceId, hub: at.hub, epoch: at.epoch, observation: 'HUB_OBSERVATION_NOT_FOUND' } as const;
    const lookups = await this.lookups;
    for (;;) {
      // Berth queries Azure once for all callers that report this device.
      const report = await ask<ReportResponse__Output>((...call) => lookups.Report(seen, ...call), deadline);
      if (report.found && report.found.hub !== at.hub) return report.found;
      const moving = isMoving(at) || isMoving(report.found);
      if (isFinal(report) && !moving) return null;
      const { seconds = 0, nanos = 0 } = report.retry_after ?? {};
      await deadline.wait(report.problem || `${deviceId} has not arrived at ${at.hub}`, Number(seconds) * 1000 + nanos / 1e6);
      // Until Berth can verify the report, another call would only spend the hub's quota.
      if (moving || report.finding !== 'REPORT_FINDING_NOT_VERIFIED') return this.hubOf(deviceId, deadline);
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
