// @ts-check
/** The latest rollout of a hub: its stages, its failed sites, and the buttons to pause, resume and undo it. */
import { useFailure } from './actions.js';
import { local } from './client.js';
import { localTime } from './delivery.js';
import { deliveryIssue, describeRollout, linkToFleet, linkToRollout, ROLLOUT, useDelivery } from './fleet-status.js';
import { HoldPage } from './hold.js';
import { html } from './html.js';
import { retry } from './live.js';
import { Icon, Instead, IssueCard, many, Refused, State, Sure, useNow, Work } from './parts.js';
import { RevisionChanges } from './revision.js';
import { useAllowed } from './rights.js';
import { duration } from './time.js';

/** @typedef {import('./fleet-status.js').Rollout} RolloutView */
/** @typedef {import('./fleet-status.js').Stage} Stage */

/** @type {['Healthy' | 'Updating' | 'Unhealthy' | 'Silent' | 'Failed' | 'Untested', string][]} The counts of a stage, and their colors. */
const COUNTS = [['Healthy', 'passing'], ['Updating', 'updating'], ['Unhealthy', 'warning'], ['Silent', 'warning'], ['Failed', 'failing'], ['Untested', 'updating']];

/** @param {RolloutView} rollout */
function conditionOf({ Phase: phase, Failure: failure, LateFailureCount: late, WindowWait: wait }) {
  const complete = late ? 'failing' : wait?.Invalid ? 'warning' : wait ? 'paused' : 'passing';
  return { running: 'running', paused: 'paused', halted: 'failing', complete, undone: failure ? 'warning' : 'unknown' }[phase];
}

/** @param {RolloutView} rollout */
const titleOf = rollout =>
  `The ${describeRollout(rollout)}${rollout.LateFailureCount ? `, but ${many(rollout.LateFailureCount, 'site has', 'sites have')} failed` : ''}`;

/** @param {NonNullable<RolloutView['WindowWait']>} wait */
const describeWindowWait = ({ Sites: sites, Invalid: invalid, NextOpening: opening }) => [
  `${many(sites, 'site waits for its maintenance window', 'sites wait for their maintenance windows')}.`,
  opening && `The next window opens ${localTime(opening)}.`,
  invalid && `The window of ${many(invalid, 'site')} cannot open.`,
].filter(Boolean).join(' ');

/** @param {number} revision */
const revisionName = revision => (revision ? `revision ${revision}` : 'the empty revision');

/**
 * What the rollout is waiting for, or what its phase means for the sites.
 * @param {RolloutView} rollout
 * @param {number} at
 */
function describeActivity({ Phase: phase, From: from, Stage: stage, Stages: stages, Activity: activity, WaitingFor: awaited, WaitUntil: until, Changed: changed }, at) {
  const ago = `${duration(at - Date.parse(changed))} ago`;
  if (phase === 'complete') return `Completed ${ago}. Offline sites get the revision when they reconnect.`;
  if (phase === 'undone') return `Undone ${ago}. The updated sites return to ${revisionName(from)}.`;
  const position = `Stage ${stage + 1} of ${stages.length}`;
  if (phase !== 'running') return `${position}: stopped ${ago}. The updated sites keep the new revision.`;
  /** @type {Record<string, string>} */
  const activities = {
    sites: `waiting for ${awaited ?? 'its sites to come online'}`,
    updates: 'waiting for the sites to apply the revision',
    wait: `watching the updated sites${until ? ` for another ${duration(Date.parse(until) - at)}` : ''}`,
    gate: 'checking the health of the updated sites',
  };
  return `${position}: ${activities[activity ?? ''] ?? 'starting'}.`;
}

/**
 * The sites of some stages by condition, as one bar.
 * @param {{ stages: Stage[], total: number }} props
 */
function Progress({ stages, total }) {
  let end = 0;
  const bars = COUNTS.map(([name, color]) => {
    const width = stages.reduce((sum, stage) => sum + (stage[name] ?? 0), 0);
    end += width;
    return html`<rect class=${color} x=${end - width} width=${width} height="1" />`;
  });
  return html`<svg class="progress" viewBox=${`0 0 ${Math.max(total, end, 1)} 1`} preserveAspectRatio="none" aria-hidden="true">${bars}</svg>`;
}

