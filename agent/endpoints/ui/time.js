/** Pure functions for durations and health timelines. */

/** 95 000 → "95 s", and so on: one number, the largest unit that says enough. */
export function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 100) return `${seconds} s`;
  if (seconds < 100 * 60) return `${Math.round(seconds / 60)} min`;
  if (seconds < 48 * 3600) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

const SHOWN_MS = { min: 10 * 60_000, max: 60 * 60_000 };

/** How far back pictures go: an hour, or less while less is recorded. */
export const spanOf = (since, at) => ({ from: at - Math.min(Math.max(at - (since || at), SHOWN_MS.min), SHOWN_MS.max), to: at });

/** What a picture of a story shows: `[{ from, to, counts }]` between two times; without counts where nobody has written it down. */
export function storyBetween(story, { from, to }) {
  const parts = story.map(([at, counts], place) => ({ from: at, to: story[place + 1]?.[0] ?? to, counts }));
  const known = parts.map(part => ({ ...part, from: Math.max(part.from, from), to: Math.min(part.to, to) })).filter(part => part.from < part.to);
  const begins = known[0]?.from ?? to;
  return begins > from ? [{ from, to: begins }, ...known] : known;
}
