// The functions of lictor's `script` plugin. `fetch`, `console`, `URL` and the other names that browsers have too get
// their types from TypeScript's own library.

type Data = string | Uint8Array | ArrayBuffer | number[];
/** A number, a number in a string, or a boolean for 1 or 0. */
type MetricValue = number | string | boolean | undefined;
type Labels = Record<string, string | number>;

interface Thresholds {
  warning_above?: number | string;
  critical_above?: number | string;
  warning_below?: number | string;
  critical_below?: number | string;
}

interface CharsetOption {
  /** The encoding of text, such as "latin1". It is detected by default. */
  charset?: string;
}

interface SocketOptions extends CharsetOption {
  /** The limit for each wait. The default is 5. */
  timeout_seconds?: number;
}

interface RequestOptions extends SocketOptions {
  username?: string;
  password?: string;
  auth?: "auto" | "basic" | "digest";
}

/** The options that `fetch` has in addition to those of a browser. */
interface RequestInit extends RequestOptions {}

interface HttpOptions extends RequestOptions {
  headers?: Record<string, string> | Headers;
  /** Also returns a response with a status of 400 or more, instead of throwing an error. */
  any_status?: boolean;
  follow_redirects?: boolean;
}

interface HttpResponse {
  status: number;
  ok: boolean;
  redirected: boolean;
  /** The names are in lowercase. */
  headers: Record<string, string>;
  text(): string;
  json(): any;
  bytes(): Uint8Array;
  arrayBuffer(): ArrayBuffer;
}

interface PortOptions extends SocketOptions {
  baud?: number;
  data_bits?: number;
  stop_bits?: number;
  parity?: "none" | "even" | "odd";
}

interface Connection {
  write(data: Data): void;
  /** Waits for data, and reads until the peer pauses. */
  read(options?: { idle_seconds?: number }): string;
  /** Reads exactly this many bytes, or else like `read`. */
  readBytes(countOrOptions?: number | { idle_seconds?: number }): Uint8Array;
  /** Returns the next line without its ending. */
  readLine(): string;
  /** Reads through the next occurrence of `end`, and returns the text before it. */
  readUntil(end: Data): string;
  /** Reads until the server closes the connection. */
  readAll(): string;
  startTls(): void;
  close(): void;
}

interface UdpSocket {
  send(data: Data): void;
  receive(): string;
  receiveBytes(): Uint8Array;
  close(): void;
}

interface Hash {
  update(data: Data): Hash;
  digest(): Uint8Array;
  digest(encoding: "hex" | "base64" | "base64url"): string;
}

type HashName = "md5" | "sha1" | "sha256" | "sha384" | "sha512";

interface Crypto {
  createHash(algorithm: HashName): Hash;
  createHmac(algorithm: HashName, key: Data): Hash;
}

interface HostProcess {
  pid: number;
  name: string;
  state: string;
  memory: number;
}

/** The check's `config`, without `source` and `file`. */
declare const config: Record<string, any>;
/** Declares the keys of `config` with their defaults, or with null if they are required. Returns the complete config. */
declare function settings<T extends object>(defaults: T): { [Name in keyof T]: T[Name] extends null ? any : T[Name] };

/** Adds a line to the output. The check gets the worst status of its lines. */
declare function passing(...text: unknown[]): void;
declare function warning(...text: unknown[]): void;
declare function critical(...text: unknown[]): void;
/** Reports a gauge, and adds a line with the status that the thresholds give it. */
declare function measure(name: string, value: MetricValue, thresholds?: Thresholds, labels?: Labels): void;
/** Reports a gauge without a line. */
declare function gauge(name: string, value: MetricValue, labels?: Labels): void;
/** Adds to a counter. */
declare function counter(name: string, increase: MetricValue, labels?: Labels): void;

/** Needs `allow.urls`. A body is text, bytes, a form, or any other value as JSON. */
declare const http: {
  get(url: string | URL, options?: HttpOptions): HttpResponse;
  head(url: string | URL, options?: HttpOptions): HttpResponse;
  delete(url: string | URL, options?: HttpOptions): HttpResponse;
  post(url: string | URL, body?: unknown, options?: HttpOptions): HttpResponse;
  put(url: string | URL, body?: unknown, options?: HttpOptions): HttpResponse;
  patch(url: string | URL, body?: unknown, options?: HttpOptions): HttpResponse;
};

/** Needs `allow.network`. An address is "HOST:PORT". */
declare const tcp: {
  connect(address: string, options?: SocketOptions): Connection;
};
/** Needs `allow.network`. */
declare const udp: {
  connect(address: string, options?: SocketOptions): UdpSocket;
};
/** Needs `allow.unix`. */
declare const unix: {
  connect(path: string, options?: SocketOptions): Connection;
};
/** Needs `allow.serial`. */
declare const serial: {
  open(path: string, options?: PortOptions): Connection;
};
/** Returns the round-trip time in seconds. Needs `allow.icmp`. */
declare function ping(host: string, options?: { timeout_seconds?: number; interface?: string }): number;

/** Needs `allow.files` or `allow.directories`. */
declare const files: {
  read(path: string, options?: CharsetOption): string;
  readBytes(path: string): Uint8Array;
  /** Returns the lines that a log has gained since the previous run. Needs `allow.state`. */
  newLines(path: string, options?: CharsetOption & { max_bytes?: number; initial_bytes?: number }): string[];
  exists(path: string): boolean;
  size(path: string): number;
  list(path: string): string[];
  /** Returns the seconds since the last modification. */
  age(path: string): number;
};

/** Needs `allow.system`. Sizes are in bytes, and times in seconds. */
declare const system: {
  uptime(): number;
  cpu(seconds?: number): { used_percent: number; iowait_percent: number; steal_percent: number };
  load(): { one: number; five: number; fifteen: number; cpus: number };
  memory(): { total: number; available: number; swap_total: number; swap_free: number };
  /** Needs `allow.disks` instead. */
  disk(path: string): { total: number; free: number; available: number; inodes_total: number; inodes_free: number };
  mounts(): { path: string; type: string; read_only: boolean }[];
  processes(name?: string): HostProcess[];
  zombies(name?: string): HostProcess[];
};

/** Keeps up to 8 KiB of JSON for the check's next run. Needs `allow.state`. */
declare const state: {
  save(value: unknown): void;
  /** Returns undefined in the first run. */
  load(): any;
};

/** Returns an environment variable of the agent. Needs `allow.environment`. */
declare function env(name: string): string;
/** Pauses the whole script. */
declare function sleep(milliseconds: number): void;
