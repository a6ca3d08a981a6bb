// Finds the IoT hub of a device through a local `berth agent`.

import { Agent, type IncomingMessage, request } from 'node:http';
import { setTimeout as sleep } from 'node:timers/promises';
import { debuglog } from 'node:util';

const BATCH_MAX = 10_000;
const BODY_MAX = 16_384;
const NAMES_MAX = 256;
const URL_MAX = 65_534;
/** A longer delay makes a timer fire at once. */
const TIMEOUT_MAX = 2 ** 31 - 1;
/** A healthy watch has an event every 5 seconds. */
const SILENCE_MAX = 15_000;
/** The IoT Hub error codes of a rejected message. */
const AMQP_CODES: Record<string, number | undefined> = {
  'amqp:link:message-size-exceeded': 413_001,
  'amqp:not-found': 404_001,
  'amqp:resource-limit-exceeded': 403_004,
  'amqp:unauthorized-access': 401_002,
  'com.microsoft:device-container-throttled': 429_001,
};
const debug = debuglog('berth');
/** Converting each key again would take half of a batch's CPU time. */
const camelNames = new Map<string, string>();

/** An error from Berth. `reason` is stable, such as DEVICE_UNKNOWN. `status` is an HTTP status. */
export class BerthError extends Error {
  override readonly name = 'BerthError';
  readonly status: number;
  readonly reason: string;
  readonly retryable: boolean;
  readonly retryAfterMs?: number;

  constructor(problem: { status: number; reason: string; detail: string; retry_after_ms?: number }) {
    super(`${problem.reason}: ${problem.detail}`);
    this.status = problem.status;
    this.reason = problem.reason;
    this.retryable = problem.status === 429 || problem.status === 503;
    this.retryAfterMs = problem.retry_after_ms;
  }
}

/** A device's hub. Any source other than LINEARIZABLE may be out of date. */
export interface Location {
  deviceId: string;
  hub: string;
  stamp: string;
  status: string;
  epoch: number;
  revision: number;
  hubState: string;
  move: { migration: string; from: string; to: string; phase: string } | null;
  source: 'LINEARIZABLE' | 'BOUNDED' | 'LAST_KNOWN' | 'DPS';
  ageMs: number | null;
  /** Why this hub could lose a write or a message. */
  doubt?: 'SWITCHED' | 'RETURNING' | 'SEEN_ELSEWHERE';
}

/** A device without a hub. Unless `confirmed` is set, it may have one by now. */
export interface NoHub {
  deviceId: string;
  hub: null;
  status: string;
  confirmed: boolean;
}

export interface DeviceState {
  hub: string | null;
  stamp: string | null;
  status: string;
  scope: string | null;
  labels: Record<string, string>;
}

/** An event of a watch. Resume after the last `token` or `initialToken`. */
export type Change = {
  revision: number;
  time: string | null;
  actor: string | null;
  reason: string | null;
  migration: string | null;
  token?: string;
  initialToken?: string;
} & (
  | { type: 'device'; deviceId: string; epoch: number; before: DeviceState | null; after: DeviceState | null; initial: boolean }
  | { type: 'object' | 'restore' | 'progress' }
);

/** How a hub call failed: an IoT Hub error code, a status with its body, or `unreached` if nothing was sent. */
export type HubFailure = (({ code: number } | { status: number; body: string }) & { retryAfterMs?: number }) | { unreached: true };

export interface ClientOptions {
  /** The default is BERTH_AGENT, then 127.0.0.1:7450. */
  agent?: string;
  /** The default is 30 seconds. */
  timeoutMs?: number;
  /** Describes an operation's error. Errors of Azure's SDK need no `classify`. */
  classify?: (error: unknown) => HubFailure | undefined;
  /** Logs retries. By default, warnings go to the console, and NODE_DEBUG=berth shows the rest. */
  logger?: Logger;
}

export type Logger = Record<'debug' | 'info' | 'warn', (message: string) => void>;

export interface CallOptions {
  timeoutMs?: number;
  signal?: AbortSignal;
}

export type OperationKind = 'read' | 'method' | 'message' | 'write';

export interface DeviceOptions extends CallOptions {
  /** The default is a write. A write or a message waits while its hub could lose it, and fails with DEVICE_UNVERIFIED. */
  kind?: OperationKind;
  /** Lets a write or a message run wherever a method would. The device may then never get it. */
  acceptLoss?: boolean;
  /** Allows a retry after an unknown outcome. */
  repeatable?: boolean;
  /** Equals the kind `read`, which may also run at the device's previous hub. */
  onlyReads?: boolean;
}

