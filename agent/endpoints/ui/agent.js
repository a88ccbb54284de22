/** The Agent page: the local agent's checks, plugins, discoverers, templates, memory and live log. */
import { open } from './api.js';
import { html, useEffect, useRef, useState } from './html.js';
import { useAnswer, useEvery } from './live.js';
import { mayHaveValues, Measurements } from './measurements.js';
import { Bar, contains, Copy, Instead, many, Search, State } from './parts.js';
import { useAgentParts } from './status.js';

const LINES_KEPT = 1000;
const LINE_LENGTH_MAX = 4096;
const CONDITION_OF = { critical: 'failing', warning: 'warning', passing: 'passing' };
const MIB = 1024 * 1024;

export function Agent({ route }) {
  const answer = useAnswer('/v1/agent/self');
  const checks = useEvery('/v1/agent/checks').data ?? {};
  const { groups } = useAgentParts();
  if (!answer.data) return html`<${Instead} answer=${answer} />`;
  const { Config: config, DebugConfig: more, Member: member } = answer.data;
  return html`
    <div class="headline">
      <h1>${config.NodeName}</h1>
      <p>lictor ${config.LictorVersion}, a ${config.Server ? 'server' : 'client agent'} in ${config.Datacenter} at ${member.Addr}</p>
    </div>
    <${Memory} limit=${more.MemoryLimit} />
    <${List} title="Checks" rows=${Object.values(checks)} none="This agent runs no checks." show=${check => html`
      <${State} of=${CONDITION_OF[check.Status]} /><b>${check.Name}</b><span class="said">${check.Output.trim() || check.ServiceName}</span>
      ${mayHaveValues(check.Type, check.Output) && html`<${Measurements} key=${check.CheckID} check=${check.CheckID} />`}`} />
    ${groups.map(({ title, parts }) => html`<${List} title=${title} rows=${parts} show=${({ name, condition, detail }) => html`
      <${State} of=${condition} /><b>${name}</b><span class="said">${detail}</span>`} />`)}
    <${Log} route=${route} path="/v1/agent/monitor" />`;
}

const List = ({ title, rows, none, show }) =>
  (rows.length > 0 || none) && html`<section aria-label=${title}>
    <h2>${title}</h2>
    ${rows.length > 0 ? html`<ul class="rows">${rows.map(row => html`<li class="row">${show(row)}</li>`)}</ul>` : html`<p class="soft">${none}</p>`}
  </section>`;

function Memory({ limit }) {
  const gauges = useEvery('/v1/agent/metrics').data?.Gauges ?? [];
  const used = gauges.find(({ Name }) => Name.endsWith('runtime.sys_bytes'))?.Value;
  if (!used) return null;
  const text = `${Math.round(used / MIB)} MiB of memory${limit ? ` (limit: ${Math.round(limit / MIB)} MiB)` : ''}`;
  return html`<p class="soft">${limit ? html`<${Bar} of=${used} most=${limit}>${text}<//>` : text}</p>`;
}

/** Follows the log for as long as somebody looks. */
function useLog(path, paused) {
  const lines = useRef([]);
  const [, again] = useState(0);
  useEffect(() => {
    if (paused) return;
    const stopped = new AbortController();
    read(path, stopped.signal, news => {
      lines.current = [...lines.current, ...news].slice(-LINES_KEPT);
      again(count => count + 1);
    });
    return () => stopped.abort();
  }, [path, paused]);
  return lines.current;
}

async function read(path, signal, onLines) {
  try {
    const response = await open(`${path}?loglevel=info`, { signal });
    if (!response.ok) return onLines([(await response.text()).trim()]);
    const reader = response.body.getReader();
    const decoder = new TextDecoder();
    let rest = '';
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return onLines(['The agent closed the log stream.']);
      const lines = (rest + decoder.decode(value, { stream: true })).split('\n');
      rest = lines.pop().slice(0, LINE_LENGTH_MAX);
      if (lines.length > 0) onLines(lines.map(line => line.slice(0, LINE_LENGTH_MAX)));
    }
  } catch (error) {
    if (!signal.aborted) onLines(['The connection to the agent was lost.']);
  }
}

export function Log({ route, path }) {
  const [paused, setPaused] = useState(false);
  const lines = useLog(path, paused);
  const find = route.query.get('find') ?? '';
  const shown = lines.filter(line => contains([line], find));
  return html`<section aria-label="Log">
    <h2>Log (newest first)</h2>
    <div class="tools">
      <${Search} route=${route} what="Search the log" />
      <button type="button" aria-pressed=${paused} onClick=${() => setPaused(!paused)}>${paused ? 'Resume' : 'Pause'}</button>
      ${shown.length > 0 && html`<${Copy} text=${shown.join('\n')} label=${`Copy ${many(shown.length, 'line')}`} />`}
    </div>
    ${shown.length > 0
      ? html`<pre class="log" tabindex="0">${[...shown].reverse().join('\n')}</pre>`
      : html`<p class="soft">New log lines appear here.</p>`}
  </section>`;
}
