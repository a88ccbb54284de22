// @ts-check
/** The hold on delivery after a restore of the hub: what ending it would do to each site, and how to end it. */
import { linkToFleet, ROLLOUT } from './fleet-status.js';
import { html } from './html.js';
import { useEvery } from './live.js';
import { Instead, many, State, useNow } from './parts.js';
import { duration } from './time.js';

/** @typedef {{ Name: string, Status: string, AppliedRevision: number | null, Effect: string }} HeldSite */

/** The hub computes the items of every site for each request. */
const POLL_MS = 10_000;
const SITES_SHOWN = 50;

/** @type {[effect: string, condition: string, verb: string][]} */
const EFFECTS = [['changes', 'warning', 'would change'], ['unknown', 'unknown', 'may change'], ['unchanged', 'passing', 'would not change']];

/** @param {{ hold: import('./fleet-status.js').Hold, stable: number }} props */
export function HoldPage({ hold: { Since: since, Canceled: canceled }, stable }) {
  const at = useNow();
  const answer = useEvery(`${ROLLOUT}/hold?stale`, POLL_MS);
  /** @type {HeldSite[]} */
  const sites = answer.data?.Sites ?? [];
  return html`
    <div class="headline">
      <h1><${State} of="warning" />Delivery is on hold</h1>
      <p>The hub was restored ${duration(at - Date.parse(since))} ago. The sites keep what they run.</p>
    </div>
    ${canceled !== null && html`<p class="note warning">The restore canceled the rollout of revision ${canceled}.</p>`}
    <div class="note">To give the sites the current directory:<pre>lictor fleet apply DIR</pre></div>
    <div class="note">To give them revision ${stable} from the backup, with the effects below:<pre>lictor rollout confirm ${stable}</pre></div>
    <${Instead} answer=${answer} />
    ${EFFECTS.map(([effect, condition, verb]) => html`<${Group} key=${effect} sites=${sites.filter(site => site.Effect === effect)} ...${{ condition, verb }} />`)}`;
}

/** @param {{ sites: HeldSite[], condition: string, verb: string }} props */
const Group = ({ sites, condition, verb }) => sites.length > 0 && html`<section aria-label=${`Sites that ${verb}`}>
  <h2>${many(sites.length, 'site')} ${verb}</h2>
  <ul class="rows">${sites.slice(0, SITES_SHOWN).map(({ Name: name, Status: status, AppliedRevision: applied }) => html`<li key=${name}>
    <a class="row" href=${linkToFleet(name)}>
      <${State} of=${condition} /><b>${name}</b><span class="said">${status}, ${applied ? `reported revision ${applied}` : 'no revision reported'}</span>
    </a>
  </li>`)}</ul>
  ${sites.length > SITES_SHOWN && html`<p class="more">and ${(sites.length - SITES_SHOWN).toLocaleString('en')} more</p>`}
</section>`;
