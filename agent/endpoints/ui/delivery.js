// @ts-check
/** Pure functions that say why a site does not run its desired revision, and whether it can revert one. */

/** @typedef {import('./fleet-status.js').Report} Report */
/** @typedef {import('./fleet-status.js').Site} Site */

/** @param {string} time */
export const localTime = time => new Date(time).toLocaleString(undefined, { dateStyle: 'medium', timeStyle: 'short' });

/**
 * A site reports a revision that it has reverted as rejected too, for as long as it holds that revision back.
 * @param {Report | null} report
 */
function refusals(report) {
  const { Rejected: rejected, Reverted: reverted } = report ?? {};
  const isHeldBack = Boolean(reverted) && reverted?.Revision === rejected?.Revision;
  return { rejected: isHeldBack ? null : rejected, reverted, heldBack: isHeldBack ? rejected : null };
}

/**
 * The notes at the top of a site's page.
 * @param {Site} site
 * @returns {{ condition: string, title: string, detail: string }[]}
 */
export function deliveryNotes({ Report: report, Window: window, DesiredRevision: desired }) {
  const { rejected, reverted, heldBack } = refusals(report);
  return [
    rejected && { condition: 'failing', title: `The site rejected revision ${rejected.Revision}`, detail: rejected.Error },
    reverted && { condition: heldBack ? 'failing' : 'warning', title: `The site reverted revision ${reverted.Revision} by itself`, detail: heldBack?.Error ?? reverted.Reason },
    window?.Error && { condition: 'warning', title: `The maintenance window ${window.Name} cannot open`, detail: window.Error },
    window?.Waiting && window.Opens && { condition: '', title: `Revision ${desired} waits for the maintenance window ${window.Name}`, detail: `The window opens ${localTime(window.Opens)}.` },
  ].flatMap(note => note || []);
}

/**
 * The same notes as short phrases, for a list of sites.
 * @param {Site} site
 * @returns {string[]}
 */
export function deliveryPhrases({ Report: report, Window: window }) {
  const { rejected, reverted } = refusals(report);
  return [
    rejected && `rejected revision ${rejected.Revision}`,
    reverted && `reverted revision ${reverted.Revision}`,
    window?.Error ? `window ${window.Name} cannot open` : window?.Waiting && `waits for window ${window.Name}`,
  ].flatMap(phrase => phrase || []);
}

/** @param {NonNullable<Site['Window']>} window */
export const describeWindow = ({ Name: name, Opens: opens, Error: error }) =>
  `${name} ${error ? 'cannot open' : opens ? `opens ${localTime(opens)}` : 'is open'}`;
