/** Values of keys: bytes that are mostly text. Pure. */

export const bytesOf = base64 => Uint8Array.from(atob(base64 ?? ''), character => character.charCodeAt(0));

/** Reads a value: `text` is missing when editing it as text would change what is not text. */
export function readValue(base64) {
  const bytes = bytesOf(base64);
  let text;
  try {
    text = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return { bytes };
  }
  // A text field knows one kind of line break; where all are Windows', they are put back when it is saved.
  const crlf = text.includes('\r\n') && !/(^|[^\r])\n/.test(text);
  if (crlf) text = text.replaceAll('\r\n', '\n');
  return /[\0-\x08\x0b-\x1f]/.test(text) ? { bytes } : { bytes, text, crlf };
}

export const writeValue = ({ text, crlf }) => new TextEncoder().encode(crlf ? text.replaceAll('\n', '\r\n') : text);

/** The first bytes as people read them: place, hexadecimal, characters. */
export function dumpOf(bytes, rows = 16) {
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, rows * 16); at += 16) {
    const row = [...bytes.subarray(at, at + 16)];
    const hex = row.map(byte => byte.toString(16).padStart(2, '0')).join(' ');
    const characters = row.map(byte => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : '·')).join('');
    lines.push(`${at.toString(16).padStart(4, '0')}  ${hex.padEnd(47)}  ${characters}`);
  }
  return lines.join('\n');
}

/** What text seems to be: `{ name: 'JSON' }`, with `wrong` when it begins as JSON and is none. */
export function kindOf(text) {
  if (!/^\s*[[{]/.test(text)) return { name: 'Text' };
  try {
    JSON.parse(text);
    return { name: 'JSON' };
  } catch (error) {
    return { name: 'Text', wrong: error.message };
  }
}

export const sizeOf = bytes => (bytes < 1024 ? `${bytes} bytes` : `${(bytes / 1024).toFixed(bytes < 10_240 ? 1 : 0)} KB`);

const LINES_COMPARED_MAX = 1500;

/** The lines that differ: `[{ sign: '-' | '+', line, at }]`, by the longest lines in common. */
export function changedLines(before, after) {
  const [a, b] = [before.split('\n'), after.split('\n')];
  let start = 0;
  while (start < a.length && start < b.length && a[start] === b[start]) start += 1;
  let end = 0;
  while (end < a.length - start && end < b.length - start && a.at(-1 - end) === b.at(-1 - end)) end += 1;
  const [x, y] = [a.slice(start, a.length - end), b.slice(start, b.length - end)];
  const changed = [];
  const removed = i => changed.push({ sign: '-', line: x[i], at: start + i + 1 });
  const added = j => changed.push({ sign: '+', line: y[j], at: start + j + 1 });
  if (x.length > LINES_COMPARED_MAX || y.length > LINES_COMPARED_MAX) {
    x.forEach((_, i) => removed(i));
    y.forEach((_, j) => added(j));
    return changed;
  }
  const common = Array.from({ length: x.length + 1 }, () => new Uint16Array(y.length + 1));
  for (let i = x.length - 1; i >= 0; i -= 1)
    for (let j = y.length - 1; j >= 0; j -= 1)
      common[i][j] = x[i] === y[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
  let [i, j] = [0, 0];
  while (i < x.length || j < y.length) {
    if (i < x.length && j < y.length && x[i] === y[j]) (i += 1), (j += 1);
    else if (j === y.length || (i < x.length && common[i + 1][j] >= common[i][j + 1])) removed(i++);
    else added(j++);
  }
  return changed;
}
