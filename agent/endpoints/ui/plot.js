// @ts-check
/** Pure functions that turn a check's measured values into a plot and its description. */

/** @typedef {{ Name: string, Labels: Record<string, string>, Kind: string, Current: number | null, Values: (number | null)[] }} Series */

export const WIDTH = 240;
export const HEIGHT = 40;

/** Keeps the line's stroke inside the plot. */
const MARGIN = 3;

const DIGITS = new Intl.NumberFormat('en', { maximumSignificantDigits: 3 });
const WHOLE = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const COMPACT = new Intl.NumberFormat('en', { maximumSignificantDigits: 3, notation: 'compact' });

/**
 * A value with about 3 significant digits. The end of a metric's name gives its unit.
 * @param {string} name
 * @param {number} value
 */
export function formatValue(name, value) {
  const size = Math.abs(value);
  const plain = (/** @type {number} */ number) => {
    const magnitude = Math.abs(number);
    if (magnitude >= 1e15 || (magnitude > 0 && magnitude < 1e-6)) return number.toExponential(2);
    return (magnitude >= 1e6 ? COMPACT : magnitude >= 100 ? WHOLE : DIGITS).format(number);
  };
  if (/(^|_)seconds$/.test(name)) return size > 0 && size < 1 ? `${plain(value * 1000)} ms` : `${plain(value)} s`;
  if (/(^|_)bytes$/.test(name)) {
    const power = Math.min(4, Math.floor(Math.log2(Math.max(size, 1)) / 10));
    return `${plain(value / 1024 ** power)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
  }
  if (/(^|_)percent$/.test(name)) return `${plain(value)}%`;
  return /(^|_)celsius$/.test(name) ? `${plain(value)} °C` : plain(value);
}

/**
 * The SVG path of a series, and its range. A run without a value breaks the line, and an isolated value is a dot.
 * @param {number[]} ages The age of each run in seconds, oldest first.
 * @param {(number | null)[]} values
 */
export function plot(ages, values) {
  const known = values.filter(value => value !== null);
  const [min, max] = [Math.min(...known), Math.max(...known)];
  const span = ages[0] - ages[ages.length - 1];
  const scale = (/** @type {number} */ fraction, /** @type {number} */ length) => (MARGIN + fraction * (length - 2 * MARGIN)).toFixed(1);
  const segments = values.map((value, run) => {
    if (value === null) return '';
    const x = scale(span > 0 ? (ages[0] - ages[run]) / span : 1, WIDTH);
    const y = scale(max > min ? (max - value) / (max - min) : 0.5, HEIGHT);
    return (values[run - 1] ?? null) === null ? `M${x} ${y}h0` : `L${x} ${y}`;
  });
  return { path: segments.join(''), min, max };
}
