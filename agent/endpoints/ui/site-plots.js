// @ts-check
/** Plots of the values that a site has sent to its hub. */
import { html } from './html.js';
import { useEvery } from './live.js';
import { Plot } from './measurements.js';
import { contains, many, Refused, Search } from './parts.js';

/** @typedef {import('./plot.js').Series & { AgesSeconds: number[] }} Series */

const PLOTS_SHOWN = 60;
const PLOTS_WITHOUT_SEARCH = 12;

/**
 * Groups series by their check and node, and removes the labels that the group's title replaces.
 * @param {Series[]} all
 */
function groupByCheck(all) {
  /** @type {Map<string, Series[]>} */
  const groups = new Map();
  for (const series of all) {
    const { check, node, plugin, service, ...labels } = series.Labels;
    const title = `${check} on ${node}`;
    groups.set(title, [...(groups.get(title) ?? []), { ...series, Labels: labels }]);
  }
  return [...groups].sort(([one], [other]) => one.localeCompare(other));
}

/** @param {{ site: string, route: import('./fleet-status.js').Route }} props */
export function SitePlots({ site, route }) {
  const { data, error } = useEvery(`/v1/sites/values/${encodeURIComponent(site)}`);
  if (!data) return error && error.kind !== 'missing' && html`<${Refused} what="Could not load the values" failure=${error} />`;
  /** @type {Series[]} */
  const all = data.Series.filter((/** @type {Series} */ series) => series.Values.some(value => value !== null));
  const hasSearch = all.length > PLOTS_WITHOUT_SEARCH;
  const found = all.filter(series => !hasSearch || contains([series.Name, ...Object.values(series.Labels)], route.query.get('find') ?? ''));
  return all.length > 0 && html`<section aria-label="Values">
    <h2>${many(all.length, 'value')}</h2>
    ${data.Dropped > 0 && html`<p class="note warning">Limits on traffic or memory have dropped ${many(data.Dropped, 'sample')}.</p>`}
    ${hasSearch && html`<div class="tools"><${Search} route=${route} what="Find a value" /></div>`}
    <ul class="rows">${groupByCheck(found.slice(0, PLOTS_SHOWN)).map(([title, group]) => html`<li class="row">
      <b>${title}</b>
      <div class="plots">${group.map(series => html`<${Plot} series=${series} ages=${series.AgesSeconds} />`)}</div>
    </li>`)}</ul>
    ${found.length > PLOTS_SHOWN && html`<p class="more">${found.length - PLOTS_SHOWN} more. Use the search to narrow the list.</p>`}
  </section>`;
}
