/**
 * Keeps answers fresh without polling: each question waits at the agent until its answer changes.
 *
 * A browser opens six connections to an agent, for all its tabs together, and a waiting question holds one. So the same
 * question is asked once however many components want it, a page waits for two at most, and a tab that nobody sees for
 * none. Endpoints without blocking queries are polled. The polls also detect a hung agent within 20 seconds, whereas a
 * blocking query times out only after a minute.
 */
import { ask, now } from './api.js';
import { local, useClient } from './client.js';
import { useEffect, useState } from './html.js';

const RESPITE_MS = 1000;
const LEADERLESS_MS = 5000;
const RETRY_MS_MAX = 30_000;
const REMEMBERED_MAX = 24;

/** By path: the answer, who wants it, and what ends the waiting. */
const questions = new Map();

/** The time of the agent's last response, the datacenters whose last response knew no leader, and the components that show this. */
const connection = { contact: now(), leaderless: new Set(), listeners: new Set() };

/** The newest answer to a question: `{ data }`, `{ error }`, both when it got stale, or neither at first. */
export const useLive = question => useFollowed(question);

/**
 * Like `useLive`, but polls while the page is visible.
 * @param {string | false | undefined} question
 * @param {number | ((data: any) => number)} every_ms The interval, or a function that derives it from the last data.
 * @param {import('./client.js').Client} [client] Replaces the page's client.
 */
export const useEvery = (question, every_ms = 5000, client = undefined) => useFollowed(question, every_ms, client);

function useFollowed(question, every_ms, chosen) {
  const ofPage = useClient();
  const client = chosen ?? ofPage;
  const path = question && client.url(question);
  const key = `${every_ms ? 'poll' : 'block'} ${path}`;
  const [, again] = useState(0);
  useEffect(() => (path ? follow(key, { path, every_ms, remote: client.remote }, () => again(count => count + 1)) : undefined), [key]);
  return questions.get(key)?.answer ?? {};
}

/** Every service and node at a glance, also while no server leads. */
export const useOverview = () => useLive('/v1/internal/ui/overview?stale');

/** The federated datacenters, nearest first. */
export const useDatacenters = () => useAnswer('/v1/catalog/datacenters?no-sites', 0, { client: local }).data;

/** Names the datacenters in which the change of a replicated record, such as a policy, takes effect. */
export function useReplicationScope() {
  const { datacenter } = useClient();
  const all = useDatacenters();
  return all && (all.length < 2 || !all.includes(datacenter)) ? datacenter : `${datacenter} and every datacenter that shares it`;
}

/**
 * An answer that is asked for again whenever `version` changes; the old one stays until then. A failed request is retried.
 * @param {string | false | undefined} question
 * @param {unknown} [version]
 * @param {{ client?: import('./client.js').Client, method?: string, body?: string }} [options]
 */
export function useAnswer(question, version, { client, ...options } = {}) {
  const ofPage = useClient();
  const path = question && (client ?? ofPage).url(question);
  const key = `${path} ${options.body}`;
  const [answer, set] = useState({});
  useEffect(() => {
    const stopped = new AbortController();
    const { signal } = stopped;
    const keep = news => signal.aborted || set(old => ({ key, data: old.key === key ? old.data : undefined, ...news }));
    const load = retry_ms => ask(path, { ...options, signal }).then(({ data, partial }) => keep({ data, partial }), async error => {
      keep({ error });
      if (error.kind !== 'lost' && error.kind !== 'broken') return;
      await pause(retry_ms, {});
      await seen(signal);
      if (!signal.aborted) load(Math.min(retry_ms * 2, RETRY_MS_MAX));
    });
    if (path) load(RESPITE_MS);
    return () => stopped.abort();
  }, [key, version]);
  return answer.key === key ? answer : {};
}

/**
 * Whether the page's data is current. `lost` is set while the agent is unreachable. `stale` is the error of a request
 * whose earlier data is still shown.
 */
export function useConnection() {
  const { remote } = useClient();
  const [, again] = useState(0);
  useEffect(() => {
    const listener = () => again(count => count + 1);
    connection.listeners.add(listener);
    return () => connection.listeners.delete(listener);
  }, []);
  const failed = [...questions.values()].filter(({ listeners, answer }) => listeners.size > 0 && answer?.error);
  const retries = failed.filter(isLost).map(({ next }) => next);
  return {
    lost: retries.length > 0 ? { since: connection.contact, next: Math.min(...retries) } : undefined,
    stale: failed.find(({ answer }) => answer.data !== undefined)?.answer.error,
    led: !connection.leaderless.has(remote),
  };
}

