// @ts-check
/** Problems that the catalog does not show: this agent's findings, shortages, plugins, discoverers and templates, and a hub's sites. */
import { local } from './client.js';
import { fleetIssues, fleetPhrases, useFleet } from './fleet-status.js';
import { useEvery } from './live.js';
import { many } from './parts.js';
import { linkTo } from './route.js';
import { duration } from './time.js';

/** @typedef {import('./parts.js').Issue} Issue */
/** @typedef {{ name: string, condition: string, detail: string }} Part */

const POLL_MS = 10_000;
const FLEET_CAUSES_SHOWN = 3;

/** @type {(...clauses: unknown[]) => string} */
const joined = (...clauses) => clauses.filter(Boolean).join('; ');

/** These checks have lists of their own below, which change at once. */
const CHECKS_WITH_LISTS = ['shortages', 'plugins', 'discovery', 'templates'];

/** @type {{ title: string, noun: string, path: string, select?: (data: any) => any[], describe: (item: any) => Part }[]} */
const KINDS = [
  {
    title: 'Findings',
    noun: 'Doctor check',
    path: '/v1/agent/findings',
    select: ({ Current, Ended }) => [...Current.filter((/** @type {any} */ { Check }) => !CHECKS_WITH_LISTS.includes(Check)), ...Ended],
    describe: ({ Check, Severity, Message, Remedy, SinceMs, EndedMs }) => ({
      name: Check,
      condition: EndedMs ? 'passing' : Severity === 'critical' ? 'failing' : 'warning',
      detail: EndedMs ? `Ended ${duration(Date.now() - EndedMs)} ago, after ${duration(EndedMs - SinceMs)}: ${Message}` : `${Message} Remedy: ${Remedy}`,
    }),
  },
  {
    title: 'Shortages',
    noun: 'Resource',
    path: '/v1/agent/shortages',
    describe: ({ Resource, Detail }) => ({ name: Resource, condition: 'failing', detail: Detail }),
  },
  {
    title: 'Plugins',
    noun: 'Plugin',
    path: '/v1/agent/plugins',
    describe: ({ Name, Serving, Refused, SourceError }) => ({
      name: Name,
      condition: !Serving ? 'failing' : Refused || SourceError ? 'warning' : 'passing',
      detail: joined(Serving ? `${Serving.Name} ${Serving.Version} is active` : 'no active version', Refused && `update rejected: ${Refused.Reason}`, SourceError),
    }),
  },
  {
    title: 'Discovery',
    noun: 'Discoverer',
    path: '/v1/agent/discovery',
    describe: ({ Name, Services, Error: error, LastSuccessMs, Blocked, Rejected, Rejections }) => ({
      name: Name,
      condition: error ? 'failing' : Rejected + Blocked > 0 ? 'warning' : LastSuccessMs === null ? 'unknown' : 'passing',
      detail: joined(
        many(Services, 'service'),
        Blocked > 0 && `${Blocked} blocked by ACLs`,
        error && `the last run failed: ${error}`,
        Rejected > 0 && `${Rejected} rejected, such as ${Rejections[0].ID}: ${Rejections[0].Reason}`,
      ),
    }),
  },
  {
    title: 'Templates',
    noun: 'Template',
    path: '/v1/agent/templates',
    describe: ({ Destination, Source, Error: error, WaitsFor }) => ({
      name: Destination,
      condition: error ? 'failing' : WaitsFor.length > 0 ? 'warning' : 'passing',
      detail: error || (WaitsFor.length > 0 ? `waiting for ${WaitsFor.join(', ')}` : `from ${Source}`),
    }),
  },
];

/** The findings, shortages, plugins, discoverers and templates of the agent that serves the page. */
export function useAgentParts() {
  const answers = KINDS.map(({ path }) => useEvery(path, POLL_MS, local));
  const groups = KINDS.map(({ title, noun, select = list => list, describe }, place) => {
    const { data } = answers[place];
    return { title, noun, parts: /** @type {Part[]} */ (data ? select(data).map(describe) : []) };
  });
  return { groups, answers };
}

/**
 * The problems, and phrases for a headline. There are none while the page shows another datacenter.
 * `isComplete` is false while a request that the token may make has no response or has failed.
 * @param {{ query: URLSearchParams }} route
 * @returns {{ issues: Issue[], count: number, phrases: string[], isComplete: boolean, isLoading: boolean }}
 */
export function useStatus(route) {
  const { groups, answers: agentAnswers } = useAgentParts();
  const { summary, delivery, answers: fleetAnswers } = useFleet();
  if (route.query.get('dc')) return { issues: [], count: 0, phrases: [], isComplete: true, isLoading: false };

  const own = groups.flatMap(({ noun, parts }) => parts
    .filter(({ condition }) => condition === 'failing' || condition === 'warning')
    .map(({ name, condition, detail }) => ({ condition, title: `${noun} ${name}`, note: 'on this agent', detail, href: linkTo('agent') })));
  const ownPhrases = own.length > 1
    ? [`this agent has ${own.length} problems`]
    : own.map(({ title, condition }) => `${title} ${condition === 'failing' ? 'is failing' : 'has a warning'}`);
  const fleet = summary ? fleetIssues(summary, delivery, FLEET_CAUSES_SHOWN) : [];
  const answers = [...agentAnswers, ...fleetAnswers];
  return {
    issues: [...fleet, ...own],
    count: own.length + fleet.length + Math.max(0, (summary?.CauseCount ?? 0) - FLEET_CAUSES_SHOWN),
    phrases: [...(summary ? fleetPhrases(summary, delivery) : []), ...ownPhrases],
    isComplete: answers.every(({ data, error }) => (error ? error.kind === 'denied' || error.kind === 'missing' : data)),
    isLoading: answers.some(({ data, error }) => !data && !error),
  };
}
