// @ts-check
/** The page of one site at its hub: the last report, the values, its leader's metrics and log, and its nodes' logs. */
import { Log } from './agent.js';
import { PendingDevices } from './approvals.js';
import { deliveryNotes, describeWindow } from './delivery.js';
import { conditionOf, labelsOf, linkToFleet, linkToHistory, useDelivery } from './fleet-status.js';
import { html, useState } from './html.js';
import { useAnswer, useEvery, useLive } from './live.js';
import { Plot } from './measurements.js';
import { contains, Copy, Icon, Instead, many, Refused, Search, State, useNow } from './parts.js';
import { useAllowed } from './rights.js';
import { linkTo } from './route.js';
import { NodeLogs } from './site-logs.js';
import { duration } from './time.js';

/** @typedef {import('./fleet-status.js').Report} Report */
/** @typedef {import('./fleet-status.js').Route} Route */
/** @typedef {import('./fleet-status.js').Site} Site */
/** @typedef {import('./plot.js').Series & { AgesSeconds: number[] }} Series */

const METRICS_SHOWN = 200;
const PLOTS_SHOWN = 60;
const PLOTS_WITHOUT_SEARCH = 12;
const VIEWS = { '': 'Report', metrics: 'Metrics', log: 'Log', logs: 'Node logs' };

/** @param {{ route: Route }} props */
export function SitePage({ route }) {
  const path = `/v1/site/${encodeURIComponent(route.name)}`;
  const answer = useLive(`${path}?stale`);
  return html`
    <a class="back" href=${linkToFleet()}><${Icon} of="back" />Fleet</a>
    ${answer.data ? html`<${Known} site=${answer.data} ...${{ route, path }} />` : html`<${Instead} answer=${answer} />`}`;
}

/** @param {{ site: Site, route: Route, path: string }} props */
function Known({ site, route, path }) {
  const at = useNow();
  const { Name: name, Status: status, Since: since } = site;
  const isOnline = status === 'online';
  const [mayReadAgent] = useAllowed(['agent', 'read', site.Device?.Node]);
  const isDatacenter = site.Labels['lictor:kind'] === 'datacenter';
  const view = (isOnline && !isDatacenter && route.query.get('view')) || '';
  const presence = { online: 'Online', offline: 'Offline', pending: 'Waiting for approval', removed: 'Removed' }[status];
  return html`
    <div class="headline">
      <h1><${State} of=${conditionOf(site)} />${name}</h1>
      <p>${presence}${since && ` for ${duration(at - Date.parse(since))}`}${site.OfflineReason && `, because ${site.OfflineReason}`}${!isDatacenter && site.Transport && `, connected to ${site.HubServer} over ${site.Transport.toUpperCase()}`}. <a href=${linkToHistory({ site: name })}>History</a></p>
      <p class="tags">${labelsOf(site).map(label => html`<a href=${linkToFleet('', { label })}><i>${label}</i></a>`)}</p>
    </div>
    ${isOnline && html`<nav class="tools" aria-label="Views of the site"><div class="choice">
      ${mayReadAgent && !isDatacenter && Object.entries(VIEWS).map(([id, title]) => html`<a class="button" href=${linkToFleet(name, { view: id })} aria-current=${id === view ? 'page' : undefined}>${title}</a>`)}
      <a class="button" href=${linkTo('services', '', { dc: name })}>Services</a>
    </div></nav>`}
    ${view === 'log' ? html`<${Log} route=${route} path=${`${path}/agent/monitor`} />`
      : view === 'logs' ? html`<${NodeLogs} route=${route} path=${`${path}/agent/logs`} />`
      : view === 'metrics' ? html`<${Metrics} route=${route} path=${`${path}/agent/metrics`} />`
      : html`<${Details} ...${{ site, at, route }} />`}`;
}

