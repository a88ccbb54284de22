/**
 * Asks the agent. What comes back is an answer, or a Failure of a kind that pages know how to show:
 *   lost       nobody answered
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
/** What is about the agent that is asked, whatever data centre the page shows. */
const ABOUT_AGENT = /^\/v1\/(agent\/|internal\/ui\/login|catalog\/datacenters)/;
let ahead_ms = 0;

/** The agent's time. A phone's own clock may be anything. */
export const now = () => Date.now() + ahead_ms;

/** The same question, to the data centre that the page shows. */
export function there(path) {
  const datacenter = new URLSearchParams(location.hash.split('?')[1]).get('dc');
  if (!datacenter || ABOUT_AGENT.test(path)) return path;
  return `${path}${path.includes('?') ? '&' : '?'}dc=${encodeURIComponent(datacenter)}`;
}

/** The agent's answer as it comes, for those who read it piece by piece. */
export async function open(path, { method = 'GET', body, signal } = {}) {
  try {
    // The header proves that a page of the agent itself asks: no other site's page can send it.
    const headers = { 'X-Lictor-UI': visitor.SignedIn ? 'signed-in' : 'visitor' };
    if (method !== 'GET' && path.startsWith('/v1/acl/')) headers['X-Lictor-UI-Key'] = await pageKey();
    return await fetch(ROOT + path, { method, body, signal, headers });
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new Failure('lost', 'The agent is unreachable.');
  }
}

/** Makes a request; `query` holds parameters, `body` text, bytes or what becomes JSON. */
export async function ask(path, { method, query = {}, body, signal } = {}) {
  const parameters = String(new URLSearchParams(query));
  const url = `${path}${parameters && `${path.includes('?') ? '&' : '?'}${parameters}`}`;
  const sent = body === undefined || typeof body === 'string' || body instanceof Blob ? body : JSON.stringify(body);
  const response = await open(url, { method, body: sent, signal });
  const text = await response.text().catch(error => {
    throw signal?.aborted ? error : new Failure('lost', 'The agent is unreachable.');
  });
  const date = Date.parse(response.headers.get('Date'));
  if (date && Math.abs(date - now()) > 2000) ahead_ms = date - Date.now();
  const { status } = response;
  if (!response.ok) throw new Failure(KINDS[status] ?? (status < 500 ? 'refused' : 'broken'), text.trim() || response.statusText);
  const header = name => response.headers.get(`X-Consul-${name}`);
  return {
    data: response.headers.get('Content-Type')?.startsWith('application/json') ? parse(text) : text,
    index: Number(header('Index')),
    led: header('KnownLeader') !== 'false',
    partial: header('Results-Filtered-By-ACLs') === 'true',
  };
}

/** Flags of keys have more digits than a number holds: they stay text. */
const parse = text => JSON.parse(text.replace(/"Flags":\s*(\d{16,})/g, '"Flags":"$1"'));
