// The rules of the pages that need no page: `node --test tests/ui/`
import assert from 'node:assert/strict';
import { test } from 'node:test';
import { deliveryNotes, deliveryPhrases } from '../../agent/endpoints/ui/delivery.js';
import { formatValue, plot } from '../../agent/endpoints/ui/plot.js';
import { changedBlocks } from '../../agent/endpoints/ui/revision-diff.js';
import { duration, spanOf, storyBetween } from '../../agent/endpoints/ui/time.js';
import { changedLines, kindOf, readValue, writeValue } from '../../agent/endpoints/ui/value.js';

test('a picture begins where the record does', () => {
  const story = [[10, { passing: 1 }], [20, { failing: 1 }], [30, { passing: 1 }]];
  const shown = span => storyBetween(story, span).map(({ from, to, counts = {} }) => [from, to, Object.keys(counts)[0]]);
  assert.deepEqual(shown({ from: 0, to: 40 }), [[0, 10, undefined], [10, 20, 'passing'], [20, 30, 'failing'], [30, 40, 'passing']]);
  assert.deepEqual(shown({ from: 25, to: 40 }), [[25, 30, 'failing'], [30, 40, 'passing']]);
  assert.deepEqual(storyBetween([], { from: 0, to: 40 }), [{ from: 0, to: 40 }]);
  const minute = 60_000;
  const lengths = [0, 99 * minute, 70 * minute, 20 * minute].map(since => (spanOf(since, 100 * minute).to - spanOf(since, 100 * minute).from) / minute);
  assert.deepEqual(lengths, [10, 10, 30, 60]);
});

test('bytes that text would change are no text', () => {
  const read = bytes => readValue(Buffer.from(bytes).toString('base64'));
  assert.equal(read([0xff, 0xfe]).text, undefined);
  assert.equal(read('a\0b').text, undefined);
  assert.equal(read('a\r\nb\n').text, undefined);
  for (const text of ['', 'ä\n', 'a\r\nb\r\n', '\ufeffwith a mark']) assert.equal(Buffer.from(writeValue(read(text))).toString(), text);
});

test('only what differs is shown', () => {
  const shown = changedLines('a\nb\nc\nd', 'a\nx\nc\nd\ne').map(({ sign, at, line }) => `${at}${sign}${line}`);
  assert.deepEqual(shown, ['2-b', '2+x', '5+e']);
  assert.deepEqual(changedLines('same', 'same'), []);
});

test('one number says how long', () => {
  assert.deepEqual([4e3, 99e3, 100e3, 3.6e6 * 5, 8.64e7 * 9].map(duration), ['4 s', '99 s', '2 min', '5 h', '9 days']);
  assert.equal(kindOf('{"a":1}').name, 'JSON');
});

test('a plot places values by time and breaks at gaps', () => {
  assert.deepEqual(plot([40, 30, 20, 0], [1, 3, null, 2]), { path: 'M3.0 37.0h0L61.5 3.0M237.0 20.0h0', min: 1, max: 3 });
  assert.deepEqual(plot([5], [7]), { path: 'M237.0 20.0h0', min: 7, max: 7 });
});

test('a value is shown with the unit in its name', () => {
  const cases = [['rtt_seconds', 0.001234], ['seconds', 0], ['free_bytes', 3 * 2 ** 29], ['loss_percent', 33.333], ['celsius', -4], ['n', 12345.6], ['n', 2.5e7], ['n', 1e30]];
  const expected = ['1.23 ms', '0 s', '1.5 GiB', '33.3%', '-4 °C', '12,346', '25M', '1.00e+30'];
  assert.deepEqual(cases.map(([name, value]) => formatValue(name, value)), expected);
});

const siteWith = report => ({ Window: null, Report: { Rejected: null, Reverted: null, ...report } });
const notesOf = site => deliveryNotes(site).map(({ condition, title }) => `${condition}: ${title}`);

test('a reverted revision is not shown as rejected', () => {
  const site = siteWith({ Rejected: { Revision: 7, Error: 'the site will try again later' }, Reverted: { Revision: 7, Reason: 'no uplink' } });
  assert.deepEqual(deliveryPhrases(site), ['reverted revision 7']);
  assert.deepEqual(deliveryNotes(site), [{ condition: 'failing', title: 'The site reverted revision 7 by itself', detail: 'the site will try again later' }]);
});

test('an earlier revert does not hide the rejection of another revision', () => {
  const site = siteWith({ Rejected: { Revision: 8, Error: 'forbidden' }, Reverted: { Revision: 7, Reason: 'no uplink' } });
  assert.deepEqual(notesOf(site), ['failing: The site rejected revision 8', 'warning: The site reverted revision 7 by itself']);
});

test('a site without refusals or without a report has no notes', () => {
  const sites = [siteWith({}), { Window: null, Report: null }];
  assert.deepEqual(sites.map(deliveryPhrases), [[], []]);
  assert.deepEqual(sites.map(notesOf), [[], []]);
});

test('a block can change while its items keep their digests', () => {
  const block = { Name: 'a', Tier: 'ordinary', Items: [{ Kind: 'key', Name: 'k', Content: { Digest: '1' } }] };
  const changesAfter = edit => changedBlocks([block], [{ ...block, ...edit }])
    .flatMap(({ title, changes }) => changes.map(({ action, subject }) => `${title}: ${action} ${subject}`));
  for (const [edit, ...expected] of [
    [{}],
    [{ Expanded: block.Items }, 'assignment "a": changed key k'],
    [{ Tier: 'override' }, 'assignment "a": changed from all sites to all sites (override)'],
    [{ Tier: 'site' }, 'site "a": added key k', 'assignment "a": removed key k'],
  ]) assert.deepEqual(changesAfter(edit), expected);
});
