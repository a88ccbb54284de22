// @ts-check
/** Devices that wait for approval to join a hub. */
import { useFailure } from './actions.js';
import { local } from './client.js';
import { Pages } from './fleet.js';
import { linkToFleet, useSites } from './fleet-status.js';
import { html } from './html.js';
import { retry } from './live.js';
import { Copy, Icon, Instead, Refused, Search, Sure, useNow } from './parts.js';
import { useAllowed } from './rights.js';
import { duration } from './time.js';

/** @typedef {import('./fleet-status.js').Device} Device */
/** @typedef {import('./fleet-status.js').Site} Site */

/** @param {{ route: import('./fleet-status.js').Route }} props */
export function Approvals({ route }) {
  const { find, after } = Object.fromEntries(route.query);
  const answer = useSites({ status: 'pending', ...(find && { search: find.trim() }) }, after);
  return html`
    <a class="back" href=${linkToFleet()}><${Icon} of="back" />Fleet</a>
    <div class="headline">
      <h1>Pending approvals</h1>
      <p>Before you approve a device, compare its fingerprint with the fingerprint in the device's log.</p>
    </div>
    <div class="tools"><${Search} route=${route} what="Find a site by name or label" /></div>
    <${Instead} answer=${answer} />
    ${answer.data?.length === 0 && html`<div class="empty"><p>${find ? 'No matching sites.' : 'No device is waiting for approval.'}</p></div>`}
    <${PendingDevices} sites=${answer.data ?? []} />
    <${Pages} route=${route} answer=${answer} />`;
}

/** @param {{ sites: Site[] }} props */
export function PendingDevices({ sites }) {
  const [mayReject, mayWriteAcls] = useAllowed(['operator', 'write'], ['acl', 'write']);
  const at = useNow();
  return sites.flatMap(site => site.Pending.map(device => html`
    <${PendingDevice} key=${`${site.Name}/${device.Fingerprint}`} ...${{ site, device, at, mayReject }} mayAdmit=${mayReject && mayWriteAcls} />`));
}

/** @param {{ site: Site, device: Device, at: number, mayAdmit: boolean, mayReject: boolean }} props */
function PendingDevice({ site, device, at, mayAdmit, mayReject }) {
  const [failure, setFailure] = useFailure(`site ${site.Name}`);
  // The fingerprint limits the change to this device, even if another one has requested the name meanwhile.
  const send = (/** @type {string} */ method, /** @type {string} */ path) => () =>
    local.ask(`${path}/${encodeURIComponent(site.Name)}`, { method, query: { fingerprint: device.Fingerprint } }).then(retry);
  const admit = site.Device
    ? { label: 'Replace', busy: 'Replacing', question: `Revoke the current device of ${site.Name} and admit this one?`, done: send('PUT', '/v1/sites/replace') }
    : { label: 'Approve', busy: 'Approving', question: `Admit this device as ${site.Name}?`, done: send('PUT', '/v1/sites/approve'), style: 'main' };
  return html`<article class="device" aria-label=${`Pending device for ${site.Name}`}>
    <h2><a href=${linkToFleet(site.Name)}>${site.Name}</a></h2>
    ${site.Device && html`<p class="note warning">
      This name belongs to another device, which is ${site.Status}. Its fingerprint is <code>${site.Device.Fingerprint}</code>.
    </p>`}
    <dl class="facts">
      <div><dt>Fingerprint</dt><dd><${Copy} text=${device.Fingerprint} /></dd></div>
      <div><dt>Node</dt><dd>${device.Node}, lictor ${device.Version}</dd></div>
      <div><dt>Address</dt><dd>${device.Address}</dd></div>
      <div><dt>Waiting for</dt><dd>${duration(at - Date.parse(device.Since))}</dd></div>
    </dl>
    <${Refused} what="Not changed" failure=${failure} />
    ${mayReject && html`<div class="buttons">
      ${mayAdmit && html`<${Sure} ...${admit} onFailure=${setFailure} />`}
      <${Sure} label="Reject" busy="Rejecting" question="Reject this device permanently?" done=${send('DELETE', '/v1/site')} onFailure=${setFailure} />
    </div>`}
  </article>`;
}
