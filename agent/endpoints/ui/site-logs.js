// @ts-check
/** The recent log and the crashes of each node of a site. The site wrote the response, so it may have any shape. */
import { html, useState } from './html.js';
import { useAnswer } from './live.js';
import { contains, Instead, Refused, Search } from './parts.js';
import { duration } from './time.js';

const PERIODS = ['10m', '1h', '24h', '168h'];

const list = (/** @type {any} */ value) => (Array.isArray(value) ? value.filter(Boolean) : []);
const text = (/** @type {unknown} */ value) => (typeof value === 'string' ? value : '');

/**
 * Loads the logs only on request, because the site's uplink may be metered.
 * @param {{ route: import('./fleet-status.js').Route, path: string }} props
 */
export function NodeLogs({ route, path }) {
  const [turn, setTurn] = useState(0);
  const [period, setPeriod] = useState('1h');
  const answer = useAnswer(`${path}?max-age=${period}`, turn);
  const log = (/** @type {unknown} */ lines) => {
    const shown = list(lines).map(text).filter(line => contains([line], route.query.get('find') ?? ''));
    return shown.length > 0 ? html`<pre class="log" tabindex="0">${shown.reverse().join('\n')}</pre>` : html`<p class="soft">No log lines.</p>`;
  };
  return html`<section aria-label="Node logs">
    <div class="tools">
      <${Search} route=${route} what="Search the logs" />
      <div class="choice">${PERIODS.map(one => html`<button type="button" aria-pressed=${one === period} onClick=${() => setPeriod(one)}>${one}</button>`)}</div>
      <button type="button" onClick=${() => setTurn(turn + 1)}>Refresh</button>
    </div>
    ${answer.error ? html`<${Refused} what="Could not load the logs" failure=${answer.error} />` : html`<${Instead} answer=${answer} />`}
    ${list(!answer.error && answer.data).map(node => html`
      <h2>${text(node.Node)} (newest first)</h2>
      ${node.Error ? html`<p class="note warning">${text(node.Error)}</p>` : log(node.Lines)}
      ${node.Truncated === true && html`<p class="more">Size limits have removed some lines.</p>`}
      ${list(node.Crashes).reverse().map(crash => html`
        <p class="note failing">Restarted ${duration(typeof crash.AgeMs === 'number' ? crash.AgeMs : 0)} ago after a crash: ${text(crash.Reason)}</p>
        ${log(crash.Lines)}`)}`)}
  </section>`;
}