/**
 * A link to the rollout or the hold, for the Fleet page.
 * @param {{ delivery: import('./fleet-status.js').Delivery, rollout: RolloutView }} props
 */
export function RolloutCard({ delivery, rollout }) {
  const at = useNow(1000);
  if (delivery.Hold) return html`<div class="hold"><${IssueCard} ...${deliveryIssue(delivery)} at=${at} /></div>`;
  const condition = conditionOf(rollout);
  const isActive = rollout.Phase !== 'complete' && rollout.Phase !== 'undone';
  return html`<a class="cause rollout ${condition}" href=${linkToRollout()}>
    <${State} of=${condition} />
    <h2>${titleOf(rollout)}</h2>
    <p>${describeActivity(rollout, at)} ${rollout.WindowWait && describeWindowWait(rollout.WindowWait)}</p>
    ${rollout.Failure && html`<pre>${rollout.Failure}</pre>`}
    ${isActive && html`<${Progress} stages=${rollout.Stages} total=${rollout.Affected} />`}
  </a>`;
}

export function Rollout() {
  const answer = useDelivery();
  const { Rollout: rollout, Hold: hold, Stable: stable } = answer.data ?? {};
  return html`
    <a class="back" href=${linkToFleet()}><${Icon} of="back" />Fleet</a>
    <${Instead} answer=${answer} />
    ${answer.data && !rollout && html`<div class="empty">
      <h1>No rollouts yet</h1>
      <p>To start one, apply a fleet directory:</p>
      <pre>lictor fleet apply -stages=10% DIR</pre>
    </div>`}
    ${hold ? html`<${HoldPage} hold=${hold} stable=${stable} />` : rollout && html`<${Known} key=${rollout.ID} rollout=${rollout} />`}`;
}

/** @param {{ rollout: RolloutView }} props */
function Known({ rollout }) {
  const at = useNow(1000);
  const { Stages: stages, FailedSites: failed, WindowWait: wait } = rollout;
  const failedCount = stages.reduce((sum, stage) => sum + stage.Failed, 0);
  return html`
    <div class="headline">
      <h1 aria-live="polite"><${State} of=${conditionOf(rollout)} />${titleOf(rollout)}</h1>
      <p>${describeActivity(rollout, at)}</p>
    </div>
    ${rollout.Failure && html`<p class="note failing">${rollout.Failure}</p>`}
    ${wait && html`<p class="note filter ${wait.Invalid ? 'warning' : ''}">
      <b>${describeWindowWait(wait)}</b>${rollout.Phase !== 'running' && html`<a class="button" href=${linkToFleet('', { show: 'behind' })}>Show sites</a>`}
    </p>`}
    <${Actions} key=${rollout.Phase} rollout=${rollout} />
    <${FailedSites} label="Failures after the rollout" sites=${rollout.LateFailures} count=${rollout.LateFailureCount} suffix=" after the rollout" />
    <${FailedSites} label="Sites that keep the undone revision" sites=${rollout.UndoFailures ?? []} count=${rollout.UndoFailureCount} suffix=" that cannot return" />
    ${stages.length > 0 && html`<section aria-label="Stages">
      <h2>Stages</h2>
      <ol class="rows stages">${stages.map((stage, place) => html`<${StageRow} ...${{ stage, place, rollout }} />`)}</ol>
    </section>`}
    <${FailedSites} label="Failed sites" sites=${failed} count=${Math.max(failedCount, failed.length)} />
    <${RevisionChanges} from=${rollout.From} to=${rollout.To} />
    <${Settings} rollout=${rollout} at=${at} />`;
}

