/**
 * Keeps answers fresh without polling: each question waits at the agent until its answer changes.
 *
 * A browser opens six connections to an agent, for all its tabs together, and a waiting question holds one. So the same
 * question is asked once however many components want it, a page waits for two at most, and a tab that nobody sees for
 * none. A streamed watch would replace `wait` here and nothing else.
 */
import { ask, now, there } from './api.js';
import { useEffect, useState } from './html.js';

const WAIT = '50s';
const RESPITE_MS = 1000;
const RETRY_MS_MAX = 30_000;
const REMEMBERED_MAX = 24;

/** By path: the answer, who wants it, and what ends the waiting. */
const questions = new Map();

/** Whether the agent is in reach and a server leads, for the whole page. */
const connection = { lost: undefined, led: true, listeners: new Set() };

/** The newest answer to a question: `{ data }`, `{ error }`, both when it got stale, or neither at first. */
export function useLive(question) {
  const path = question && there(question);
  const [, again] = useState(0);
  useEffect(() => (path ? follow(path, () => again(count => count + 1)) : undefined), [path]);
  return (path && questions.get(path)?.answer) ?? {};
}

/** Every service and node at a glance, also while no server leads. */
export const useOverview = () => useLive('/v1/internal/ui/overview?stale');

/** An answer that is asked for again whenever `version` changes; the old one stays until then. */
export function useAnswer(question, version) {
  const path = question && there(question);
  const [answer, set] = useState({});
  useEffect(() => {
    let wanted = true;
    const keep = news => wanted && set(old => ({ path, data: old.path === path ? old.data : undefined, ...news }));
    if (path) ask(path).then(({ data, partial }) => keep({ data, partial, error: undefined }), error => keep({ error }));
    return () => (wanted = false);
  }, [path, version]);
  return answer.path === path ? answer : {};
}

/** An answer that is asked for every few seconds while somebody looks: for figures that cannot be waited for. */
export function useEvery(path, every_ms = 5000) {
  const [turn, next] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => document.hidden || next(count => count + 1), every_ms);
    return () => clearInterval(timer);
  }, [every_ms]);
  return useAnswer(path, turn);
}

export function useConnection() {
  const [, again] = useState(0);
  useEffect(() => {
    const listener = () => again(count => count + 1);
    connection.listeners.add(listener);
    return () => connection.listeners.delete(listener);
  }, []);
  return connection;
}

/** Tries again now, without waiting for the next attempt. */
export const retry = () => questions.forEach(question => question.hurry?.());

function follow(path, listener) {
  const question = questions.get(path) ?? { listeners: new Set(), index: 0 };
  questions.delete(path);
  questions.set(path, question);
  question.listeners.add(listener);
  if (question.listeners.size === 1) run(path, question);
  return () => {
    question.listeners.delete(listener);
    if (question.listeners.size === 0) question.stop();
    forget();
  };
}

/** Forgets what was answered to somebody else. */
export const forgetAll = () => questions.clear();

/** Answers stay for the way back to a page, but not for ever. */
function forget() {
  for (const [path, question] of questions) {
    if (questions.size <= REMEMBERED_MAX) return;
    if (question.listeners.size === 0) questions.delete(path);
  }
}

async function run(path, question) {
  const stopped = new AbortController();
  question.stop = () => stopped.abort();
  let retry_ms = RESPITE_MS;
  while (!stopped.signal.aborted) {
    await seen(stopped.signal);
    const turn = new AbortController();
    const end = () => turn.abort();
    stopped.signal.addEventListener('abort', end);
    document.addEventListener('visibilitychange', end);
    try {
      const { data, index, led, partial } = await ask(path, { query: question.index ? { index: question.index, wait: WAIT } : {}, signal: turn.signal });
      const news = !question.answer?.data || question.answer.error || index !== question.index;
      // An index that went back means another history: start over.
      question.index = index < question.index ? 0 : index;
      retry_ms = RESPITE_MS;
      reached(led);
      if (news) tell(question, { data, partial });
      await pause(RESPITE_MS, question);
    } catch (error) {
      if (!turn.signal.aborted) {
        question.index = 0;
        if (error.kind === 'lost') lost(retry_ms);
        else reached();
        tell(question, { data: error.kind === 'missing' ? undefined : question.answer?.data, error });
        await pause(retry_ms * (0.75 + Math.random() / 2), question);
        retry_ms = Math.min(retry_ms * 2, RETRY_MS_MAX);
      }
    }
    stopped.signal.removeEventListener('abort', end);
    document.removeEventListener('visibilitychange', end);
  }
}

function tell(question, answer) {
  question.answer = answer;
  question.listeners.forEach(listener => listener());
}

function lost(retry_ms) {
  connection.lost = { since: connection.lost?.since ?? now(), next: now() + retry_ms };
  connection.listeners.forEach(listener => listener());
}

function reached(led = connection.led) {
  if (!connection.lost && connection.led === led) return;
  Object.assign(connection, { lost: undefined, led });
  connection.listeners.forEach(listener => listener());
}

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
