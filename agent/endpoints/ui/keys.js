/** The key/value store: folders on one side, a key on the other; on a phone one after the other. */
import { useFailure } from './actions.js';
import { useClient } from './client.js';
import { html, useEffect, useState } from './html.js';
import { WholeFolder } from './folder.js';
import { Create, folderOf, Key, pathOf, restore } from './key.js';
import { useAnswer, useLive } from './live.js';
import { Icon, Instead, Refused, Search } from './parts.js';
import { useAllowed } from './rights.js';
import { linkTo, viewOf } from './route.js';

const KEYS_SHOWN = 300;
const UNDO_MS = 12_000;

export function Keys({ route }) {
  const client = useClient();
  const { name } = route;
  const folder = folderOf(name);
  const creates = route.query.has('new');
  const reads = !creates && name !== folder;
  const [deleted, setDeleted] = useState();
  const [failure, setFailure] = useFailure(`key ${deleted?.Key}`);
  const undo = () => {
    setDeleted();
    setFailure();
    // After a failure, the page has the only copy of the value.
    restore(client, deleted).catch(error => (setDeleted(deleted), setFailure(error)));
  };
  useEffect(() => {
    const timer = deleted && !failure && setTimeout(setDeleted, UNDO_MS);
    return () => clearTimeout(timer);
  }, [deleted, failure]);
  return html`<${Refused} what="Not restored" failure=${failure} />
  <div class=${`keys ${reads || creates ? 'reading' : 'browsing'}`}>
    <${Folder} route=${route} folder=${folder} reads=${reads} />
    ${creates && html`<${Create} key=${viewOf(route)} folder=${folder} />`}
    ${reads && html`<${Key} key=${viewOf(route)} name=${name} onDeleted=${entry => (setDeleted(entry), setFailure())} />`}
    ${!creates && !reads && html`<p class="aside">Choose a key to read its value.</p>`}
    ${deleted && html`<div class="toast" role="status">
      Deleted ${deleted.Key} in ${client.datacenter}
      <button type="button" onClick=${undo}>Undo</button>
    </div>`}
  </div>`;
}

function Folder({ route, folder, reads }) {
  const find = route.query.get('find') ?? '';
  const path = `${pathOf(folder)}?keys&separator=/`;
  // While a key is open, it is the one to wait for: the folder is asked for again when another key is opened.
  const waiting = useLive(reads ? undefined : path);
  const asked = useAnswer(reads ? path : undefined, route.name);
  const listed = reads ? asked : waiting;
  const everything = useAnswer(find ? `${pathOf(folder)}?keys` : undefined, listed.data);
  const names = find ? everything.data?.filter(name => name.slice(folder.length).toLowerCase().includes(find.toLowerCase())) : listed.data;
  const shown = names?.filter(name => name !== folder).sort((a, b) => b.endsWith('/') - a.endsWith('/') || a.localeCompare(b));
  const steps = folder.split('/').slice(0, -1);
  const [mayWrite] = useAllowed(['key', 'write', folder]);
  return html`<section class="folder" aria-label="Folder">
    ${!reads && html`<h1 class="unseen">${folder || 'Keys'}</h1>`}
    <nav class="steps" aria-label="Parent folders">
      <a href=${linkTo('keys')}>Keys</a>
      ${steps.map((step, place) => html`<a href=${linkTo('keys', `${steps.slice(0, place + 1).join('/')}/`)}>${step || '(empty)'}</a>`)}
    </nav>
    <div class="tools">
      <${Search} route=${route} what="Search this folder" />
      ${mayWrite && html`<a class="button" href=${linkTo('keys', folder, { new: 1 })}>New key</a>`}
    </div>
    <${Instead} answer=${listed}><div class="empty"><p>${folder ? 'This folder is empty.' : 'No keys yet.'}</p></div><//>
    <ul class="rows">
      ${shown?.slice(0, KEYS_SHOWN).map(name => html`<li key=${name}>
        <a class="row" href=${linkTo('keys', name)} aria-current=${name === route.name ? 'true' : undefined}>
          <${Icon} of=${name.endsWith('/') ? 'folder' : 'key'} /><span>${name.slice(folder.length) || '(empty)'}</span>
        </a>
      </li>`)}
    </ul>
    ${find && shown?.length === 0 && html`<div class="empty"><p>No key here contains “${find}”.</p></div>`}
    ${shown?.length > KEYS_SHOWN && html`<p class="more">${shown.length - KEYS_SHOWN} more. Use the search to narrow the list.</p>`}
    ${mayWrite && folder && !reads && !find && shown?.length > 0 && html`<${WholeFolder} key=${folder} folder=${folder} />`}
  </section>`;
}