/** @param {{ site: Site, at: number, route: Route }} props */
function Details({ site, at, route }) {
  const { Report: report, Device: device, Duplicate: duplicate, WarningCount: warningCount = 0, FindingCount: findingCount = 0 } = site;
  const missing = Object.entries(site.MissingNodes ?? {}).map(([node, since]) => `${node} for ${duration(at - Date.parse(since))}`);
  return html`
    ${duplicate && html`<p class="note warning">A second device at ${duplicate} uses the key of this site. Its data directory may have been copied.</p>`}
    ${report && site.Status !== 'online' && html`<p class="note warning">This is the last report before the site went offline. It may be out of date.</p>`}
    ${deliveryNotes(site).map(({ condition, title, detail }) => html`<div class="note ${condition}"><b>${title}</b><pre>${detail}</pre></div>`)}
    ${device && html`<${Facts} ...${{ site, device, at }} />`}
    ${report && report.ProblemCount > 0 && html`<${Problems} problems=${report.Problems} count=${report.ProblemCount} noun="Problem" />`}
    ${warningCount > 0 && html`<${Problems} problems=${site.Warnings} count=${warningCount} noun="Warning" />`}
    ${findingCount > 0 && html`<${Problems} problems=${site.Findings} count=${findingCount} noun="Finding" />`}
    ${missing.length > 0 && html`<p class="note">Missing or in maintenance: ${missing.join(', ')}.</p>`}
    ${(device || report) && html`<${Values} site=${site.Name} route=${route} />`}
    ${report && html`<${Services} report=${report} dc=${site.Status === 'online' ? site.Name : ''} />`}
    ${site.Pending.length > 0 && html`<section aria-label="Pending devices"><h2>Pending devices</h2><${PendingDevices} sites=${[site]} /></section>`}`;
}

/** @param {number | null} skew_ms */
function describeSkew(skew_ms) {
  if (skew_ms === null) return 'unknown';
  return Math.abs(skew_ms) < 1000 ? 'under 1 s' : `${duration(Math.abs(skew_ms))} ${skew_ms > 0 ? 'ahead of' : 'behind'} the hub`;
}

/** @param {{ site: Site, device: import('./fleet-status.js').Device, at: number }} props */
function Facts({ site: { Report: report, DesiredRevision: desired, Behind: isBehind, Window: window, ClockSkewMs: skew, KeepAliveSeconds: keepAlive, BytesThisMonth: bytes }, device, at }) {
  const hold = useDelivery().data?.Hold;
  const applied = report?.AppliedRevision ? `${report.AppliedRevision}${report.Converged ? '' : ' (nodes are still loading it)'}` : 'none';
  return html`<dl class="facts panel">
    <div><dt>Last report</dt><dd>${report ? `${duration(at - Date.parse(report.Received))} ago` : 'none'}</dd></div>
    <div><dt>Applied revision</dt><dd>${report ? applied : 'unknown'}</dd></div>
    <div><dt>Desired revision</dt><dd>${hold ? 'on hold since the hub was restored' : `${desired || 'none'}${isBehind ? ' (not applied yet)' : ''}`}</dd></div>
    ${window && html`<div><dt>Maintenance window</dt><dd>${describeWindow(window)}</dd></div>`}
    <div><dt>Version</dt><dd>lictor ${device.Version}</dd></div>
    <div><dt>Clock skew</dt><dd>${describeSkew(skew)}</dd></div>
    ${typeof keepAlive === 'number' && html`<div><dt>Keepalive</dt><dd>every ${keepAlive} s</dd></div>`}
    ${typeof bytes === 'number' && html`<div><dt>Traffic this month</dt><dd>${(bytes / 1e6).toFixed(1)} MB</dd></div>`}
    <div><dt>Node</dt><dd>${device.Node}</dd></div>
    <div><dt>Address</dt><dd>${device.Address}</dd></div>
    ${device.Fingerprint && html`<div><dt>Fingerprint</dt><dd><${Copy} text=${device.Fingerprint} /></dd></div>`}
  </dl>`;
}

/** @param {{ problems: Report['Problems'], count: number, noun: string, condition?: string }} props */
const Problems = ({ problems, count, noun, condition = noun === 'Problem' ? 'failing' : 'warning' }) => html`<section aria-label="${noun}s">
  <h2>${many(count, noun.toLowerCase())}</h2>
  <div class="causes">
    ${problems.map(({ Kind: kind, Node: node, Service: service, Name: name, Detail: detail }) => html`<div class="cause ${condition}">
      <${State} of=${condition} />
      <h3>${service || name || node}</h3>
      <p>${kind === 'node' ? 'the node is unreachable' : `${kind}${service && ` ${name}`}${node && ` on ${node}`}`}</p>
      ${detail && html`<pre>${detail}</pre>`}
    </div>`)}
    ${count > problems.length && html`<p class="more">and ${count - problems.length} more, which the report omits</p>`}
  </div>
</section>`;

/** @param {{ report: Report, dc: string }} props `dc` is empty if the site cannot be queried. */
const Services = ({ report: { Services: services, ServiceCount: count }, dc }) => html`<section aria-label="Services">
  <h2>${many(count, 'service')}</h2>
  <ul class="rows">${services.map(({ Name: name, Critical: failing, Warning: warning, Passing: passing }) => {
    const counts = Object.entries({ failing, warning, passing }).filter(([, instances]) => instances > 0);
    return html`<li><a class="row" href=${dc ? linkTo('services', name, { dc }) : undefined}>
      <${State} of=${counts[0]?.[0] ?? 'unchecked'} /><b>${name}</b>
      <span class="amount wide">${counts.map(([condition, instances]) => `${instances} ${condition}`).join(', ')}</span>
    </a></li>`;
  })}</ul>
  ${count > services.length && html`<p class="more">and ${count - services.length} more, which the report omits</p>`}
</section>`;

