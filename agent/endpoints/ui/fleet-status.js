// @ts-check
/** The state of a hub's fleet: its queries, and the problems that the Fleet and Services pages show. */
import { useRef } from './html.js';
import { local } from './client.js';
import { useEvery, useLive } from './live.js';
import { many } from './parts.js';
import { linkTo } from './route.js';

/** @typedef {{ page: string, name: string, query: URLSearchParams }} Route */
/** @typedef {{ kind: string, message: string }} Failure */
/** @typedef {{ Fingerprint: string, Node: string, Version: string, Address: string, Since: string }} Device */
/**
 * @typedef {{ Received: string, AppliedRevision: number, Converged: boolean, Rejected: { Revision: number, Error: string } | null,
 *   Reverted: { Revision: number, Reason: string } | null,
 *   ServiceCount: number, Services: { Name: string, Passing: number, Warning: number, Critical: number }[],
 *   ProblemCount: number, Problems: Problem[] }} Report
 */
/** @typedef {{ Kind: string, Node: string, Service: string, Name: string, Detail: string }} Problem */
/**
 * @typedef {{ Name: string, Status: 'online' | 'offline' | 'pending' | 'removed', Since: string | null, Labels: Record<string, string>,
 *   Device: Device | null, Pending: Device[], HubServer: string | null, Transport: string | null, ClockSkewMs: number | null,
 *   KeepAliveSeconds?: number | null, BytesThisMonth?: number | null, OfflineReason?: string,
 *   CurrentHealth?: string, WarningCount?: number, Warnings?: Problem[], FindingCount?: number, Findings?: Problem[], MissingNodes?: Record<string, string>,
 *   Duplicate: string | null, Health: string, DesiredRevision: number | null, Behind: boolean, Report: Report | null,
 *   Window: { Name: string, Opens: string | null, Error: string | null, Waiting: boolean } | null }} Site
 */
/**
 * @typedef {{ IsHub: boolean, Online: number, Offline: number, Pending: number, Failing: number, Warning: number, Behind: number,
 *   CauseCount: number, Causes: { ID: string, Text: string, SiteCount: number, Sites: string[], Since: string, Detail: string }[] }} Summary
 */
/** @typedef {{ Name: string, Sites: number } & Record<'Healthy' | 'Updating' | 'Unhealthy' | 'Silent' | 'Failed' | 'Untested', number>} Stage */
/**
 * @typedef {{ ID: number, From: number, To: number, Phase: 'running' | 'paused' | 'halted' | 'complete' | 'undone',
 *   Failure: string | null, Started: string, Changed: string, Affected: number, Stage: number, Stages: Stage[],
 *   Activity: string | null, WaitingFor: string | null, WaitUntil: string | null, Wait: string, Timeout: string, Failures: string, OnFailure: string,
 *   FailedSites: FailedSite[], LateFailures: FailedSite[], LateFailureCount: number, Emergency: boolean,
 *   UndoFailures?: FailedSite[], UndoFailureCount: number, UpdatedOutsideWindow: number,
 *   WindowWait: { Sites: number, Invalid: number, NextOpening: string | null } | null }} Rollout
 */
/** @typedef {{ Site: string, Reason: string }} FailedSite */
/** @typedef {{ Since: string, Canceled: number | null }} Hold */
/** @typedef {{ Stable: number, Rollout: Rollout | null, Hold: Hold | null }} Delivery */
/** @typedef {import('./parts.js').Issue & { phrase: string }} DeliveryIssue */

export const ROLLOUT = '/v1/fleet/rollout';
const HUB_POLL_MS = 3000;
const PAGE_SIZE = 50;
const SITES_NAMED = 3;

/** @param {Summary} [summary] */
const pollInterval = summary => (summary?.IsHub ? HUB_POLL_MS : 30_000);

/**
 * The stable revision, the latest rollout and the hold. A site that recovers or leaves its window wakes no blocking query.
 * @returns {{ data?: Delivery, error?: Failure }}
 */
export const useDelivery = (isWanted = true) => useEvery(isWanted && `${ROLLOUT}?stale`, HUB_POLL_MS, local);

/**
 * The fleet's summary and latest rollout, if this datacenter is a hub. Every page shows them in its title, so they are
 * polled: blocking queries would use up the browser's connections.
 * @returns {{ summary?: Summary, delivery?: Delivery, answers: { data?: unknown, error?: Failure }[] }}
 */
export function useFleet() {
  const sites = useEvery('/v1/sites/summary?stale', pollInterval, local);
  const summary = sites.data?.IsHub ? sites.data : undefined;
  const status = useDelivery(Boolean(summary));
  return { summary, delivery: status.data, answers: summary ? [sites, status] : [sites] };
}

/**
 * One page of sites. The previous page stays until the next one has loaded, so the list does not flicker during a search.
 * @param {Record<string, string>} filter
 * @param {string} [after]
 * @returns {{ data?: Site[], error?: Failure, total?: number, next?: string }}
 */