/** `timeoutMs` limits each reconnection. An empty filter is an error. */
export interface WatchOptions extends CallOptions {
  hub?: string;
  stamp?: string;
  scope?: string;
  statuses?: string[];
  labels?: Record<string, string>;
  devices?: string[];
  /** A token, a revision, a time or an age. The default is the time of the first iteration. */
  after?: string | number;
  /** Lists the matching devices first. */
  initial?: boolean;
}

type Attempt = Location & { attempt: string; previousHub?: boolean; timeoutMs?: number };
type Request = [path: string, body?: object];
type Limit = { deadline: number; signal?: AbortSignal };

/** Share one client in a process. Its idle connections do not keep the process alive. */
export class Berth {
  readonly #pool = new Agent({ keepAlive: true });
  readonly #agent: URL;
  readonly #options: ClientOptions;
  readonly #log: Logger;

  constructor(options: ClientOptions = {}) {
    const agent = options.agent || process.env.BERTH_AGENT || '127.0.0.1:7450';
    const address = /^(?:http:\/\/)?([^/\s]+:\d+)\/?$/.exec(agent);
    if (!address) throw new TypeError(`the agent's address \`${agent}\` is not HOST:PORT; check BERTH_AGENT`);
    this.#agent = new URL(`http://${address[1]}`);
    this.#options = options;
    this.#log = options.logger ?? { debug, info: debug, warn: (message) => console.warn(`berth: ${message}`) };
  }

