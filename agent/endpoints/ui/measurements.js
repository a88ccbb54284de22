// @ts-check
/** Plots of the values that a plugin or script check has measured. */
import { useClient } from './client.js';
import { html, useEffect, useRef, useState } from './html.js';
import { useEvery } from './live.js';
import { formatValue, HEIGHT, plot, WIDTH } from './plot.js';
import { duration } from './time.js';

/** @typedef {import('./plot.js').Series} Series */
/** @typedef {{ AgesSeconds: number[], Series: Series[] }} History */

/**
 * Whether a check can have values. A script's Nagios performance data follows a bar.
 * @param {string} type
 * @param {string} output
 */
export const mayHaveValues = (type, output) => type === 'plugin' || (type === 'script' && output.includes('|'));

/**
 * Polls only while it is on the screen, so a page with 500 checks makes a few requests.
 * @param {{ check: string, node?: string }} props `node` is omitted for a check of the agent that serves the page.
 */
export function Measurements({ check, node }) {
  const element = useRef(null);
  const last = useRef({ answer: {}, failedSources: 0 }).current;
  const isVisible = useVisible(element);
  const paths = sources(check, node, useClient().remote);
  const answer = useEvery(isVisible && paths[last.failedSources]);
  const [, again] = useState(0);
  useEffect(() => {
    if (node === undefined || answer.error?.kind !== 'missing') return;
    last.failedSources += 1;
    again(last.failedSources);
  }, [answer.error]);
  if (answer.data || (answer.error && answer.error.kind !== 'missing')) last.answer = answer;
  /** @type {{ data?: History, error?: { kind: string, message: string } }} */
  const { data, error } = last.answer;
  const note = last.failedSources === paths.length
    ? `To see plots of this check's values, open the web UI of the agent on ${node}.`
    : error && `Could not load the measured values: ${error.message}`;
  return html`<div class="plots" ref=${element}>
    ${note ? html`<p class="soft">${note}</p>` : data?.Series.map(series => html`<${Plot} series=${series} ages=${data.AgesSeconds} />`)}
  </div>`;
}

/**
 * The paths that may have a check's values, in the order to try them: this agent, then the servers.
 * @param {string} check
 * @param {string | undefined} node
 * @param {string} remote
 */
function sources(check, node, remote) {
  if (node === undefined) return [`/v1/agent/measurements?${new URLSearchParams({ check })}`];
  const query = new URLSearchParams({ check, node });
  return [...(remote ? [] : [`/v1/agent/measurements?${query}`]), `/v1/internal/ui/measurements?${query}`];
}

/** @param {{ current: Element }} element */
function useVisible(element) {
  const [isVisible, set] = useState(false);
  useEffect(() => {
    const observer = new IntersectionObserver(entries => set(entries[entries.length - 1].isIntersecting), { rootMargin: '200px' });
    observer.observe(element.current);
    return () => observer.disconnect();
  }, []);
  return isVisible;
}

/** @param {{ series: Series, ages: number[] }} props */
export function Plot({ series: { Name: name, Labels: labels, Kind: kind, Current: current, Values: values }, ages }) {
  const { path, min, max } = plot(ages, values);
  const details = [...Object.entries(labels).map(([label, value]) => `${label}=${value}`), ...(kind === 'counter' ? ['per run'] : [])];
  const title = details.length > 0 ? `${name} (${details.join(', ')})` : name;
  const [low, high] = [formatValue(name, min), formatValue(name, max)];
  const range = low === high ? `steady at ${low}` : `${low} to ${high}`;
  const span = `last ${duration(ages[0] * 1000)}`;
  const now = current === null ? 'no value' : formatValue(name, current);
  return html`<figure>
    <figcaption><span>${title}</span><b>${now}</b></figcaption>
    <svg viewBox=${`0 0 ${WIDTH} ${HEIGHT}`} preserveAspectRatio="none" role="img" aria-label=${`Plot of ${title}: now ${now}, ${range}, ${span}`}>
      <path d=${path} />
    </svg>
    <footer aria-hidden="true"><span>${range}</span><span>${span}</span></footer>
  </figure>`;
}
