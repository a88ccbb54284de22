/** Deletes or copies all keys under a prefix, in batches that the user can cancel. */
import { ask, there } from './api.js';
import { html, useRef, useState } from './html.js';
import { pathOf, remove, write } from './key.js';
import { many, Refused } from './parts.js';
import { linkTo } from './route.js';
import { bytesOf } from './value.js';

const AT_ONCE = 8;

export function WholeFolder({ folder }) {
  const [task, setTask] = useState();
  const [target, setTarget] = useState(folder);
  const [done, setDone] = useState();
  const [failure, setFailure] = useState();
  const stopped = useRef(false);
  const begin = async what => {
    setFailure();
    await ask(there(`${pathOf(folder)}?keys`)).then(({ data }) => setTask({ what, names: data }), setFailure);
  };
  const goal = target.replace(/\/?$/, '/');
  const work = async () => {
    stopped.current = false;
    setFailure();
    try {
      for (let at = 0; at < task.names.length && !stopped.current; at += AT_ONCE) {
        setDone(at);
        await Promise.all(task.names.slice(at, at + AT_ONCE).map(name => TASKS[task.what].step(name, folder, goal)));
      }
      if (!stopped.current) location.hash = linkTo('keys', task.what === 'copy' ? goal : folder.replace(/[^/]*\/$/, ''));
      setTask();
    } catch (error) {
      setFailure(error);
    }
    setDone();
  };
  if (!task) return html`<footer class="actions whole">
    <${Refused} what="Could not list the keys" failure=${failure} />
    <button type="button" class="bare" onClick=${() => begin('copy')}>Copy this folder</button>
    <button type="button" class="bare danger" onClick=${() => begin('delete')}>Delete this folder</button>
  </footer>`;
  const { label, past } = TASKS[task.what];
  const all = many(task.names.length, 'key');
  return html`<section class="note" aria-label=${`${label} ${folder}`}>
    <p>${label} <b>${all}</b> under <code>${folder}</code>${task.what === 'delete' && '? This cannot be undone.'}</p>
    ${task.what === 'copy' && html`<label>Destination folder<input value=${target} onInput=${event => setTarget(event.target.value)} /></label>`}
    <${Refused} what="Stopped" failure=${failure} />
    ${done !== undefined
      ? html`<p class="actions"><progress max=${task.names.length} value=${done} /> ${done} of ${task.names.length} ${past}
          <button type="button" onClick=${() => (stopped.current = true)}>Stop</button></p>`
      : html`<p class="actions">
          <button type="button" class="danger" disabled=${task.what === 'copy' && goal === folder} onClick=${work}>${label} ${all}</button>
          <button type="button" onClick=${() => setTask()}>Cancel</button>
        </p>`}
  </section>`;
}

const read = name => ask(there(pathOf(name))).then(({ data: [entry] }) => entry, error => (error.kind === 'missing' ? undefined : Promise.reject(error)));

const TASKS = {
  delete: { label: 'Delete', past: 'deleted', step: async name => read(name).then(entry => entry && remove(entry)) },
  copy: {
    label: 'Copy',
    past: 'copied',
    step: async (name, folder, target) => {
      const entry = await read(name);
      if (entry) await write(target + name.slice(folder.length), bytesOf(entry.Value), { Flags: entry.Flags });
    },
  },
};