export function useSites(filter, after) {
  const query = new URLSearchParams({ ...filter, ...(after && { after }), limit: String(PAGE_SIZE + 1) });
  const answer = useLive(`/v1/sites?stale&${query}`);
  const shown = useRef(answer);
  if (answer.data || answer.error) shown.current = answer;
  const { data, error, total } = shown.current;
  return { data: data?.slice(0, PAGE_SIZE), error, total, next: data?.length > PAGE_SIZE ? data[PAGE_SIZE - 1].Name : undefined };
}

/** The fleet belongs to the agent's own datacenter, so these links drop `dc`. */
export const linkToFleet = (site = '', query = {}) => linkTo('fleet', site, { ...query, dc: '' });
export const linkToHistory = (query = {}) => linkTo('history', '', { ...query, dc: '' });
export const linkToRollout = () => linkTo('rollout', '', { dc: '' });

/** @param {Site} site */
export const conditionOf = site => (site.Status === 'offline' ? 'offline' : site.Status === 'online' ? site.CurrentHealth ?? site.Health : 'unknown');

/** @param {Site} site */
export const labelsOf = site => Object.entries(site.Labels).map(([key, value]) => `${key}=${value}`);

/** @param {Rollout} rollout */
export const describeRollout = ({ To: to, Phase: phase }) =>
  `rollout of revision ${to} ${{ running: 'is running', paused: 'is paused', halted: 'has halted', complete: 'is complete', undone: 'was undone' }[phase]}`;

/** @param {number} count */
const sitesAre = count => many(count, 'site is', 'sites are');
/** @param {number} count */
const warnings = count => many(count, 'site has a warning', 'sites have warnings');
/** @param {number} count */
const approvals = count => `${many(count, 'device awaits', 'devices await')} approval`;

/**
 * The most serious problem with the delivery of revisions, if there is one.
 * @param {Delivery} [delivery]
 * @returns {DeliveryIssue | undefined}
 */
export function deliveryIssue(delivery) {
  const { Hold: hold, Rollout: rollout } = delivery ?? {};
  const issue = (/** @type {string} */ condition, /** @type {string} */ phrase, more = {}) =>
    ({ condition, phrase, title: phrase[0].toUpperCase() + phrase.slice(1), href: linkToRollout(), ...more });
  if (hold) return issue('warning', 'delivery is on hold', { note: 'The hub was restored. No site gets a revision until you end the hold.', since: Date.parse(hold.Since) });
  if (!rollout) return undefined;
  const { Failure: failure, LateFailures: [late], LateFailureCount: lateCount, WindowWait: wait } = rollout;
  if (failure) return issue(rollout.Phase === 'undone' ? 'warning' : 'failing', `the ${describeRollout(rollout)}`, { detail: failure });
  if (late) return issue('failing', `revision ${rollout.To} has failed at ${many(lateCount, 'site')}`, { detail: `${late.Site}: ${late.Reason}` });
  if (wait?.Invalid) return issue('warning', `the maintenance window of ${many(wait.Invalid, 'site')} cannot open`, { href: linkToFleet('', { show: 'behind' }) });
  return undefined;
}

/**
 * The phrases of a headline. Minor problems are named only if there are no others.
 * @param {Summary} summary
 * @param {Delivery} [delivery]
 * @returns {string[]}
 */
export function fleetPhrases({ Failing: failing, Offline: offline, Warning: warning, Pending: pending }, delivery) {
  const major = [failing && `${sitesAre(failing)} failing`, offline && `${sitesAre(offline)} offline`, deliveryIssue(delivery)?.phrase];
  const minor = [warning && warnings(warning), pending && approvals(pending)];
  return (major.some(Boolean) ? major : minor).flatMap(phrase => phrase || []);
}

/**
 * @param {Summary} summary
 * @param {Delivery | undefined} delivery
 * @param {number} causesMax
 * @returns {import('./parts.js').Issue[]}
 */
export function fleetIssues({ Causes: causes, Offline: offline, Warning: warning, Pending: pending }, delivery, causesMax) {
  return [
    ...causes.slice(0, causesMax).map(({ ID: cause, Text: title, Sites: sites, SiteCount: count, Since: since, Detail: detail }) => ({
      condition: 'failing',
      title,
      note: sites.slice(0, SITES_NAMED).join(', ') + (count > SITES_NAMED ? ` and ${(count - SITES_NAMED).toLocaleString('en')} more` : ''),
      detail,
      since: Date.parse(since),
      href: linkToFleet('', { cause }),
    })),
    deliveryIssue(delivery),
    offline && { condition: 'warning', title: `${sitesAre(offline)} offline`, note: 'An offline site cannot report problems.', href: linkToFleet('', { show: 'offline' }) },
    warning && { condition: 'warning', title: warnings(warning), note: 'A health check has a warning.', href: linkToFleet('', { show: 'warning' }) },
    pending && { condition: 'warning', title: approvals(pending), note: 'Check the fingerprint before you approve.', href: linkTo('approvals', '', { dc: '' }) },
  ].flatMap(issue => issue || []);
}