  /** Returns the device's hub. Rejects with a BerthError if it has none. */
  async lookup(deviceId: string, options: CallOptions = {}): Promise<Location> {
    const path = `/v1/lookup/${encodeURIComponent(deviceId)}`;
    return camelCase(await this.#call(() => [path], this.#limit(options), parse));
  }

  /** Returns one row for each ID, in order. */
  async lookupMany(deviceIds: readonly string[], options: CallOptions = {}): Promise<(Location | NoHub)[]> {
    const limit = this.#limit(options);
    const rows: (Location | NoHub)[] = [];
    for (let start = 0; start < deviceIds.length; start += BATCH_MAX) {
      const body = { device_ids: deviceIds.slice(start, start + BATCH_MAX) };
      rows.push(...(await this.#call(() => ['/v1/lookup', body], limit, parse<object[]>)).map(camelCase<Location | NoHub>));
    }
    return rows;
  }

  /**
   * Runs one hub call at the device's hub, and again if that is safe. Rejects with its last error when retries end.
   * An error with the property `berthError` may be temporary, and does not prove that the device is gone.
   */
  async withDevice<T>(
    deviceId: string,
    operation: (at: Location, signal: AbortSignal) => T | PromiseLike<T>,
    options: DeviceOptions = {},
  ): Promise<T> {
    const limit = this.#limit(options);
    const path = `/v1/lookup/${encodeURIComponent(deviceId)}`;
    const stated = kindQuery(options);
    let at = camelCase<Attempt>(await this.#call((ms) => [`${path}?timeout_ms=${ms}${stated}`], limit, parse));
    for (let last: unknown; ; ) {
      try {
        const detail = `device \`${deviceId}\` at \`${at.hub}\`: no response in time; the operation may have run`;
        const late = () => new BerthError({ status: 504, reason: 'DEADLINE_EXCEEDED', detail });
        return await within(at.timeoutMs ?? msUntil(limit), limit.signal, late, async (signal) => operation(at, signal));
      } catch (error) {
        if (!at.previousHub) last = error;
        const described = this.#options.classify?.(error) ?? classifyAzure(error);
        const { retryAfterMs, ...failure } = { retryAfterMs: undefined, ...described };
        const body = {
          attempt: at.attempt,
          failure: { ...failure, retry_after_ms: retryAfterMs },
          repeatable: options.repeatable ?? false,
          only_reads: options.onlyReads ?? false,
        };
        try {
          at = camelCase(await this.#call((ms) => ['/v1/retry', { ...body, timeout_ms: ms }], limit, parse, true));
        } catch (refusal) {
          limit.signal?.throwIfAborted();
          const isFinal = refusal instanceof BerthError && refusal.reason === 'RETRIES_ENDED' && refusal.retryAfterMs === undefined;
          if (!isFinal && !(last instanceof BerthError)) Reflect.set(Object(last), 'berthError', refusal);
          throw last;
        }
        this.#log.info(`retrying device \`${deviceId}\` at \`${at.hub}\` after ${Object(last).name}`);
      }
    }
  }

  /** Yields matching changes. It resumes without a gap, but can repeat events since the last token. */
  async *watch(options: WatchOptions = {}): AsyncGenerator<Change, void> {
    const { hub, stamp, scope, statuses, devices, after, initial, signal } = options;
    const query = new URLSearchParams(initial ? { initial: 'true' } : {});
    // An empty list becomes an empty value, which the agent refuses.
    const label = Object.entries(options.labels ?? {}).map((pair) => pair.join('='));
    if (options.labels && !(label.length || hub || stamp || scope || statuses || devices)) label.push('');
    const status = statuses?.length === 0 ? '' : statuses;
    for (const [key, values] of Object.entries({ hub, stamp, scope, status, label, after })) {
      for (const value of [values ?? []].flat()) query.append(key, String(value));
    }
    const body = devices === undefined || devices === null ? undefined : { device_ids: [devices].flat().map(String) };
    for (;;) {
      const response = await this.#call(() => [`/v1/watch?${query}`, body], this.#limit(options), async (open) => open, true);
      for await (const line of lines(response, signal)) {
        const event = JSON.parse(line);
        if (!event.type) {
          const error = new BerthError(event);
          if (error.retryable) break;
          throw error;
        }
        if (event.token ?? event.initial_token) {
          query.set('after', event.token ?? event.initial_token);
          query.delete('initial');
        }
        yield camelCase<Change>(event);
      }
      signal?.throwIfAborted();
      this.#log.info('reconnecting the watch');
      await sleep(100);
    }
  }

  #limit({ timeoutMs, signal }: CallOptions): Limit {
    return { deadline: performance.now() + Math.min(timeoutMs ?? this.#options.timeoutMs ?? 30_000, TIMEOUT_MAX), signal };
  }

  /** Repeats a request until the agent answers. All routes are safe to repeat. `patient` also waits out a 503. */
  async #call<T>(
    build: (ms: number) => Request,
    limit: Limit,
    read: (response: IncomingMessage) => Promise<T>,
    patient = false,
  ): Promise<T> {
    const { host } = this.#agent;
    let last: BerthError | undefined;
    for (let pause = 0; ; pause = Math.min(2 * pause + 10, 500)) {
      const ms = msUntil(limit);
      try {
        return await this.#send(build(ms), limit, read);
      } catch (cause) {
        limit.signal?.throwIfAborted();
        if (cause instanceof SyntaxError) {
          throw new BerthError({ status: 502, reason: 'INVALID_RESPONSE', detail: `${host} is no Berth agent; check BERTH_AGENT` });
        }
        if (cause instanceof BerthError && !(patient ? cause.retryable : cause.reason === 'OVERLOADED')) throw cause;
        const detail = `no response from ${host} (${cause}); check that \`berth agent\` runs there`;
        const error = cause instanceof BerthError ? cause : new BerthError({ status: 503, reason: 'AGENT_UNAVAILABLE', detail });
        // A try just before the deadline says less than the agent's earlier error.
        if (!last || last.reason === 'AGENT_UNAVAILABLE' || ms > 1000) last = error;
        if (performance.now() + pause + 1 >= limit.deadline) throw last;
        // The first failure is often only a closed idle connection.
        this.#log[pause === 10 ? 'warn' : 'debug'](`retrying after ${error.message}`);
      }
      await sleep(pause);
    }
  }

  /** Sends one request. The time limit and the signal apply until `read` has finished. */
  async #send<T>([path, body]: Request, limit: Limit, read: (response: IncomingMessage) => Promise<T>): Promise<T> {
    limit.signal?.throwIfAborted();
    if (path.length > URL_MAX) {
      const detail = `the URL has ${path.length} bytes, and the limit is ${URL_MAX}; shorten the device ID or the filter`;
      throw new BerthError({ status: 414, reason: 'INVALID_ARGUMENT', detail });
    }
    const ms = msUntil(limit);
    const json = body && JSON.stringify(body);
    const headers = { 'content-type': 'application/json', 'berth-timeout-ms': ms };
    // A URL would drop the IDs `.` and `..`, so the path is separate.
    const outgoing = request(this.#agent, { path, method: body ? 'POST' : 'GET', headers, agent: this.#pool });
    let response: IncomingMessage | undefined;
    const cancel = () => (response ?? outgoing).destroy(new Error('timed out'));
    const timer = setTimeout(cancel, ms);
    limit.signal?.addEventListener('abort', cancel);
    try {
      response = await new Promise<IncomingMessage>((resolve, reject) => {
        outgoing.on('response', resolve).on('error', reject).end(json);
      });
      if (response.statusCode === 200) return await read(response);
      const problem = await parse<ConstructorParameters<typeof BerthError>[0]>(response);
      const { host } = this.#agent;
      if (String(problem?.detail).includes('unknown field `timeout_ms`')) {
        problem.detail = `${host} is a node, not an agent; start \`berth agent\` and use its address`;
      } else if (problem?.reason === 'TLS_REQUIRED') {
        problem.detail += ` for \`berth agent\`, and check that ${host} is the agent, not a node`;
      }
      throw problem?.reason ? new BerthError(problem) : new SyntaxError();
    } finally {
      clearTimeout(timer);
      limit.signal?.removeEventListener('abort', cancel);
    }
  }
}

function kindQuery({ onlyReads, kind = onlyReads ? 'read' : undefined, acceptLoss }: DeviceOptions): string {
  if (onlyReads && kind !== 'read') throw new TypeError(`onlyReads contradicts the kind \`${kind}\`; remove one of them`);
  return (kind ? `&kind=${encodeURIComponent(kind)}` : '') + (acceptLoss ? '&accept_loss=true' : '');
}

function msUntil(limit: Limit): number {
  return Math.max(1, Math.floor(limit.deadline - performance.now()));
}

/** Rejects after `ms` or an abort, even if `run` ignores its signal. */
async function within<T>(ms: number, outer: AbortSignal | undefined, late: () => Error, run: (signal: AbortSignal) => Promise<T>) {
  outer?.throwIfAborted();
  const control = new AbortController();
  const aborted = new Promise<never>((_, reject) => control.signal.addEventListener('abort', () => reject(control.signal.reason)));
  const timer = setTimeout(() => control.abort(late()), ms);
  const forward = () => control.abort(outer?.reason);
  outer?.addEventListener('abort', forward);
  try {
    return await Promise.race([aborted, run(control.signal)]);
  } finally {
    clearTimeout(timer);
    outer?.removeEventListener('abort', forward);
  }
}

async function parse<T = object>(response: IncomingMessage): Promise<T> {
  const chunks: Buffer[] = [];
  // Events cost less CPU time than an async iterator.
  await new Promise((resolve, reject) => response.on('data', (chunk) => chunks.push(chunk)).on('end', resolve).on('error', reject));
  return JSON.parse(Buffer.concat(chunks).toString());
}

/** Yields complete lines until the stream ends, breaks, stays silent or is aborted. */
async function* lines(response: IncomingMessage, signal?: AbortSignal): AsyncGenerator<string> {
  const close = () => response.destroy();
  signal?.addEventListener('abort', close);
  let timer = setTimeout(close, SILENCE_MAX);
  try {
    let rest = '';
    for await (const chunk of response.setEncoding('utf8')) {
      const parts = (rest + chunk).split('\n');
      rest = parts.pop() ?? '';
      clearTimeout(timer);
      yield* parts;
      timer = setTimeout(close, SILENCE_MAX);
    }
  } catch {
    // The caller resumes from its last token.
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener('abort', close);
  }
}

/** Renames only the top level, because the keys of labels must stay unchanged. */
function camelCase<T>(document: object): T {
  const renamed: Record<string, unknown> = {};
  for (const key of Object.keys(document)) renamed[camelName(key)] = document[key as keyof object];
  return renamed as T;
}

function camelName(key: string): string {
  let name = camelNames.get(key);
  if (name === undefined) {
    name = key.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
    if (camelNames.size < NAMES_MAX) camelNames.set(key, name);
  }
  return name;
}

/** Recognizes the errors of azure-iothub without importing it. */
function classifyAzure(error: unknown): HubFailure | undefined {
  const { response, responseBody, syscall, errors, amqpError, condition } = Object(error);
  if (amqpError && amqpError !== error) return classifyAzure(amqpError);
  const code = AMQP_CODES[condition];
  if (code) return { code };
  if (typeof response?.statusCode === 'number' && typeof responseBody === 'string') {
    const wait = response.headers?.['retry-after'];
    const retryAfterMs = /^\d+$/.test(wait) ? wait * 1000 : undefined;
    return { status: response.statusCode, body: responseBody.slice(0, BODY_MAX), retryAfterMs };
  }
  // A host with several addresses gives one error for each.
  const call = syscall ?? errors?.[0]?.syscall;
  return call === 'connect' || call === 'getaddrinfo' ? { unreached: true } : undefined;
}