const isLost = question => question.answer?.error?.kind === 'lost';

/** Sends every request now that is waiting for its next poll or retry. */
export const retry = () => questions.forEach(question => question.hurry?.());

function follow(key, request, listener) {
  const question = questions.get(key) ?? { ...request, listeners: new Set(), index: 0 };
  questions.delete(key);
  questions.set(key, question);
  // An error from an earlier visit to the page does not describe the agent's current state.
  if (question.listeners.size === 0 && question.answer?.error) question.answer = undefined;
  question.listeners.add(listener);
  if (question.listeners.size === 1) run(question);
  return () => {
    question.listeners.delete(listener);
    if (question.listeners.size === 0) question.stop();
    if (question.answer?.error) notify(connection);
    forget();
  };
}

/** Forgets what was answered to somebody else. */
export const forgetAll = () => questions.clear();

/** Answers stay for the way back to a page, but not for ever. */
function forget() {
  for (const [key, question] of questions) {
    if (questions.size <= REMEMBERED_MAX) return;
    if (question.listeners.size === 0) questions.delete(key);
  }
}

async function run(question) {
  const stopped = new AbortController();
  question.stop = () => stopped.abort();
  let retry_ms = RESPITE_MS;
  for (await seen(stopped.signal); !stopped.signal.aborted; await seen(stopped.signal)) {
    const turn = new AbortController();
    const end = () => turn.abort();
    stopped.signal.addEventListener('abort', end);
    document.addEventListener('visibilitychange', end);
    try {
      accept(question, await ask(question.path, { index: question.index, signal: turn.signal }));
      retry_ms = RESPITE_MS;
      await pause(Math.max(intervalOf(question), connection.leaderless.has(question.remote) ? LEADERLESS_MS : 0), question);
    } catch (error) {
      if (!turn.signal.aborted) {
        // A poll that the agent rejects keeps its interval, so that it still detects a hung agent.
        const keepsInterval = question.every_ms && error.kind !== 'lost';
        const delay_ms = keepsInterval ? intervalOf(question) : retry_ms * (0.75 + Math.random() / 2);
        Object.assign(question, { index: 0, next: now() + delay_ms });
        publish(question, { ...(error.kind !== 'missing' && question.answer), error });
        await pause(delay_ms, question);
        retry_ms = Math.min(retry_ms * 2, RETRY_MS_MAX);
      }
    }
    stopped.signal.removeEventListener('abort', end);
    document.removeEventListener('visibilitychange', end);
  }
}

const intervalOf = ({ every_ms = RESPITE_MS, answer }) => (typeof every_ms === 'function' ? every_ms(answer?.data) : every_ms);

function accept(question, { index, led, ...answer }) {
  const { leaderless } = connection;
  const isNew = question.every_ms || !question.answer?.data || question.answer.error || index !== question.index;
  // An index that went back means another history: start over. The return of a leader would not end a blocking query.
  if (!question.every_ms) question.index = index < question.index || led === false ? 0 : index;
  const leaderChanged = led === leaderless.has(question.remote);
  if (leaderChanged) leaderless[led ? 'delete' : 'add'](question.remote);
  connection.contact = now();
  if (isNew) publish(question, answer);
  if (leaderChanged) notify(connection);
}

function publish(question, answer) {
  const [wasLost, hadError] = [isLost(question), question.answer?.error];
  question.answer = answer;
  if (!isLost(question)) connection.contact = now();
  // The agent is back, so the other requests need not wait for their backoff.
  if (wasLost && !isLost(question)) [...questions.values()].filter(isLost).forEach(other => other.hurry?.());
  notify(question);
  if (hadError || answer.error) notify(connection);
}

const notify = ({ listeners }) => listeners.forEach(listener => listener());

const pause = (ms, question) =>
  new Promise(done => {
    const timer = setTimeout(done, ms);
    question.hurry = () => (clearTimeout(timer), done());
  });

/** Resolves once somebody sees the page, or nobody wants the answer any more. */
const seen = signal =>
  new Promise(done => {
    if (!document.hidden || signal.aborted) return done();
    const look = () => {
      if (document.hidden && !signal.aborted) return;
      document.removeEventListener('visibilitychange', look);
      done();
    };
    document.addEventListener('visibilitychange', look);
    signal.addEventListener('abort', look);
  });
