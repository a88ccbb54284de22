// @ts-check
/** The latest rollout of a hub: its stages, its failed sites, and the buttons to pause, resume and undo it. */
import { ask } from './api.js';
import { describeRollout, linkToFleet, linkToRollout, ROLLOUT } from './fleet-status.js';
import { html, useState } from './html.js';
import { retry, useLive } from './live.js';
import { Icon, Instead, many, Refused, State, Sure, useNow, Work } from './parts.js';
import { useAllowed } from './rights.js';
import { duration } from './time.js';

/** @typedef {import('./fleet-status.js').Rollout} RolloutView */
/** @typedef {import('./fleet-status.js').Stage} Stage */

/** @type {['Healthy' | 'Updating' | 'Unhealthy' | 'Silent' | 'Failed' | 'Untested', string][]} The counts of a stage, and their colors. */
const COUNTS = [['Healthy', 'passing'], ['Updating', 'updating'], ['Unhealthy', 'warning'], ['Silent', 'warning'], ['Failed', 'failing'], ['Untested', 'updating']];

/** @param {RolloutView} rollout */
const conditionOf = ({ Phase: phase, Failure: failure }) =>
  ({ running: 'running', paused: 'paused', halted: 'failing', complete: 'passing', undone: failure ? 'warning' : 'unknown' })[phase];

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
 * A link to the rollout, for the Fleet page.
 * @param {{ rollout: RolloutView }} props
 */
export function RolloutCard({ rollout }) {
  const at = useNow(1000);
  const condition = conditionOf(rollout);
  const isActive = rollout.Phase !== 'complete' && rollout.Phase !== 'undone';
  return html`<a class="cause rollout ${condition}" href=${linkToRollout()}>
    <${State} of=${condition} />
    <h2>The ${describeRollout(rollout)}</h2>
    <p>${describeActivity(rollout, at)}</p>
    ${rollout.Failure && html`<pre>${rollout.Failure}</pre>`}
    ${isActive && html`<${Progress} stages=${rollout.Stages} total=${rollout.Affected} />`}
  </a>`;
}

export function Rollout() {
  const answer = useLive(`${ROLLOUT}?stale`);
  const rollout = answer.data?.Rollout;
  return html`
    <a class="back" href=${linkToFleet()}><${Icon} of="back" />Fleet</a>
    <${Instead} answer=${answer} />
    ${answer.data && !rollout && html`<div class="empty">
      <h1>No rollouts yet</h1>
      <p>To start one, apply a fleet directory:</p>
      <pre>lictor fleet apply -stages=10% DIR</pre>
    </div>`}
    ${rollout && html`<${Known} key=${rollout.ID} rollout=${rollout} />`}`;
}

/** @param {{ rollout: RolloutView }} props */
function Known({ rollout }) {
  const at = useNow(1000);
  const { Stages: stages, FailedSites: failed } = rollout;
  const failedCount = stages.reduce((sum, stage) => sum + stage.Failed, 0);
  return html`
    <div class="headline">
      <h1 aria-live="polite"><${State} of=${conditionOf(rollout)} />The ${describeRollout(rollout)}</h1>
      <p>${describeActivity(rollout, at)}</p>
    </div>
    ${rollout.Failure && html`<p class="note failing">${rollout.Failure}</p>`}
    <${Actions} key=${rollout.Phase} rollout=${rollout} />
    ${stages.length > 0 && html`<section aria-label="Stages">
      <h2>Stages</h2>
      <ol class="rows stages">${stages.map((stage, place) => html`<${StageRow} ...${{ stage, place, rollout }} />`)}</ol>
    </section>`}
    ${failed.length > 0 && html`<section aria-label="Failed sites">
      <h2>${many(Math.max(failedCount, failed.length), 'failed site')}</h2>
      <ul class="rows">${failed.map(({ Site: site, Reason: reason }) => html`<li key=${site}><a class="row" href=${linkToFleet(site)}>
        <${State} of="failing" /><b>${site}</b><span class="said">${reason}</span>
      </a></li>`)}</ul>
      ${failedCount > failed.length && html`<p class="more">and ${failedCount - failed.length} more</p>`}
    </section>`}
    <${Settings} rollout=${rollout} at=${at} />`;
}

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
function Actions({ rollout: { ID: id, Phase: phase, From: from, Failure: gateFailure } }) {
  const [mayStop, mayResume] = useAllowed(['rollout', 'write'], ['fleet', 'write']);
  const [failure, onFailure] = useState();
  if (!mayStop) return null;
  // With the ID, an outdated page cannot change a later rollout.
  const send = (/** @type {string} */ action) => ({ onFailure, done: () => ask(`${ROLLOUT}/${action}`, { method: 'PUT', query: { id } }).then(retry) });
  return html`<${Refused} what="Not changed" failure=${failure} />
    <div class="buttons">
      ${phase === 'running' && html`<${Work} label="Pause" busy="Pausing" ...${send('pause')} />`}
      ${phase === 'paused' && mayResume && html`<${Work} class="main" label="Resume" busy="Resuming" ...${send('resume')} />`}
      ${phase === 'halted' && mayResume && html`<${Sure} label="Resume" busy="Resuming" question="Ignore the failed sites and update more sites?" style="" ...${send('resume')} />`}
      ${phase !== 'undone' && html`<${Sure} label="Undo" busy="Undoing" question=${`Return all sites to ${revisionName(from)}?`} ...${send('undo')} />`}
      ${phase === 'undone' && gateFailure && html`<${Work} label="Dismiss" busy="Dismissing" ...${send('undo')} />`}
    </div>`;
}

/** @param {{ rollout: RolloutView, at: number }} props */
const Settings = ({ rollout, at }) => html`<section aria-label="Details"><h2>Details</h2><dl class="facts panel">
  <div><dt>Started</dt><dd>${duration(at - Date.parse(rollout.Started))} ago</dd></div>
  <div><dt>Previous revision</dt><dd>${rollout.From || 'none'}</dd></div>
  <div><dt>Affected sites</dt><dd>${rollout.Affected.toLocaleString('en')}</dd></div>
  ${rollout.Stages.length > 0 && html`
    <div><dt>Wait for each stage</dt><dd>${rollout.Wait}</dd></div>
    <div><dt>Timeout for each site</dt><dd>${rollout.Timeout}</dd></div>
    <div><dt>Allowed failures</dt><dd>${rollout.Failures}, then ${rollout.OnFailure}</dd></div>`}
</dl></section>`;
