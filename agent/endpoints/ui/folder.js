/** Deletes or copies all keys under a prefix, in batches that the user can cancel. */
import { useFailure } from './actions.js';
import { useClient } from './client.js';
import { html, useRef, useState } from './html.js';
import { pathOf, remove, write } from './key.js';
import { many, Refused } from './parts.js';
import { linkTo, whileOnThisView } from './route.js';
import { bytesOf } from './value.js';

const AT_ONCE = 8;

export function WholeFolder({ folder }) {
  const client = useClient();
  const [task, setTask] = useState();
  const [target, setTarget] = useState(folder);
  const [done, setDone] = useState();
  const [failure, setFailure] = useFailure(`folder ${folder}`);
  const stopped = useRef(false);
  const begin = async what => {
    setFailure();
    await client.ask(`${pathOf(folder)}?keys`).then(({ data, partial }) => setTask({ what, names: data, partial }), setFailure);
  };
  const goal = target.replace(/\/?$/, '/');
  const work = async () => {
    const ifStillHere = whileOnThisView();
    stopped.current = false;
    setFailure();
    try {
      for (let at = 0; at < task.names.length && !stopped.current; at += AT_ONCE) {
        setDone(at);
        await Promise.all(task.names.slice(at, at + AT_ONCE).map(name => TASKS[task.what].step(client, name, folder, goal)));
      }
      if (!stopped.current) ifStillHere(() => (location.hash = linkTo('keys', task.what === 'copy' ? goal : folder.replace(/[^/]*\/$/, ''))));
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
    <p>${label} <b>${all}</b> under <code>${folder}</code> in <b>${client.datacenter}</b>${task.what === 'delete' && '? This cannot be undone.'}</p>
    ${task.partial && html`<p>ACLs hide other keys of this folder, which are not included.</p>`}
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

const read = (client, name) => client.ask(pathOf(name)).then(({ data: [entry] }) => entry, error => (error.kind === 'missing' ? undefined : Promise.reject(error)));

const TASKS = {
  delete: { label: 'Delete', past: 'deleted', step: async (client, name) => read(client, name).then(entry => entry && remove(client, entry)) },
  copy: {
    label: 'Copy',
    past: 'copied',
    step: async (client, name, folder, target) => {
      const entry = await read(client, name);
      if (entry) await write(client, target + name.slice(folder.length), bytesOf(entry.Value), { Flags: entry.Flags });
    },
  },
};
