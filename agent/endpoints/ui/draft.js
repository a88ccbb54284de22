// @ts-check
/** Asks before unsaved changes are discarded. A page has at most one editor. */
import { useLayoutEffect } from './html.js';

let isUnsaved = false;

/** @param {Event} event */
const askBeforeUnload = event => event.preventDefault();

export const hasDraft = () => isUnsaved;

export const mayDiscardDraft = () => !isUnsaved || confirm('Discard your unsaved changes?');

export function releaseDraft() {
  isUnsaved = false;
  removeEventListener('beforeunload', askBeforeUnload);
}

/**
 * Protects the calling editor while it has changes.
 * @param {boolean} isEdited
 */
export function useDraft(isEdited) {
  useLayoutEffect(() => {
    if (!isEdited) return undefined;
    isUnsaved = true;
    addEventListener('beforeunload', askBeforeUnload);
    return releaseDraft;
  }, [isEdited]);
}
