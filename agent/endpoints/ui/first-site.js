// @ts-check
/** The Fleet page of a datacenter without sites: creates an invitation, and shows the command that uses it. */
import { local } from './client.js';
import { html, useState } from './html.js';
import { retry } from './live.js';
import { Copy, Refused } from './parts.js';
import { useAllowed } from './rights.js';

export function FirstSite() {
  const [mayOperate, mayWriteAcls] = useAllowed(['operator', 'write'], ['acl', 'write']);
  const [{ busy, command, failure }, setState] = useState({});
  const invite = async (/** @type {SubmitEvent & { target: HTMLFormElement }} */ event) => {
    event.preventDefault();
    const name = new FormData(event.target).get('site');
    setState({ busy: true });
    try {
      const { data } = await local.ask('/v1/operator/invitation', { method: 'PUT', body: { Site: true, Names: name } });
      setState({ command: `lictor init -start -join=${data.Invitation} -datacenter=${name}` });
      // The datacenter is now a hub, whose sites are polled more often.
      retry();
    } catch (error) {
      setState({ failure: error });
    }
  };
  return html`<div class="empty">
    <h1>No sites yet</h1>
    <p>A site is a remote datacenter, such as a shop. It connects to this datacenter's WAN port (8302, UDP and TCP), also from behind NAT.</p>
    ${mayOperate && mayWriteAcls && html`<form class="tools" onSubmit=${invite}>
      <label class="long"><input name="site" aria-label="Site name" placeholder="Site name, such as shop-1" required autocomplete="off" autocapitalize="off"
        pattern="[a-z0-9_\\-]{1,63}" title="Lowercase letters, digits, - and _" /></label>
      <button class="main" disabled=${busy}>Create invitation</button>
    </form>`}
    <${Refused} what="No invitation was created" failure=${failure} />
    ${command ? html`<div role="status">
      <p>Install lictor on the site's server, and run this command there as root. The invitation is secret, and works once within an hour.</p>
      <div class="panel"><${Copy} text=${command} /></div>
    </div>` : html`
      <p>On the command line, a token with operator:write and acl:write can add a site:</p>
      <pre>${"# Here:\nlictor invite -site\n# On the site's server, as root:\nlictor init -start -join=INVITATION -datacenter=NAME"}</pre>`}
  </div>`;
}
