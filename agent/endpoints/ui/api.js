/**
 * Asks the agent. What comes back is an answer, or a Failure of a kind that pages know how to show:
 *   lost       the agent did not respond, or not in time
 *   sign-in    the agent wants to know who asks
 *   denied     who asks may not do that
 *   missing    there is nothing of that name
 *   refused    the agent said no, and why
 *   broken     the agent could not, and why (no leader, for one)
 */
import { pageKey } from './page-key.js';
import { visitor } from './visitor.js';

export class Failure extends Error {
  constructor(kind, text) {
    super(text);
    this.kind = kind;
  }
}

/** Where the agent's paths begin, seen from this page: whoever serves many agents below one name changes nothing. */
const ROOT = document.querySelector('meta[name=agent]').content;
const KINDS = { 401: 'sign-in', 403: 'denied', 404: 'missing', 502: 'lost', 504: 'lost' };
/** Writes below these paths need the page key. */
const NEEDS_PAGE_KEY = /^\/v1\/((acl|sites?|fleet)\/|operator\/invitation)/;
/** So do reads of revisions. */
const READ_NEEDS_PAGE_KEY = /^\/v1\/fleet\/revision/;
/** Requests that the agent forwards over the WAN. */
const REMOTE = /[?&]dc=[^&]|^\/v1\/site\/[^/]+\//;
/** How long a request may receive nothing. An agent waits up to 7 seconds for a leader before it returns an error. */
const TIMEOUT_MS = { local: 10_000, remote: 30_000, write: 60_000 };
const WAIT_S = 50;
let ahead_ms = 0;

/** The agent's time. A phone's own clock may be anything. */
export const now = () => Date.now() + ahead_ms;

/** The agent's answer as it comes, for those who read it piece by piece. */
export async function open(path, { method = 'GET', body, signal } = {}) {
  try {
    // The header proves that a page of the agent itself asks: no other site's page can send it.
    const headers = { 'X-Lictor-UI': visitor.SignedIn ? 'signed-in' : 'visitor' };
    const needsPageKey = (method === 'GET' ? READ_NEEDS_PAGE_KEY : NEEDS_PAGE_KEY).test(path);
    if (needsPageKey) headers['X-Lictor-UI-Key'] = await pageKey();
    return await fetch(ROOT + path, { method, body, signal, headers });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new Failure('lost', 'The agent is unreachable.');
  }
}

/** Reads a whole response. Fails if the agent sends nothing for too long, because a hung agent keeps its connections. */
async function load(url, { method = 'GET', body, signal }, wait_ms) {
  const kind = method !== 'GET' && !url.startsWith('/v1/internal/') ? 'write' : REMOTE.test(url) ? 'remote' : 'local';
  const request = new AbortController();
  const abort = () => request.abort();
  signal?.addEventListener('abort', abort);
  let timer = setTimeout(abort, wait_ms + TIMEOUT_MS[kind]);
  try {
    const response = await open(url, { method, body, signal: request.signal });
    const [reader, decoder] = [response.body?.getReader(), new TextDecoder()];
    for (let text = ''; ; ) {
      clearTimeout(timer);
      timer = setTimeout(abort, TIMEOUT_MS[kind]);
      const chunk = await reader?.read();
      if (!chunk?.value) return { response, text: text + decoder.decode() };
      text += decoder.decode(chunk.value, { stream: true });
    }
  } catch (error) {
    if (signal?.aborted) throw error;
    if (request.signal.aborted && kind === 'remote') throw new Failure('broken', 'The other datacenter did not respond in time.');
    if (kind === 'write') throw Object.assign(new Failure('lost', 'The agent did not respond. The change may still take effect.'), { mayApply: true });
    throw new Failure('lost', 'The agent is unreachable.');
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener('abort', abort);
  }
}

/**
 * Makes a request; `query` holds parameters, `body` text, bytes or what becomes JSON.
 * With an `index`, the request is a blocking query.
 * @param {string} path
 * @param {{ method?: string, query?: object, index?: number, body?: unknown, signal?: AbortSignal }} [options]
 */
export async function ask(path, { method, query = {}, index, body, signal } = {}) {
  const parameters = String(new URLSearchParams(index ? { ...query, index, wait: `${WAIT_S}s` } : query));
  const url = `${path}${parameters && `${path.includes('?') ? '&' : '?'}${parameters}`}`;
  const sent = body === undefined || typeof body === 'string' || body instanceof Blob ? body : JSON.stringify(body);
  // The agent adds up to 1/16 to the wait time.
  const { response, text } = await load(url, { method, body: sent, signal }, index ? WAIT_S * 1000 * (17 / 16) : 0);
  const date = Date.parse(response.headers.get('Date'));
  if (date && Math.abs(date - now()) > 2000) ahead_ms = date - Date.now();
  const { status } = response;
  const isJson = response.headers.get('Content-Type')?.startsWith('application/json');
  // Autopilot sends the report of an unhealthy cluster with status 429.
  if (!response.ok && !(status === 429 && isJson)) throw new Failure(KINDS[status] ?? (status < 500 ? 'refused' : 'broken'), text.trim() || response.statusText);
  const header = name => response.headers.get(`X-Consul-${name}`);
  return {
    data: isJson ? parse(text) : text,
    index: Number(header('Index')),
    led: header('KnownLeader') ? header('KnownLeader') === 'true' : undefined,
    total: Number(response.headers.get('X-Lictor-Total')),
    partial: header('Results-Filtered-By-ACLs') === 'true',
  };
}

/** Flags of keys have more digits than a number holds: they stay text. */
const parse = text => JSON.parse(text.replace(/"Flags":\s*(\d{16,})/g, '"Flags":"$1"'));
