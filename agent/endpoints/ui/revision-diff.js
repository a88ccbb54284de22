// @ts-check
/** Compares the manifests of two fleet revisions. Pure. */

/** @typedef {{ Kind: string, Name: string }} ItemName */
/**
 * @typedef {{ Name: string, Tier: string, Sites?: Record<string, string>, Expanded?: ItemName[],
 *   Items: (ItemName & { Content: { Digest: string } })[] }} Assignment
 */
/** @typedef {{ action: 'added' | 'changed' | 'removed', subject: string }} Change */
/** @typedef {{ title: string, scope: string, changes: Change[] }} ChangedBlock */

/** @param {Assignment} block */
const titleOf = block => `${block.Tier === 'site' ? 'site' : 'assignment'} "${block.Name}"`;

/** @param {Assignment} block */
function scopeOf({ Tier: tier, Sites: sites = {} }) {
  if (tier === 'site') return '';
  const selector = Object.entries(sites).map(([key, value]) => `${key}=${value}`).join(', ');
  return (selector ? `sites with ${selector}` : 'all sites') + (tier === 'override' ? ' (override)' : '');
}

/** @param {ItemName} item */
const subjectOf = item => `${item.Kind.replace('-', ' ')} ${item.Name}`;

/**
 * A fingerprint of each item. The same bytes give a site other content if their placeholders are expanded.
 * @param {Assignment} [block]
 */
function fingerprints(block) {
  const expanded = new Set(block?.Expanded?.map(subjectOf));
  return new Map(block?.Items.map(one => [subjectOf(one), `${one.Content.Digest} ${expanded.has(subjectOf(one))}`]));
}

/**
 * @template T
 * @param {Map<string, T>[]} versions
 * @returns {[string, T | undefined, T | undefined][]}
 */
const pairs = ([before, after]) =>
  [...new Set([...after.keys(), ...before.keys()])].map(key => [key, before.get(key), after.get(key)]);

/**
 * The blocks whose items, selector or precedence differ.
 * @param {Assignment[]} from
 * @param {Assignment[]} to
 * @returns {ChangedBlock[]}
 */
export function changedBlocks(from, to) {
  const versions = [from, to].map(blocks => new Map(blocks.map(block => [titleOf(block), block])));
  return pairs(versions).flatMap(([title, before, after]) => {
    /** @type {Change[]} */
    const changes = pairs([before, after].map(fingerprints))
      .filter(([, old, current]) => old !== current)
      .map(([subject, old, current]) => ({ action: !old ? 'added' : current ? 'changed' : 'removed', subject }));
    const [oldScope, scope = oldScope] = [before, after].flatMap(block => (block ? scopeOf(block) : []));
    if (scope !== oldScope) changes.unshift({ action: 'changed', subject: `from ${oldScope} to ${scope}` });
    return changes.length > 0 ? { title, scope, changes } : [];
  });
}
