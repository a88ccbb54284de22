// @ts-check
/** The Fleet page of a hub: problems by cause, then one page of sites. */
import { deliveryPhrases } from './delivery.js';
import { FirstSite } from './first-site.js';
import { conditionOf, fleetIssues, fleetPhrases, labelsOf, linkToFleet, linkToHistory, useFleet, useSites } from './fleet-status.js';
import { html, useState } from './html.js';
import { Instead, IssueCard, many, Search, sentence, State, Tags, useNow } from './parts.js';
import { RolloutCard } from './rollout.js';
import { linkTo, narrow } from './route.js';
import { duration } from './time.js';

/** @typedef {import('./fleet-status.js').Route} Route */
/** @typedef {import('./fleet-status.js').Site} Site */
/** @typedef {import('./fleet-status.js').Summary} Summary */

const CAUSES_SHOWN = 6;

/** @type {Record<string, { condition?: string, query: Record<string, string>, count: (summary: Summary) => number }>} */
const FILTERS = {
  failing: { condition: 'failing', query: { status: 'online', failing: '' }, count: summary => summary.Failing },
  warning: { condition: 'warning', query: { status: 'online', filter: 'Health == "warning"' }, count: summary => summary.Warning },
  offline: { condition: 'offline', query: { status: 'offline' }, count: summary => summary.Offline },
  behind: { query: { behind: '' }, count: summary => summary.Behind },
};

/** @param {{ route: Route }} props */
export function Fleet({ route }) {
  const { summary, delivery, answers: [answer] } = useFleet();
  const at = useNow();
  if (!answer.data) return html`<${Instead} answer=${answer} />`;
  if (!summary || summary.Online + summary.Offline + summary.Pending === 0) return html`<${FirstSite} />`;

  // The causes would push the results of a search or filter off the screen.
  const isFiltered = ['find', 'show', 'cause', 'label', 'after'].some(name => route.query.get(name));
  const fine = answer.error ? 'The current status is unknown' : 'No problems reported';
  return html`
    <div class="headline">
      <h1 aria-live="polite">${sentence(fleetPhrases(summary, delivery)) || fine}</h1>
      <p>${many(summary.Online + summary.Offline, 'site')}, ${summary.Online.toLocaleString('en')} online</p>
    </div>
    <${Tools} route=${route} summary=${summary} />
    ${!isFiltered && delivery?.Rollout && html`<${RolloutCard} delivery=${delivery} rollout=${delivery.Rollout} />`}
    ${!isFiltered && html`<${Causes} summary=${summary} at=${at} />`}
    <${Sites} ...${{ route, summary, at }} />`;
}

/** @param {{ route: Route, summary: Summary }} props */
function Tools({ route, summary }) {
  const { show, cause } = Object.fromEntries(route.query);
  const choose = (/** @type {string} */ name) => narrow(route, { show: name, cause: '', after: '' });
  return html`<div class="tools">
    <${Search} route=${route} what="Find a site by name or label" />
    <div class="choice" role="group" aria-label="Show">
      <button type="button" aria-pressed=${!show && !cause} onClick=${() => choose('')}>All</button>
      ${Object.entries(FILTERS).filter(([name, { count }]) => count(summary) > 0 || name === show).map(([name, { condition, count }]) => html`
        <button type="button" key=${name} aria-pressed=${name === show} onClick=${() => choose(name)}>
          ${condition && html`<${State} of=${condition} />`}${name} <b>${count(summary).toLocaleString('en')}</b>
        </button>`)}
    </div>
    <a class="button" href=${linkToHistory()}>History</a>
  </div>`;
}

/** @param {{ summary: Summary, at: number }} props */
function Causes({ summary, at }) {
  const [shownMax, setShownMax] = useState(CAUSES_SHOWN);
  const issues = fleetIssues(summary, undefined, shownMax);
  const [collapsed, unlisted] = [summary.Causes.length - shownMax, summary.CauseCount - summary.Causes.length];
  return issues.length > 0 && html`<section aria-label="Needs attention" class="causes">
    ${issues.map(issue => html`<${IssueCard} key=${issue.href} ...${issue} at=${at} />`)}
    ${collapsed > 0
      ? html`<p class="more"><button type="button" onClick=${() => setShownMax(Infinity)}>Show ${many(collapsed, 'more cause')}</button></p>`
      : unlisted > 0 && html`<p class="more">and ${many(unlisted, 'less common cause')}</p>`}
  </section>`;
}

