// @ts-check
/** Shows the holder of a lock, and releases locks by invalidating their session. */
import { useFailure } from './actions.js';
import { useClient } from './client.js';
import { html } from './html.js';
import { retry, useAnswer } from './live.js';
import { Copy, Refused, Sure } from './parts.js';
import { useAllowed } from './rights.js';

/** @typedef {{ ID: string, Name: string, Node: string, TTL: string, Behavior: string }} Session */

/** @param {{ id: string }} props */
export function Lock({ id }) {
  /** @type {Session | undefined} */
  const session = useAnswer(`/v1/session/info/${id}`).data?.[0];
  const [mayWrite] = useAllowed(['session', 'write', session?.Node]);
  return html`<div class="note">
    <p>Locked by ${session?.Name || 'a session'}${session && html` on <b>${session.Node}</b>`}: <${Copy} text=${id} /></p>
    ${session && mayWrite && html`<${Invalidate} session=${session} label="Release lock" />`}
  </div>`;
}

/** @param {{ session: Session, label: string }} props */
export function Invalidate({ session, label }) {
  const client = useClient();
  const [failure, setFailure] = useFailure(`session ${session.ID}`);
  const effect = session.Behavior === 'delete' ? 'deletes every key that it has locked' : 'releases all its locks';
  const destroy = () => client.ask(`/v1/session/destroy/${session.ID}`, { method: 'PUT' }).then(retry);
  return html`
    <${Sure} label=${label} busy="Invalidating" done=${destroy} onFailure=${setFailure}
      question=${`Invalidate this session in ${client.datacenter}? That ${effect}.`} />
    <${Refused} what="Not invalidated" failure=${failure} />`;
}