/**
 * Groups series by their check and node, and removes the labels that describe the check.
 * @param {Series[]} all
 */
function groupByCheck(all) {
  /** @type {Map<string, Series[]>} */
  const groups = new Map();
  for (const series of all) {
    const title = `${series.Labels.check} on ${series.Labels.node}`;
    const labels = Object.fromEntries(Object.entries(series.Labels).filter(([name]) => !['check', 'node', 'plugin', 'service'].includes(name)));
    groups.set(title, [...(groups.get(title) ?? []), { ...series, Labels: labels }]);
  }
  return [...groups].sort(([one], [other]) => one.localeCompare(other));
}

/** @param {{ site: string, route: Route }} props */
function Values({ site, route }) {
  const { data, error } = useEvery(`/v1/sites/values/${encodeURIComponent(site)}`);
  if (!data) return error && error.kind !== 'missing' && html`<${Refused} what="Could not load the values" failure=${error} />`;
  /** @type {Series[]} */
  const all = data.Series.filter((/** @type {Series} */ series) => series.Values.some(value => value !== null));
  const hasSearch = all.length > PLOTS_WITHOUT_SEARCH;
  const found = all.filter(series => !hasSearch || contains([series.Name, ...Object.values(series.Labels)], route.query.get('find') ?? ''));
  return all.length > 0 && html`<section aria-label="Values">
    <h2>${many(all.length, 'value')}</h2>
    ${data.Dropped > 0 && html`<p class="note warning">The site, the hub or the receiver has dropped ${many(data.Dropped, 'sample')}.</p>`}
    ${data.GapSeconds > 0 && html`<p class="note">Values are missing for ${duration(data.GapSeconds * 1000)} in total.</p>`}
    ${hasSearch && html`<div class="tools"><${Search} route=${route} what="Find a value" /></div>`}
    <ul class="rows">${groupByCheck(found.slice(0, PLOTS_SHOWN)).map(([title, group]) => html`<li class="row">
      <b>${title}</b>
      <div class="plots">${group.map(series => html`<${Plot} series=${series} ages=${series.AgesSeconds} />`)}</div>
    </li>`)}</ul>
    ${found.length > PLOTS_SHOWN && html`<p class="more">${found.length - PLOTS_SHOWN} more. Use the search to narrow the list.</p>`}
  </section>`;
}

/**
 * The rows of a metrics response. The site wrote it, so it may have any shape.
 * @param {any} response
 * @returns {string[][]}
 */
function metricRows(response) {
  const text = (/** @type {unknown} */ value) => (typeof value === 'number' ? value.toLocaleString('en') : typeof value === 'string' ? value : '');
  return [['Gauges', 'Value', ''], ['Counters', 'Sum', 'sum '], ['Samples', 'Mean', 'mean ']].flatMap(([list, field, prefix]) =>
    (Array.isArray(response?.[list]) ? response[list] : []).map((/** @type {any} */ metric) => [
      text(metric?.Name),
      Object.entries(metric?.Labels ?? {}).map(([name, value]) => `${name}=${text(value)}`).join(' '),
      prefix + text(metric?.[field]),
    ]));
}

/**
 * Loads the metrics only on request, because the site's uplink may be metered.
 * @param {{ route: Route, path: string }} props
 */
function Metrics({ route, path }) {
  const [turn, setTurn] = useState(0);
  const answer = useAnswer(path, turn);
  const rows = metricRows(!answer.error && answer.data).filter(row => contains(row, route.query.get('find') ?? ''));
  return html`<section aria-label="Metrics">
    <div class="tools">
      <${Search} route=${route} what="Find a metric" />
      <button type="button" onClick=${() => setTurn(turn + 1)}>Refresh</button>
    </div>
    ${answer.error ? html`<${Refused} what="Could not load the metrics" failure=${answer.error} />` : html`<${Instead} answer=${answer} />`}
    <ul class="rows metrics">${rows.slice(0, METRICS_SHOWN).map(([name, labels, value]) => html`<li class="row">
      <code>${name}</code><span class="said">${labels}</span><span class="amount">${value}</span>
    </li>`)}</ul>
    ${rows.length > METRICS_SHOWN && html`<p class="more">${rows.length - METRICS_SHOWN} more. Use the search to narrow the list.</p>`}
  </section>`;
}