/** @param {{ route: Route, summary: Summary, at: number }} props */
function Sites({ route, summary, at }) {
  const { find, show = '', cause, label, after } = Object.fromEntries(route.query);
  const filter = Object.hasOwn(FILTERS, show) ? FILTERS[show].query : {};
  const answer = useSites({ ...filter, ...(cause && { cause, status: 'online' }), ...(label && { label }), ...(find && { search: find.trim() }) }, after);
  const causeText = summary.Causes.find(({ ID }) => ID === cause)?.Text ?? cause;
  return html`<section aria-label="Sites">
    ${(cause || label) && html`<p class="note filter">
      <b>${[causeText, label && `Sites with the label ${label}`].filter(Boolean).join('. ')}</b><a class="button" href=${linkToFleet()}>Show all</a>
    </p>`}
    <${Instead} answer=${answer} />
    <ul class="rows sites">${answer.data?.map(site => html`<${Row} key=${site.Name} site=${site} at=${at} />`)}</ul>
    ${answer.data?.length === 0 && html`<div class="empty"><p>No matching sites.</p></div>`}
    <${Pages} route=${route} answer=${answer} />
  </section>`;
}

/** @param {Site} site */
function describe({ Status: status, Report: report, Pending: pending, Warnings: [warning] = [], FindingCount: findings, MissingNodes: missing = {} }) {
  if (status === 'pending') return `${many(pending.length, 'device')} to approve`;
  if (!report) return 'no report';
  const [first] = report.Problems;
  const missingCount = Object.keys(missing).length;
  if (!first && warning) return `${warning.Service || warning.Name} has a warning`;
  if (!first) return missingCount ? `${many(missingCount, 'node is', 'nodes are')} missing` : findings ? many(findings, 'finding') : '';
  return `${first.Service || first.Name || first.Node} is failing${report.ProblemCount > 1 ? `, and ${report.ProblemCount - 1} more` : ''}`;
}

/** @param {{ site: Site, at: number }} props */
function Row({ site, at }) {
  const { Name: name, Status: status, Since: since, Report: report, DesiredRevision: desired } = site;
  const offline = since ? `offline for ${duration(at - Date.parse(since))}` : 'offline';
  const applied = report?.AppliedRevision ? `revision ${report.AppliedRevision}` : desired && 'no revision';
  const remarks = [status === 'offline' ? offline : describe(site), ...deliveryPhrases(site)].filter(Boolean).join(', ');
  return html`<li><a class="row" href=${linkToFleet(name)}>
    <${State} of=${conditionOf(site)} />
    <b>${name}</b>
    <${Tags} of=${labelsOf(site)} />
    <span class="said" title=${remarks}>${remarks}</span>
    <span class="amount">${applied || ''}${site.Behind && ` → ${desired}`}</span>
    <span class="amount age">${report && `reported ${duration(at - Date.parse(report.Received))} ago`}</span>
  </a></li>`;
}

/** @param {MouseEvent & { target: Element }} event */
function toTop(event) {
  if (!event.target.matches('a')) return;
  scrollTo(0, 0);
  document.getElementById('main')?.focus({ preventScroll: true });
}

/**
 * The number of matches, and links to the first and the next page.
 * @param {{ route: Route, answer: ReturnType<typeof useSites> }} props
 */
export function Pages({ route, answer: { data: sites = [], total = 0, next } }) {
  const link = (/** @type {string} */ after) => linkTo(route.page, '', { ...Object.fromEntries(route.query), after });
  const isFirst = !route.query.get('after');
  if (isFirst && !next) return null;
  return html`<nav class="pages" aria-label="Pages of sites" onClick=${toTop}>
    <span>${sites.length} of ${many(total, 'site')}</span>
    ${!isFirst && html`<a class="button" href=${link('')}>First page</a>`}
    ${next && html`<a class="button" href=${link(next)}>Next page</a>`}
  </nav>`;
}
