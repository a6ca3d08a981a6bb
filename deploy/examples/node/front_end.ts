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
const DEADLINE_MS = 10_000;

/** An operation throws this for error 404001: the hub does not have the device, and the call did not run. */
export class DeviceNotFound extends Error {}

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
    const channelOptions = {
      'grpc.service_config': JSON.stringify(SERVICE_CONFIG),
      // The default authority would be the whole address list, which is not a valid host.
      'grpc.default_authority': 'berth',
    };
    const [credentials, tlsOptions] = channelSecurity();
    this.lookups = channelTarget(endpoints).then(
      (target) => new berth.v1.LookupService(target, credentials, { ...channelOptions, ...tlsOptions }),
    );
  }

  /** Returns the device's hub and epoch. Rejects with a grpc.ServiceError if it has no hub. */
  async hubOf(deviceId: string): Promise<LookupResult__Output> {
    const lookups = await this.lookups;
    const answer = await new Promise<LookupResponse__Output>((resolve, reject) => {
      lookups.Lookup({ device_id: deviceId }, ...this.call(resolve, reject));
    });
    return answer.found!;
  }

  /** Runs an operation at the device's hub. If the device is not there, reports it and retries at its new hub. */
  async withDevice<T>(deviceId: string, operation: (hub: string) => Promise<T>): Promise<T> {
    const at = await this.hubOf(deviceId);
    try {
      return await operation(at.hub);
    } catch (error) {
      if (!(error instanceof DeviceNotFound)) throw error;
      // Berth queries Azure once for all callers that report this device.
      const seen = { device_id: deviceId, hub: at.hub, epoch: at.epoch, observation: 'HUB_OBSERVATION_NOT_FOUND' } as const;
      const lookups = await this.lookups;
      const told = await new Promise<ReportResponse__Output>((resolve, reject) => {
        lookups.Report(seen, ...this.call(resolve, reject));
      });
      if (!told.found || told.found.hub === at.hub) throw error;
      return operation(told.found.hub);
    }
  }

  async close() {
    (await this.lookups).close();
  }

  private call<T>(
    resolve: (answer: T) => void,
    reject: (error: Error) => void,
  ): [grpc.Metadata, grpc.CallOptions, (error: grpc.ServiceError | null, answer?: T) => void] {
    const metadata = new grpc.Metadata({ waitForReady: true });
    const options = { deadline: Date.now() + DEADLINE_MS };
    return [metadata, options, (error, answer) => (error ? reject(error) : resolve(answer!))];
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