/** @param {{ label: string, sites: import('./fleet-status.js').FailedSite[], count: number, suffix?: string }} props */
const FailedSites = ({ label, sites, count, suffix }) => sites.length > 0 && html`<section aria-label=${label}>
  <h2>${many(count, 'failed site')}${suffix}</h2>
  <ul class="rows">${sites.map(({ Site: site, Reason: reason }) => html`<li key=${site}><a class="row" href=${linkToFleet(site)}>
    <${State} of="failing" /><b>${site}</b><span class="said">${reason}</span>
  </a></li>`)}</ul>
  ${count > sites.length && html`<p class="more">and ${count - sites.length} more</p>`}
</section>`;

/** @param {{ stage: Stage, place: number, rollout: RolloutView }} props */
function StageRow({ stage, place, rollout }) {
  const isCurrent = place === rollout.Stage && rollout.Phase !== 'complete';
  const condition = isCurrent ? conditionOf(rollout) : place > rollout.Stage ? 'unchecked' : stage.Failed > 0 ? 'warning' : 'passing';
  const counts = COUNTS.filter(([name]) => stage[name] > 0).map(([name]) => `${stage[name].toLocaleString('en')} ${name.toLowerCase()}`);
  return html`<li class="row" aria-current=${isCurrent ? 'step' : undefined}>
    <${State} of=${condition} />
    <b>${stage.Name}</b>
    <span class="said">${place > rollout.Stage ? 'not started' : counts.join(', ')}</span>
    <${Progress} stages=${[stage]} total=${stage.Sites} />
    <span class="amount">${many(stage.Sites, 'site')}</span>
  </li>`;
}

/** @param {{ rollout: RolloutView }} props */
function Actions({ rollout: { ID: id, Phase: phase, From: from, Failure: gateFailure, UpdatedOutsideWindow: outside } }) {
  const [mayStop, mayResume] = useAllowed(['rollout', 'write'], ['fleet', 'write']);
  const [failure, onFailure] = useFailure('the rollout');
  if (!mayStop) return null;
  const removesEverything = phase === 'complete' && from === 0;
  const question = (removesEverything ? 'Remove every item from all sites' : `Return all sites to ${revisionName(from)}`)
    + (outside ? ', even outside their maintenance windows?' : '?');
  // With the ID, an outdated page cannot change a later rollout.
  const send = (/** @type {string} */ action) => ({ onFailure, done: () => local.ask(`${ROLLOUT}/${action}`, { method: 'PUT', query: { id } }).then(retry) });
  return html`<${Refused} what="Not changed" failure=${failure} />
    <div class="buttons">
      ${phase === 'running' && html`<${Work} label="Pause" busy="Pausing" ...${send('pause')} />`}
      ${phase === 'paused' && mayResume && html`<${Work} class="main" label="Resume" busy="Resuming" ...${send('resume')} />`}
      ${phase === 'halted' && mayResume && html`<${Sure} label="Resume" busy="Resuming" question="Ignore the failed sites and update more sites?" style="" ...${send('resume')} />`}
      ${phase !== 'undone' && html`<${Sure} label="Undo" busy="Undoing" question=${question} ...${send('undo')} />`}
      ${phase === 'undone' && gateFailure && html`<${Work} label="Dismiss" busy="Dismissing" ...${send('undo')} />`}
    </div>`;
}

/** @param {{ rollout: RolloutView, at: number }} props */
const Settings = ({ rollout, at }) => html`<section aria-label="Details"><h2>Details</h2><dl class="facts panel">
  <div><dt>Started</dt><dd>${duration(at - Date.parse(rollout.Started))} ago</dd></div>
  <div><dt>Previous revision</dt><dd>${rollout.From || 'none'}</dd></div>
  <div><dt>Affected sites</dt><dd>${rollout.Affected.toLocaleString('en')}</dd></div>
  ${rollout.Emergency && html`<div><dt>Emergency</dt><dd>ignores maintenance windows</dd></div>`}
  ${rollout.Stages.length > 0 && html`
    <div><dt>Wait for each stage</dt><dd>${rollout.Wait}</dd></div>
    <div><dt>Timeout for each site</dt><dd>${rollout.Timeout}</dd></div>
    <div><dt>Allowed failures</dt><dd>${rollout.Failures}, then ${rollout.OnFailure}</dd></div>`}
</dl></section>`;
